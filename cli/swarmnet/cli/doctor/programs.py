"""External programs that a host needs, with their Debian packages."""

from __future__ import annotations

import shutil
from collections.abc import Iterable
from typing import Final

from swarmnet.core.errors import NotSupportedHere

PACKAGES: Final = {"ip": "iproute2", "tc": "iproute2", "unshare": "util-linux", "nsenter": "util-linux"}
_ALL: Final = PACKAGES | {"linux.uml": "user-mode-linux", "modprobe": "kmod", "nft": "nftables"}
"""The packages of the programs that labs need as well."""


def missing(names: Iterable[str] = PACKAGES) -> list[str]:
    return [name for name in names if shutil.which(name) is None]


def install_command(names: Iterable[str]) -> str:
    return f"apt-get install {' '.join(dict.fromkeys(_ALL.get(name, name) for name in names))}"


def require(*names: str) -> None:
    """Raise NotSupportedHere, naming the packages to install, if any of the programs is missing."""
    if lacking := missing(names or PACKAGES):
        raise NotSupportedHere(
            f"required programs are not installed: {', '.join(lacking)}", hint=install_command(lacking)
        )
