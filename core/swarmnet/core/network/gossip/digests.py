"""Incremental set digests. They detect accidental differences and are not cryptographic."""

from typing import Final

_MASK: Final = (1 << 64) - 1


def hash_version(handle_number: int, time: int) -> int:
    """Return a 32-bit hash of a node's handle and a version. A set's digest is the XOR of these hashes.

    This is the finalizer of SplitMix64 (Steele, Lea, Flood, OOPSLA 2014).
    """
    mixed = (handle_number ^ time * 0x9E3779B97F4A7C15) & _MASK
    mixed = ((mixed ^ mixed >> 30) * 0xBF58476D1CE4E5B9) & _MASK
    mixed = ((mixed ^ mixed >> 27) * 0x94D049BB133111EB) & _MASK
    return (mixed ^ mixed >> 31) & 0xFFFF_FFFF
