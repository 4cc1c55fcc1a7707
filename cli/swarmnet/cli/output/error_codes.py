"""Codes on stderr, by which the demo tells a command's failures apart. All have exit status 1."""

from __future__ import annotations

import os
import sys
from typing import Final

VARIABLE: Final = "SWARMNET_ERROR_CODES"
PROBES_MISSED: Final = "PROBES_MISSED"
"""`encryption verify` saw no plaintext, but lacks probes or a node's answer."""
_PREFIX: Final = "error-code="


def print_code(code: str) -> None:
    if os.environ.get(VARIABLE):
        sys.stderr.write(f"{_PREFIX}{code}\n")


def codes_in(text: str) -> set[str]:
    return {line.removeprefix(_PREFIX) for line in text.splitlines() if line.startswith(_PREFIX)}


def without_codes(text: str) -> str:
    return "".join(line for line in text.splitlines(keepends=True) if not line.startswith(_PREFIX))
