"""Read a worker's private pair keys from its run directory, as root on its host can."""

import struct
from functools import lru_cache
from pathlib import Path

from swarmnet.core.network.keys.pair_key import PAIR_KEY_BYTES, PairKey
from swarmnet.core.secret import SecretBytes


@lru_cache(maxsize=256)
def _pair_key(private: bytes) -> PairKey:
    return PairKey(SecretBytes(private))


def pair_keys_in(folder: Path, network_id: str) -> dict[int, PairKey]:
    """Return the keys of a network by epoch; 0 is the spare."""
    path = folder / f"{network_id}.keys"
    entries = path.read_bytes()[PAIR_KEY_BYTES:] if path.exists() else b""
    return {epoch: _pair_key(private) for epoch, private in struct.iter_unpack("!Q32s", entries)}
