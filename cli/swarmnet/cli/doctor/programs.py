"""Programs of others that a host needs, by Debian package: a missing one says nothing about the kernel."""

from __future__ import annotations

import shutil
from collections.abc import Iterable
from typing import Final

from swarmnet.core.errors import NotSupportedHere

PACKAGES: Final = {"ip": "iproute2", "tc": "iproute2", "unshare": "util-linux", "nsenter": "util-linux"}


def missing(names: Iterable[str] = PACKAGES) -> list[str]:
    return [name for name in names if shutil.which(name) is None]


def remedy(names: Iterable[str]) -> str:
    return f"apt-get install {' '.join(dict.fromkeys(PACKAGES.get(name, name) for name in names))}"


def require(*names: str) -> None:
    """NotSupportedHere, with the packages to install, if one is missing."""
    if lacking := missing(names or PACKAGES):
        raise NotSupportedHere(f"not installed here: {', '.join(lacking)}", hint=remedy(lacking))
