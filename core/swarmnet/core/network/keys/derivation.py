"""Derivation of ESP keys, gossip keys and SPIs.

Glossary
  scope         what a key protects: `gossip` for the cluster, or one network's id
  epoch         one generation of a scope's secret, numbered from 1
  epoch secret  32 random bytes, used only as input to HKDF-SHA256 (RFC 5869)
  pair secret   the X25519 shared secret of two nodes' pair keys (pair_key.py), 32 bytes
  derivation    the inputs of an epoch's ESP keys: its secret alone, or the pair secret as well
  node index    16 bits, network index 12 bits, both allocated by the managers
  SPI           network index (12 bits) . source node index (16 bits) . epoch mod 16 (4 bits)

Every (network, epoch, source, destination) has its own AES-256 key and salt, so that two senders, or two
directions, never share a GCM nonce space (RFC 4106, section 9). Every (scope, epoch, sender, receiver) has
its own gossip key for the same reason.

With pair secrets, neither other nodes nor managers can read or forge the traffic between two nodes. Gossip
always uses them, and so does ESP, except with a cluster store that has no key file. Both ends of an SA must
agree on its derivation, so it is fixed when the epoch is created.
"""

import struct
from dataclasses import dataclass
from enum import Enum
from typing import Final

from swarmnet.core.hkdf import hkdf
from swarmnet.core.limits import (
    EPOCH_BITS,
    EPOCH_SECRET_BYTES,
    ESP_KEY_BYTES,
    ESP_SALT_BYTES,
    MAX_NETWORKS,
    MAX_NODES,
    NODE_INDEX_BITS,
)
from swarmnet.core.secret import SecretBytes

GOSSIP_SCOPE: Final = "gossip"
FALLBACK_BIT: Final = 1 << (EPOCH_BITS - 1)
"""The bit in which the SPI of a fallback SA differs from that of its native SA."""
_LABEL_ESP: Final = b"swarmnet/1 esp"
_LABEL_PAIR: Final = b"swarmnet/1 esp pair"
_LABEL_FALLBACK: Final = b"swarmnet/1 udp esp"
_LABEL_FALLBACK_PAIR: Final = b"swarmnet/1 udp esp pair"
_LABEL_LANE: Final = b"swarmnet/1 lane esp"
_LABEL_LANE_PAIR: Final = b"swarmnet/1 lane esp pair"
_LABEL_GOSSIP_PAIR: Final = b"swarmnet/1 gossip pair"


class Derivation(Enum):
    """The source of an epoch's ESP keys: the shared secret alone, or also each node pair's X25519 secret.

    The values match types.proto.
    """

    EPOCH = 0
    PAIRS = 1


@dataclass(frozen=True, slots=True)
class EpochSecret:
    """One generation (epoch) of the master secret of a network or of gossip."""

    scope: str
    epoch: int
    secret: SecretBytes
    derivation: Derivation = Derivation.EPOCH

    def __post_init__(self) -> None:
        if self.epoch < 1 or len(self.secret) != EPOCH_SECRET_BYTES:
            raise ValueError("an epoch's number must be at least 1 and its secret must have 32 bytes")


def _expand(
    epoch: EpochSecret, label: bytes, parts: tuple[str, ...], length: int, pair_secret: bytes = b""
) -> bytes:
    """Run HKDF-SHA256 without salt. The info is the label, the epoch (u64), and the scope and each part
    prefixed with its length (u16).
    """
    info = bytearray(label)
    info += struct.pack("!Q", epoch.epoch)
    for part in (epoch.scope, *parts):
        raw = part.encode()
        info += struct.pack("!H", len(raw)) + raw
    return hkdf(epoch.secret.reveal() + pair_secret, bytes(info), length)


def esp_key(
    epoch: EpochSecret,
    source: str,
    destination: str,
    pair_secret: SecretBytes | None = None,
    *,
    fallback: bool = False,
    lane: int | None = None,
) -> SecretBytes:
    """Derive the key material of the SA from node id `source` to node id `destination`.

    The result has 36 bytes: the AES-256 key, then the 4-byte salt, as the kernel's rfc4106(gcm(aes)) expects.
    Pass `pair_secret` if the epoch's derivation is PAIRS and both nodes have a pair key. The SA for the
    `fallback` to ESP in UDP counts its own sequence numbers, so it has its own key, as has each `lane`.
    """
    ends, length = (source, destination), ESP_KEY_BYTES + ESP_SALT_BYTES
    if lane is not None:
        label, secret = (
            (_LABEL_LANE, b"") if pair_secret is None else (_LABEL_LANE_PAIR, pair_secret.reveal())
        )
        return SecretBytes(_expand(epoch, label, (*ends, str(lane)), length, secret))
    if pair_secret is None:
        return SecretBytes(_expand(epoch, _LABEL_FALLBACK if fallback else _LABEL_ESP, ends, length))
    label = _LABEL_FALLBACK_PAIR if fallback else _LABEL_PAIR
    return SecretBytes(_expand(epoch, label, ends, length, pair_secret.reveal()))


def gossip_pair_key(epoch: EpochSecret, sender: str, receiver: str, pair_secret: SecretBytes) -> SecretBytes:
    """Derive the 32-byte AES-256-GCM-SIV key for gossip from `sender` to `receiver` in this epoch."""
    return SecretBytes(_expand(epoch, _LABEL_GOSSIP_PAIR, (sender, receiver), 32, pair_secret.reveal()))


def spi(network_index: int, source_index: int, epoch: int, *, fallback: bool = False) -> int:
    """Return the SPI with which a node sends on a network in an epoch. Raise ValueError if an argument is out
    of range. The SA for the `fallback` to ESP in UDP has the top bit of the epoch inverted.
    """
    if not 1 <= network_index <= MAX_NETWORKS or not 0 <= source_index <= MAX_NODES or epoch < 1:
        raise ValueError(
            f"cannot build an SPI: network {network_index}, node {source_index} or key epoch {epoch} "
            "is out of range"
        )
    return (
        network_index << (NODE_INDEX_BITS + EPOCH_BITS)
        | source_index << EPOCH_BITS
        | (epoch ^ FALLBACK_BIT if fallback else epoch) % (1 << EPOCH_BITS)
    )


def split_spi(value: int) -> tuple[int, int, int]:
    """Split an SPI into the network index, the source node index and the epoch mod 16."""
    return (
        value >> (NODE_INDEX_BITS + EPOCH_BITS),
        value >> EPOCH_BITS & ((1 << NODE_INDEX_BITS) - 1),
        value & ((1 << EPOCH_BITS) - 1),
    )
