"""External programs that a host needs."""

import shutil
from collections.abc import Iterable
from typing import Final

from swarmnet.core.errors import NotSupportedHere
from swarmnet.host.system import distribution

PACKAGES: Final = ("ip", "tc", "unshare", "nsenter")


def missing(names: Iterable[str] = PACKAGES) -> list[str]:
    return [name for name in names if shutil.which(name) is None]


def install_command(names: Iterable[str]) -> str:
    return distribution.install_command(*names)


def require(*names: str) -> None:
    """Raise NotSupportedHere, naming the packages to install, if any of the programs is missing."""
    if lacking := missing(names or PACKAGES):
        raise NotSupportedHere(
            f"required programs are not installed: {', '.join(lacking)}", hint=install_command(lacking)
        )
