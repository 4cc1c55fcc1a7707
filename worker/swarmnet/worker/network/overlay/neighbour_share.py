"""Room in the kernel's tables of neighbours for others than one task, on networks that are larger than these.

Whatever address of such a network a task sends to takes a place, for seconds even if nobody has the address.
A table in the task's namespace notes these addresses, a quarter of what the kernel has room for, and drops
packets to more of them before a neighbour is made. Most tasks have no such network, and no table.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from functools import cache
from typing import Final

import structlog

from swarmnet.core.text.cidr import subnet_of
from swarmnet.worker.network.firewall import nftables
from swarmnet.worker.network.overlay import neighbours
from swarmnet.worker.network.overlay.namespaces import Namespaces

log = structlog.get_logger()

_SHARES: Final = 4
_REMEMBERED_S: Final = 10
"""For three seconds the kernel asks for an address, and five seconds it keeps what it knows at least."""


@cache
def most_neighbours(version: int) -> int:
    return neighbours.limit(version) // _SHARES


def limit_neighbours(namespaces: Namespaces, sandbox: str, subnets: Iterable[str]) -> None:
    """`subnets`: those in which the task looks for neighbours itself, each as any address in it with the
    prefix length."""
    if rules := _rules(list(subnets)):
        try:
            with namespaces.entered(sandbox):
                nftables.run(rules)
        except OSError as error:
            _warn(str(error))


@cache
def _warn(reason: str) -> None:
    """Once, not for each task."""
    log.warning("a task can fill the table of neighbours of this host", reason=reason)


def _rules(subnets: Sequence[str]) -> str:
    """Empty if no table of neighbours is too small for them."""
    parts = []
    for version, bits in ((4, 32), (6, 128)):
        own = [each for each in subnets if (":" in each) == (version == 6)]
        size = sum(1 << (bits - int(each.rpartition("/")[2])) for each in own)
        if size > (most := most_neighbours(version)):
            parts.append(_part(version, own, most))
    return _TABLE.format("".join(parts)) if parts else ""


_TABLE: Final = """\
add table inet swarmnet-neighbours
delete table inet swarmnet-neighbours
table inet swarmnet-neighbours {{
{}}}
"""


def _part(version: int, subnets: Sequence[str], most: int) -> str:
    networks = {subnet_of(each) for each in subnets}
    to = "ip daddr" if version == 4 else "ip6 daddr"
    return f"""\
  set asked{version} {{
    type ipv{version}_addr; size {most}; flags dynamic,timeout; timeout {_REMEMBERED_S}s;
  }}
  chain postrouting{version} {{
    type filter hook postrouting priority 0; policy accept;
    {to} {{ {", ".join(sorted(networks))} }} update @asked{version} {{ {to} }} accept
    {to} {{ {", ".join(sorted(networks))} }} drop
  }}
"""
