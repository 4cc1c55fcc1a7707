"""Parsing of durations and sizes such as `1m30s` and `64MiB`."""

import re
from typing import Final

_UNITS_NS: Final = {
    "ns": 1,
    "us": 10**3,
    "µs": 10**3,
    "\u03bcs": 10**3,  # Greek mu, which looks the same as the micro sign above
    "ms": 10**6,
    "s": 10**9,
    "m": 60 * 10**9,
    "h": 3600 * 10**9,
    "d": 24 * 3600 * 10**9,
}
_NUMBER: Final = r"(\d+(?:\.\d*)?|\.\d+)"
_PART: Final = re.compile(rf"{_NUMBER}({'|'.join(_UNITS_NS)})", re.ASCII)
_SIZE: Final = re.compile(rf"{_NUMBER}\s*([bkmgtp]?)(?:i?b)?", re.ASCII | re.IGNORECASE)
_POWERS: Final = {"": 0, "b": 0, "k": 1, "m": 2, "g": 3, "t": 4, "p": 5}
_MAX_CHARACTERS: Final = 64
_LIMIT: Final = 2**63
"""The API and the kernel use signed 64-bit integers."""


def duration_ns(text: str) -> int | None:
    """Parse a Go duration (`1.5h`, `2h45m`, `0`) or days (`30d`) to nanoseconds. Return None if invalid."""
    if text == "0":
        return 0
    text = text.removeprefix("+")
    parts = _PART.findall(text[:_MAX_CHARACTERS])
    if not parts or "".join(number + unit for number, unit in parts) != text:
        return None
    total = 0
    for number, unit in parts:
        whole, _, fraction = number.partition(".")
        total += int(whole + fraction) * _UNITS_NS[unit] // 10 ** len(fraction)
    return total if total < _LIMIT else None


def size_bytes(text: str, base: int = 1024) -> int | None:
    """Parse a size such as `512M`, `1.5g` or `64MiB` to bytes. Return None if invalid.

    As in docker, units are powers of 1024, except for log sizes, which use 1000.
    """
    found = _SIZE.fullmatch(text) if len(text) <= _MAX_CHARACTERS else None
    size = float(found[1]) * base ** _POWERS[found[2].lower()] if found else _LIMIT
    return int(size) if size < _LIMIT else None
