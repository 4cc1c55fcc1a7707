"""The public pair keys of one epoch of an encrypted network, as the managers store and send them.

    entry    node index (u16, big-endian) . X25519 public key (32 bytes)
    table    entries in ascending order of index

Each holder generates its own pair key for each epoch and erases it with the epoch. A holder without an
entry uses its boot key (pair_key.py) in that epoch.
"""

import struct
from collections.abc import Mapping
from typing import Final

from swarmnet.core.network.keys.pair_key import PAIR_KEY_BYTES

_ENTRY: Final = struct.Struct(f"!H{PAIR_KEY_BYTES}s")


def encode(keys: Mapping[int, bytes]) -> bytes:
    """Pack a key epoch's X25519 public keys, given by node index, into a table sorted by index."""
    return b"".join(_ENTRY.pack(index, keys[index]) for index in sorted(keys))


def decode(table: bytes) -> dict[int, bytes]:
    """Return the public keys by node index. Raise ValueError for a table with a partial entry."""
    if len(table) % _ENTRY.size:
        raise ValueError(
            f"a table of pair keys has {len(table)} bytes, which is not a whole number of entries"
        )
    return dict(_ENTRY.iter_unpack(table))
