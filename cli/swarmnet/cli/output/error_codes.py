"""Codes on stderr, by which the demo tells a command's failures apart. All have exit status 1."""

import os
from typing import Final

VARIABLE: Final = "SWARMNET_ERROR_CODES"
PROBES_MISSED: Final = "PROBES_MISSED"
"""`encryption verify` saw no plaintext, but lacks probes or a node's answer."""
_PREFIX: Final = "error-code="


def line_for(code: str) -> str:
    """Return the line to print, or an empty string unless codes were asked for."""
    return f"{_PREFIX}{code}" if os.environ.get(VARIABLE) else ""


def codes_in(text: str) -> set[str]:
    return {line.removeprefix(_PREFIX) for line in text.splitlines() if line.startswith(_PREFIX)}


def without_codes(text: str) -> str:
    return "".join(line for line in text.splitlines(keepends=True) if not line.startswith(_PREFIX))
