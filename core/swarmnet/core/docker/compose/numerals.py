"""Unquoted YAML numbers, as docker's Go client reads and prints them."""

import math
import re
from decimal import Decimal
from typing import Final, Self

_INTEGER: Final = re.compile(r"(?i)[-+]?(?:(?P<octal>0[0-7]*)|[1-9][0-9]*|0b[01]+|0o[0-7]+|0x[0-9a-f]+)")
_FLOAT: Final = re.compile(r"[-+]?(?:\.[0-9]+|[0-9]+(?:\.[0-9]*)?)(?:[eE][-+]?[0-9]+)?")
_MAX_CHARACTERS: Final = 400
"""Longer than the largest float, written out."""
_PLAIN_EXPONENTS: Final = range(-4, 6)
"""The powers of ten for which Go prints a float without an exponent."""


class Numeral(str):  # noqa: SLOT000
    """An unquoted number as it was written, with its `value`."""

    value: int | float

    def __new__(cls, written: str, value: float) -> Self:
        numeral = super().__new__(cls, written)
        numeral.value = value
        return numeral


def read_numeral(written: str) -> str:
    """Return an unquoted scalar as a Numeral if docker takes it for a number, and otherwise unchanged."""
    if written.startswith("_") or len(written) > _MAX_CHARACTERS:
        return written
    digits = written.replace("_", "")
    if match := _INTEGER.fullmatch(digits):
        value = int(digits, 8 if match["octal"] else 0)
        if -(2**63) <= value < 2**64:
            return Numeral(written, value)
    if _FLOAT.fullmatch(digits) and math.isfinite(float(digits)):
        return Numeral(written, float(digits))
    return written


def format_number(value: float) -> str:
    """Format a number as Go does.

    >>> format_number(1000000), format_number(1000000.0), format_number(1.10)
    ('1000000', '1e+06', '1.1')
    """
    if isinstance(value, int):
        return str(value)
    exact = Decimal(repr(value)).normalize()
    exponent = exact.adjusted()
    return f"{exact:f}" if exponent in _PLAIN_EXPONENTS else f"{exact.scaleb(-exponent):f}e{exponent:+03d}"
