"""Texts, numbers, lists and dictionaries as bytes, as BitTorrent has them: each text comes with its length,
so that nothing in it can be taken for another value. For shims, which json would cost half of their start.
"""

from __future__ import annotations

TYPE_CHECKING = False
if TYPE_CHECKING:
    from typing import Any

_ENCODING = "utf-8", "surrogateescape"
"""Any path, argument or variable comes back as it was."""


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
    raise TypeError(f"neither text, number, list nor dictionary: {type(value).__name__}")


def decode(raw: bytes) -> Any:
    """ValueError if it is not one whole value."""
    value, end = _read(raw, 0)
    if end != len(raw):
        raise ValueError("there is more than one value")
    return value


def _read(raw: bytes, at: int) -> tuple[Any, int]:
    """The value that begins there, and where it ends."""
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
        raise ValueError("a text is cut off")
    return raw[start:end].decode(*_ENCODING), end
