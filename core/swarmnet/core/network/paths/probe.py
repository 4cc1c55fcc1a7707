"""The wire format of path probes: Ethernet frames in VXLAN that no bridge forwards (docs/wire-formats.md)."""

import hmac
import struct
from typing import Final, NamedTuple

from swarmnet.core.network.datapath.headers import GROUP_MAC
from swarmnet.core.secret import SecretBytes

ETHERTYPE: Final = 0x88B5
TAG_BYTES: Final = 8
_HEAD: Final = struct.Struct("!II6sHIH")
HEADER_BYTES: Final = _HEAD.size
_BODY: Final = struct.Struct("!???BBBHHHHHBBH?B")
PAYLOAD_BYTES: Final = TAG_BYTES + _BODY.size
_SOURCE_PREFIX: Final = 0x0253
"""Not the endpoints' prefix, so that a probe's source MAC is never an endpoint's."""


class Probe(NamedTuple):
    """A heartbeat, which also says what its sender hears from its receiver.

    in_udp          it travels through the fallback SA
    fallen_back     so does the sender's traffic
    urgent          the sender wants a probe in return at once
    silence         ticks since the sender heard a probe that was not `in_udp`
    udp_silence     ticks since it heard one that was
    udp_only        the number of those that it heard during `silence`
    interface_mtu   the MTU of the sender's interface
    trial           the number of the sender's latest batch of padded probes
    heard_trial     the receiver's latest `trial` that the sender knows of
    heard_size      the largest `size` that arrived in that trial
    size            the size of the outer IP packet if this probe is padded, otherwise 0
    lane            the number of the lane that it travels through, plus 1; otherwise 0
    offer           whether the sender takes lanes (lanes.Offer)
    lanes_heard     the bit mask of the lanes on which the sender hears the receiver
    idle            the sender has had no traffic for the receiver lately
    number          counts the ticks in which the sender sent probes, from 1 to 255
    """

    in_udp: bool
    fallen_back: bool
    urgent: bool
    silence: int
    udp_silence: int
    udp_only: int
    interface_mtu: int
    trial: int
    heard_trial: int
    heard_size: int
    size: int
    lane: int = 0
    offer: int = 0
    lanes_heard: int = 0
    idle: bool = False
    number: int = 0


def measures_loss(probe: Probe) -> bool:
    """Report whether this is the one small probe of its tick that uses the same transport as the traffic."""
    return probe.in_udp == probe.fallen_back and not probe.size and not probe.lane


def tag(pair_secret: SecretBytes | None, sender: str, receiver: str, *, encrypted: bool) -> bytes:
    """Return the bytes that identify a probe's sender. With a pair secret, no third node can compute them."""
    label = f"swarmnet/1 probe {sender} {receiver} {encrypted:d}".encode()
    return hmac.digest(b"" if pair_secret is None else pair_secret.reveal(), label, "sha256")[:TAG_BYTES]


def greeting(pair_secret: SecretBytes | None, sender: str, receiver: str, network_id: str) -> bytes:
    """Return the payload that shows that one network's encrypted tunnel delivers. It starts with its tag."""
    return tag(pair_secret, sender, f"{receiver} {network_id}", encrypted=True).ljust(PAYLOAD_BYTES, b"\0")


def headers(vni: int, node_index: int) -> bytes:
    """Return the VXLAN and Ethernet headers of a node's probes on a network."""
    return _HEAD.pack(0x08000000, vni << 8, GROUP_MAC, _SOURCE_PREFIX, node_index, ETHERTYPE)


def is_probe_source(mac: str) -> bool:
    return mac.startswith(_SOURCE_PREFIX.to_bytes(2).hex(":"))


def overhead(*, ipv6: bool, encrypted: bool, in_udp: bool) -> int:
    """Return the bytes that the kernel adds to a datagram, if ESP needs no padding (network/mtu.py)."""
    return (48 if ipv6 else 28) + (34 + 8 * in_udp if encrypted else 0)


def encode(probe: Probe) -> bytes:
    """Return the bytes that follow the tag."""
    return _BODY.pack(*probe)


def decode(payload: bytes) -> Probe | None:
    """Parse a frame's payload, which starts with the tag. Return None if it is too short."""
    if len(payload) < PAYLOAD_BYTES:
        return None
    return Probe(*_BODY.unpack_from(payload, TAG_BYTES))
