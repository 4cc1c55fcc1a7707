"""What is made from an epoch secret, and from what two nodes share.

Glossary
  scope         what a key protects: `gossip` for the cluster, or one network's id
  epoch         one generation of a scope's secret, numbered from 1
  epoch secret  32 random bytes; nobody uses them directly, everything below is HKDF-SHA256 (RFC 5869) of them
  pair secret   X25519 of two nodes' pair keys (pair_key.py): 32 bytes that these two have and nobody else
  derivation    what an epoch's ESP keys are made of: its secret alone, or the pair secret as well
  node index    16 bits, network index 12 bits, both given out by the managers
  SPI           network index (12 bits) . source node index (16 bits) . epoch mod 16 (4 bits)

Every (network, epoch, source, destination) has its own AES-256 key and salt, so that two senders, or two
directions, never share a GCM nonce space (RFC 4106, section 9). Every (scope, epoch, sender) has its own
gossip key for the same reason, and with pair secrets every (scope, epoch, sender, receiver).

With pair secrets, other nodes of the network can neither read nor forge what two say to each other, nor can
managers. All ends of an SA have to agree on its derivation. So the managers name it with the epoch, and it
stays. The one exception is as fixed: a 0.1.0 worker has no pair key, and one that gets its key
while it uses an epoch goes on without it until the next.
"""

from __future__ import annotations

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
_LABEL_ESP: Final = b"swarmnet/1 esp"
_LABEL_PAIR: Final = b"swarmnet/1 esp pair"
_LABEL_GOSSIP: Final = b"swarmnet/1 gossip"
_LABEL_GOSSIP_PAIR: Final = b"swarmnet/1 gossip pair"


class Derivation(Enum):
    """What ESP keys are made of. The numbers are those of types.proto."""

    EPOCH = 0
    PAIRS = 1


@dataclass(frozen=True, slots=True)
class EpochSecret:
    """One generation of a scope's secret, as the managers hand it out.

    `unpaired`: ids of the nodes whose pair keys do not count in it.
    """

    scope: str
    epoch: int
    secret: SecretBytes
    derivation: Derivation = Derivation.EPOCH
    unpaired: frozenset[str] = frozenset()

    def __post_init__(self) -> None:
        if self.epoch < 1 or len(self.secret) != EPOCH_SECRET_BYTES:
            raise ValueError("an epoch starts at 1 and its secret has 32 bytes")

    def pairs(self, *node_ids: str) -> bool:
        """Whether the pair secret of these two, if they have one, counts in it."""
        return self.derivation is Derivation.PAIRS and self.unpaired.isdisjoint(node_ids)


def _expand(
    epoch: EpochSecret, label: bytes, parts: tuple[str, ...], length: int, pair_secret: bytes = b""
) -> bytes:
    """HKDF-SHA256 without salt; info = label, epoch (u64), then each part with its length (u16) before it."""
    info = bytearray(label)
    info += struct.pack("!Q", epoch.epoch)
    for part in (epoch.scope, *parts):
        raw = part.encode()
        info += struct.pack("!H", len(raw)) + raw
    return hkdf(epoch.secret.reveal() + pair_secret, bytes(info), length)


def esp_key(
    epoch: EpochSecret, source: str, destination: str, pair_secret: SecretBytes | None = None
) -> SecretBytes:
    """Key material of the SA from node `source` to node `destination` (node ids).

    36 bytes: AES-256 key, then the 4-byte salt, in the order that the kernel's rfc4106(gcm(aes)) takes them.
    `pair_secret`: unless `epoch.pairs` says no, or one of the two has no pair key.
    """
    ends, length = (source, destination), ESP_KEY_BYTES + ESP_SALT_BYTES
    if pair_secret is None:
        return SecretBytes(_expand(epoch, _LABEL_ESP, ends, length))
    return SecretBytes(_expand(epoch, _LABEL_PAIR, ends, length, pair_secret.reveal()))


def gossip_key(epoch: EpochSecret, sender: str) -> SecretBytes:
    """The AES-256-GCM key of everything that node `sender` gossips in this scope and epoch: 32 bytes."""
    return SecretBytes(_expand(epoch, _LABEL_GOSSIP, (sender,), 32))


def gossip_pair_key(epoch: EpochSecret, sender: str, receiver: str, pair_secret: SecretBytes) -> SecretBytes:
    """The AES-256-GCM-SIV key of what `sender` gossips to `receiver` in this scope and epoch: 32 bytes."""
    return SecretBytes(_expand(epoch, _LABEL_GOSSIP_PAIR, (sender, receiver), 32, pair_secret.reveal()))


def spi(network_index: int, source_index: int, epoch: int) -> int:
    """The SPI of what node `source_index` sends on the network in the epoch. ValueError if out of range."""
    if not 1 <= network_index <= MAX_NETWORKS or not 0 <= source_index <= MAX_NODES or epoch < 1:
        raise ValueError(f"no SPI for network {network_index}, node {source_index}, epoch {epoch}")
    return (
        network_index << (NODE_INDEX_BITS + EPOCH_BITS)
        | source_index << EPOCH_BITS
        | epoch % (1 << EPOCH_BITS)
    )


def split_spi(value: int) -> tuple[int, int, int]:
    """(network index, source node index, epoch mod 16) of an SPI."""
    return (
        value >> (NODE_INDEX_BITS + EPOCH_BITS),
        value >> EPOCH_BITS & ((1 << NODE_INDEX_BITS) - 1),
        value & ((1 << EPOCH_BITS) - 1),
    )
