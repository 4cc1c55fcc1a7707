"""Room in the kernel's tables of neighbours, which all network namespaces of a host share.

The kernel's own limit is 1,024 entries. One task that talks to every address of its subnet would fill that,
and no other could then reach a neighbour that is new to it.
"""

from __future__ import annotations

from functools import cache
from pathlib import Path
from typing import Final

import structlog

log = structlog.get_logger()

SYSCTL: Final = Path("/proc/sys/net")
_LEAST: Final = (("gc_thresh3", 65536), ("gc_thresh2", 49152), ("gc_thresh1", 8192))
"""The values that docker sets; the largest first, so that they are in order at any moment."""


def limit(version: int, sysctl: Path = SYSCTL) -> int:
    """How many neighbours the kernel has room for; what a worker sees to where the setting is not seen."""
    path = sysctl / f"ipv{version}/neigh/default/gc_thresh3"
    return int(path.read_text()) if path.exists() else _LEAST[0][1]


def raise_neighbour_limits(sysctl: Path = SYSCTL) -> None:
    """Raise what is lower, for IPv4 and IPv6. Only the host's own namespace has these settings."""
    for version in ("ipv4", "ipv6"):
        for name, least in _LEAST:
            path = sysctl / version / "neigh/default" / name
            try:
                if int(path.read_text()) < least:
                    path.write_text(str(least))
            except FileNotFoundError:
                pass
            except OSError as error:
                _warn(f"net.{version}.neigh.default.{name}", least, error.strerror)


@cache
def _warn(setting: str, least: int, reason: str | None) -> None:
    """Once, not each time that the worker looks."""
    log.warning("limit of neighbours not raised", setting=setting, to=least, reason=reason)
