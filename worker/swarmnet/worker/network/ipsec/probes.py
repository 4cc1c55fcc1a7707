"""Verification that traffic between two hosts is encrypted, by sending probes and capturing the underlay.

A probe is a VXLAN packet sent from a host socket with the network's addresses and port, so the kernel treats
it like container traffic. It carries a frame that bridges never forward.
"""

import socket
import struct
import time
from collections import Counter
from collections.abc import Iterable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from ipaddress import ip_address
from typing import Final

from swarmnet.core.limits import ESP_IN_UDP_PORT
from swarmnet.core.network.datapath import frames as bpf
from swarmnet.core.network.datapath.desired import Desired, DesiredNetwork
from swarmnet.core.network.datapath.frames import Step
from swarmnet.core.network.datapath.xfrm import DECRYPTED_MARK, Sa
from swarmnet.core.network.firewall.model import VXLAN_FLAGS
from swarmnet.host.system.socket_filter import attach_filter
from swarmnet.worker.network.ipsec.xfrm import SaUse
from swarmnet.worker.network.netlink.netlink import family_of

WATCH_S: Final = 3.0
"""The capture duration. Managers ask all nodes within a second of each other."""
_LONGEST_S: Final = 5.0
"""The longest capture, for a host too busy to send all probes in WATCH_S. Managers wait longer."""
_SETTLE_S: Final = 0.5
_SEND_AFTER_S: Final = 1.0
PROBES: Final = 10
_PAUSE_S: Final = 0.02
_FRAME: Final = bytes.fromhex("0180c200000e" + "024200000000" + "88b5") + b"swarmnet probe".ljust(46, b"\0")
"""The probe frame: to a group address that bridges never forward (IEEE 802.1Q, 8.6.3), with an experimental
EtherType."""
_ETH_P_ALL: Final = 3
_OUTGOING: Final = 4
_BUFFER_BYTES: Final = 1 << 24
_MAX_QUEUED: Final = 1 << 14
_RCVBUFFORCE: Final = 33
_IPV4, _IPV6 = 0x0800, 0x86DD
_ETHER_TYPE, _MARK = 0xFFFFF000, 0xFFFFF014
"""SKF_AD_OFF + SKF_AD_PROTOCOL and SKF_AD_MARK of linux/filter.h."""
_INNER_FRAME: Final = 8 + 8
_UDP, _ESP = 17, 50


@dataclass(frozen=True, slots=True)
class CapturedPacket:
    """An underlay packet to or from the host `other`: ESP with `spi`, or plaintext UDP to `port`."""

    outgoing: bool
    other: str
    spi: int = 0
    port: int = 0


@dataclass(frozen=True, slots=True)
class PacketCounts:
    """Counts of ESP and plaintext packets, keyed by (remote address, outgoing)."""

    esp: Counter[tuple[str, bool]]
    clear: Counter[tuple[str, bool]]


@dataclass(frozen=True, slots=True)
class PeerProbes:
    """Packet counts for one peer during a probe.

    `sent` counts probes. `encrypted` and `decrypted` come from the SAs' counters. `seen_*` are ESP packets of
    these SAs on the underlay, and `plaintext_*` the network's unencrypted packets there.
    """

    peer: str
    sent: int
    encrypted: int
    decrypted: int
    seen_out: int
    seen_in: int
    plaintext_out: int
    plaintext_in: int


Uses = list[tuple[Sa, SaUse]]


def peer_probes(
    desired: Desired, network: DesiredNetwork, seen: list[CapturedPacket], before: Uses, after: Uses
) -> list[PeerProbes]:
    """Return each peer's encryption probe counts, from the packet capture and the SA counters."""
    spis = frozenset(sa.spi for sa, _ in after if sa.reqid == network.index)
    counts = count(seen, spis, network.port)

    past = {(sa.id, sa.fingerprint): use.packets for sa, use in before}

    def grown(source: str, destination: str) -> int:
        """Return the number of new packets on all SAs from `source` to `destination`, in any epoch."""
        return sum(
            use.packets - past.get((sa.id, sa.fingerprint), 0)
            for sa, use in after
            if (sa.source, sa.destination, sa.reqid) == (source, destination, network.index)
        )

    return [
        PeerProbes(
            peer.node_id,
            PROBES,
            grown(desired.address, peer.address),
            grown(peer.address, desired.address),
            counts.esp[peer.address, True],
            counts.esp[peer.address, False],
            counts.clear[peer.address, True],
            counts.clear[peer.address, False],
        )
        for peer in network.peers
    ]


def parse(packet: bytes, *, outgoing: bool) -> CapturedPacket | None:
    """Parse an IP packet that carries ESP, ESP in UDP or UDP. Return None for any other packet."""
    if len(packet) >= 20 and packet[0] >> 4 == 4:
        if int.from_bytes(packet[6:8]) & 0x1FFF:  # a later fragment has no transport header
            return None
        protocol, start = packet[9], 4 * (packet[0] & 15)
        source, destination = packet[12:16], packet[16:20]
    elif len(packet) >= 40 and packet[0] >> 4 == 6:
        protocol, start = packet[6], 40
        source, destination = packet[8:24], packet[24:40]
    else:
        return None
    body = packet[start : start + 12]
    other = str(ip_address(destination if outgoing else source))
    if protocol == _ESP and len(body) >= 4:
        return CapturedPacket(outgoing, other, spi=int.from_bytes(body[:4], "big"))
    if protocol == _UDP and len(body) >= 12:
        source_port, port, word = struct.unpack("!HH4xI", body)
        is_reply = source_port == ESP_IN_UDP_PORT and word != VXLAN_FLAGS  # to a port that a router chose
        spi = word if port == ESP_IN_UDP_PORT or is_reply else 0
        return CapturedPacket(outgoing, other, spi=spi) if spi else CapturedPacket(outgoing, other, port=port)
    return None


def count(packets: Iterable[CapturedPacket], spis: frozenset[int], port: int) -> PacketCounts:
    """Count a network's packets: ESP with one of its SPIs, and plaintext to its UDP port."""
    esp: Counter[tuple[str, bool]] = Counter()
    clear: Counter[tuple[str, bool]] = Counter()
    for packet in packets:
        if packet.spi in spis:
            esp[packet.other, packet.outgoing] += 1
        elif not packet.spi and packet.port == port:
            clear[packet.other, packet.outgoing] += 1
    return PacketCounts(esp, clear)


def exchange(network: DesiredNetwork, address: str, interface: str) -> list[CapturedPacket]:
    """Send probes to every peer while capturing `interface`, and return the packets. Raise OSError.

    Block for `WATCH_S`, or longer while probes are still being sent or received.
    """
    began = time.monotonic()
    pending = _probes(network, address)
    due, end = began + _SEND_AFTER_S, began + WATCH_S
    seen: list[CapturedPacket] = []
    received: Counter[str] = Counter()

    def settled() -> float:
        return min(max(end, time.monotonic() + _SETTLE_S), began + _LONGEST_S)

    with _tap(interface, _capture_filter(network)) as tap:
        while (now := time.monotonic()) < end or (pending and now < began + _LONGEST_S):
            if pending and now >= due:
                _send(*pending.pop())
                due = now + _PAUSE_S / max(len(network.peers), 1)
                end = settled()
            tap.settimeout(max((due if pending else end) - now, 1e-4))
            try:
                data, (_, _, kind, *_) = tap.recvfrom(128)
            except TimeoutError:
                continue
            if (packet := parse(data, outgoing=kind == _OUTGOING)) is not None:
                seen.append(packet)
                if packet.spi and not packet.outgoing:
                    received[packet.other] += 1
                    end = settled() if received[packet.other] <= PROBES else end
        seen.extend(_queued(tap))  # after a stall of this process, the probes are among them
    return seen


def _queued(tap: socket.socket) -> Iterator[CapturedPacket]:
    """Yield the packets that wait in the capture, up to a limit that a busy network could exceed."""
    tap.settimeout(0)
    with suppress(BlockingIOError):
        for _ in range(_MAX_QUEUED):
            data, (_, _, kind, *_) = tap.recvfrom(128)
            if (packet := parse(data, outgoing=kind == _OUTGOING)) is not None:
                yield packet


def _probes(network: DesiredNetwork, address: str) -> list[tuple[str, tuple[str, int], bytes]]:
    """Return (source, destination, datagram) for each probe, cycling through the peers."""
    datagram = struct.pack("!II", 0x08000000, network.vni << 8) + _FRAME  # RFC 7348, section 5
    return [(address, (peer.address, network.port), datagram) for peer in network.peers * PROBES]


def _send(source: str, destination: tuple[str, int], datagram: bytes) -> None:
    """Send a datagram and ignore errors, which show in the packet counts."""
    with socket.socket(family_of(source), socket.SOCK_DGRAM) as sender:
        sender.bind((source, 0))
        try:
            sender.sendto(datagram, destination)
        except OSError:
            return


def _capture_filter(network: DesiredNetwork) -> bytes:
    """Return a socket filter for the network's packets, so that other traffic cannot fill the capture.

    It omits the workers' periodic path probes if offload has decrypted them. They also travel by the
    transport that is not in use, so they could be the only such packets, and would pass for plaintext.
    """
    return bpf.assemble(
        (
            Step(bpf.WORD, _ETHER_TYPE),
            Step(bpf.EQUAL, _IPV6, "ipv6"),
            Step(bpf.EQUAL, _IPV4, no="skip"),
            Step(bpf.IPV4_LENGTH_TO_X, 0),
            Step(bpf.BYTE, 9),
            Step(bpf.GO_TO, yes="protocol"),
            "ipv6",
            Step(bpf.SET_X, 40),
            Step(bpf.BYTE, 6),
            "protocol",
            Step(bpf.EQUAL, _ESP, "esp"),
            Step(bpf.EQUAL, _UDP, no="skip"),
            Step(bpf.HALF_AT_X, 2),
            Step(bpf.EQUAL, network.port, "vxlan"),
            Step(bpf.EQUAL, ESP_IN_UDP_PORT, "in udp"),
            Step(bpf.HALF_AT_X, 0),
            Step(bpf.EQUAL, ESP_IN_UDP_PORT, no="skip"),
            "in udp",
            Step(bpf.HALF_AT_X, 8),
            Step(bpf.GO_TO, yes="spi"),
            "esp",
            Step(bpf.HALF_AT_X, 0),
            "spi",
            Step(bpf.AND, 0xFFF0),  # an SPI starts with the network's index, or a lane's
            *(Step(bpf.EQUAL, index << 4, "keep") for index in network.lanes),
            Step(bpf.EQUAL, network.index << 4, "keep", "skip"),
            "vxlan",
            Step(bpf.WORD, _MARK),
            Step(bpf.EQUAL, DECRYPTED_MARK, no="keep"),
            Step(bpf.HALF_AT_X, _INNER_FRAME + 12),
            Step(bpf.EQUAL, int.from_bytes(_FRAME[12:14]), no="keep"),
            Step(bpf.HALF_AT_X, _INNER_FRAME + 10),  # only path probes have a node's index in the source MAC
            Step(bpf.EQUAL, 0, no="skip"),
            "keep",
            Step(bpf.RETURN, 128),
            "skip",
            Step(bpf.RETURN, 0),
        )
    )


@contextmanager
def _tap(interface: str, program: bytes) -> Iterator[socket.socket]:
    """Capture packets from their IP header on. Interfaces such as tun and WireGuard have no link header."""
    with socket.socket(socket.AF_PACKET, socket.SOCK_DGRAM) as tap:
        attach_filter(tap, program)
        tap.setsockopt(socket.SOL_SOCKET, _RCVBUFFORCE, _BUFFER_BYTES)
        tap.bind((interface, _ETH_P_ALL))
        yield tap
