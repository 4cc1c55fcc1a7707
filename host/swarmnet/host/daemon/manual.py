"""Paths of the manual's pages, for messages that refer to them."""

from pathlib import Path
from typing import Final

_INSTALLED: Final = Path("/usr/share/doc/swarmnet")
"""The directory in which the Debian package installs the manual."""


def page(name: str) -> str:
    """Return the installed path of a manual page, or its path in the repository if it is not installed."""
    installed = _INSTALLED / name
    return str(installed) if installed.is_file() else f"docs/{name}"
