"""Bencode, BitTorrent's length-prefixed encoding of strings, integers, lists and dictionaries.

Shims use it because importing `json` would take half of their start-up time.
"""

TYPE_CHECKING = False
if TYPE_CHECKING:
    from typing import Any

_ENCODING = "utf-8", "surrogateescape"
"""The encoding with which any path, argument or variable survives a round trip."""


def encode(value: object) -> bytes:
    if isinstance(value, str):
        raw = value.encode(*_ENCODING)
        return b"%d:%b" % (len(raw), raw)
    if isinstance(value, int):
        return b"i%de" % value
    if isinstance(value, dict):
        return b"d%be" % b"".join(encode(key) + encode(value[key]) for key in sorted(value))
    if isinstance(value, list | tuple):
        return b"l%be" % b"".join(map(encode, value))
    raise TypeError(f"cannot bencode a value of type {type(value).__name__}")


def decode(raw: bytes) -> Any:
    """Decode one value. Raise ValueError if `raw` is malformed or has trailing data."""
    value, end = _read(raw, 0)
    if end != len(raw):
        raise ValueError("trailing data after a bencoded value")
    return value


def _read(raw: bytes, at: int) -> tuple[Any, int]:
    """Decode the value at offset `at`. Return the value and the offset of its end."""
    kind = raw[at : at + 1]
    if kind == b"i":
        end = raw.index(b"e", at)
        return int(raw[at + 1 : end]), end + 1
    if kind in (b"l", b"d"):
        values = []
        at += 1
        while raw[at : at + 1] != b"e":
            value, at = _read(raw, at)
            values.append(value)
        return (values if kind == b"l" else dict(zip(values[::2], values[1::2], strict=True))), at + 1
    start = raw.index(b":", at) + 1
    end = start + int(raw[at : start - 1])
    if not start <= end <= len(raw):
        raise ValueError("truncated bencoded string")
    return raw[start:end].decode(*_ENCODING), end
