"""Room in the kernel's tables of neighbours, which all network namespaces of a host share.

The kernel's own limit is 1,024 entries. One task that talks to every address of its subnet would fill that,
and no other could then reach a neighbour that is new to it.
"""

from __future__ import annotations

from collections.abc import Iterable
from functools import cache
from pathlib import Path
from typing import Final

import structlog

from swarmnet.core.network.firewall.nftables import transaction
from swarmnet.core.network.firewall.quotas import neighbour_quota
from swarmnet.worker.network.firewall import libnftables
from swarmnet.worker.network.overlay.namespaces import Namespaces

log = structlog.get_logger()

SYSCTL: Final = Path("/proc/sys/net")
_LEAST: Final = (("gc_thresh3", 65536), ("gc_thresh2", 49152), ("gc_thresh1", 8192))
"""The values that docker sets; the largest first, so that they are in order at any moment."""


@cache
def table_size(version: int) -> int:
    """Return the size of the kernel's neighbour table, or the raised size where the sysctl is not visible."""
    path = SYSCTL / f"ipv{version}/neigh/default/gc_thresh3"
    return int(path.read_text()) if path.exists() else _LEAST[0][1]


def limit_neighbours(namespaces: Namespaces, sandbox: str, subnets: Iterable[str]) -> None:
    """Install a neighbour quota in a sandbox if its on-link `subnets` are large enough to need one."""
    if rules := neighbour_quota(list(subnets), {each: table_size(each) for each in (4, 6)}):
        try:
            with namespaces.entered(sandbox):
                libnftables.run(transaction(rules))
        except OSError as error:
            _warn_no_quota(str(error))


@cache
def _warn_no_quota(reason: str) -> None:
    """Log once for each reason, not for each sandbox."""
    log.warning("one container can fill this host's neighbour table", reason=reason)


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
