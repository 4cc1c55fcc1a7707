"""Sizing of the kernel's neighbour tables, which all network namespaces of a host share.

The default limit is 1,024 entries. One container that contacts every address of its subnet would fill them,
and no other container could then reach a new neighbour.
"""

from collections.abc import Iterator
from functools import cache, partial
from pathlib import Path
from typing import Final

import structlog

from swarmnet.core.network.datapath.interface import Interface, on_link
from swarmnet.core.network.firewall.model import RuleSet
from swarmnet.core.network.nat.quotas import neighbour_quota
from swarmnet.worker.network.settings import Setting

log = structlog.get_logger()

SYSCTL: Final = Path("/proc/sys/net")
_MINIMUMS: Final = (("gc_thresh3", 65536), ("gc_thresh2", 49152), ("gc_thresh1", 8192))
"""The values that docker sets. The largest is set first, so that they are always in order."""


@cache
def table_size(version: int) -> int:
    """Return the size of the kernel's neighbour table, or the raised size where the sysctl is not visible."""
    path = SYSCTL / f"ipv{version}/neigh/default/gc_thresh3"
    return int(path.read_text()) if path.exists() else _MINIMUMS[0][1]


def quota_rules(interfaces: tuple[Interface, ...], *, narrow: bool) -> RuleSet | None:
    """Return a sandbox's neighbour quota, if its on-link subnets are large enough to need one."""
    subnets = [subnet for e in interfaces for subnet in on_link(e.addresses, e.routes, narrow=narrow)]
    return neighbour_quota(subnets, {4: table_size(4), 6: table_size(6)})


def limit_settings(sysctl: Path = SYSCTL) -> Iterator[Setting]:
    """Yield what `raise_neighbour_limits` sets."""
    for version in ("ipv4", "ipv6"):
        for name, minimum in _MINIMUMS:
            if (path := sysctl / version / "neigh/default" / name).exists():
                found, raise_all = int(path.read_text()), partial(raise_neighbour_limits, sysctl)
                yield Setting("neighbour table limit", max(found, minimum), found, raise_all)


def raise_neighbour_limits(sysctl: Path = SYSCTL) -> None:
    """Raise the IPv4 and IPv6 neighbour table limits if they are lower. Only the host has them."""
    for version in ("ipv4", "ipv6"):
        for name, minimum in _MINIMUMS:
            path = sysctl / version / "neigh/default" / name
            try:
                if int(path.read_text()) < minimum:
                    path.write_text(str(minimum))
            except FileNotFoundError:
                pass
            except OSError as error:
                _warn(f"net.{version}.neigh.default.{name}", minimum, error.strerror)


@cache
def _warn(setting: str, minimum: int, reason: str | None) -> None:
    """Log once for each setting, not at every reconciliation."""
    log.warning("failed to raise the neighbour table limit", setting=setting, to=minimum, reason=reason)
