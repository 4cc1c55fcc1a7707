"""Lab hosts: each is a set of network, mount and UTS namespaces held open by its init process.

underlay 10.133.0.1/24 (a bridge in the lab's root network namespace; see layouts.py)
  ├── m1 .11   m2 .12 …      managers
  ├── w1 .21   w2 .22 …      workers
  └── .31 …                  bare hosts, such as an attacker or a host that joins later

With more than ten workers, the bare hosts follow the last worker.
"""

from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Final, NamedTuple

from swarmnet.cli.lab import host_init, layouts
from swarmnet.cli.lab.disk_guard import Guard
from swarmnet.cli.lab.instance import Host, Kind, Layout
from swarmnet.core.errors import InvalidArgument
from swarmnet.host.system import libc

_FIRST: Final[dict[Kind, int]] = {"manager": 11, "worker": 21, "bare": 31}
_LAST: Final = 230
MAX_MANAGERS: Final = 10
MAX_WORKERS: Final = 100


class HostPlan(NamedTuple):
    """The plan for a host that has not been created yet."""

    name: str
    kind: Kind
    address: str


def plan(managers: int, workers: int, bare: Sequence[str], layout: Layout = "flat") -> tuple[HostPlan, ...]:
    """Assign names and addresses to a lab's hosts. Raise InvalidArgument for too many hosts or a bad name."""
    if not (0 <= managers <= MAX_MANAGERS and 0 <= workers <= MAX_WORKERS):
        raise InvalidArgument(f"a lab has at most {MAX_MANAGERS} managers and {MAX_WORKERS} workers")
    first = _FIRST | {"bare": max(_FIRST["bare"], _FIRST["worker"] + workers)}
    if len(bare) > (room := _LAST + 1 - first["bare"]):
        raise InvalidArgument(f"this lab has addresses for at most {room} hosts without daemons")
    named: list[tuple[Kind, list[str]]] = [
        ("manager", [f"m{number}" for number in range(1, managers + 1)]),
        ("worker", [f"w{number}" for number in range(1, workers + 1)]),
        ("bare", list(bare)),
    ]
    hosts = tuple(
        HostPlan(name, kind, layouts.address(layout, first[kind] + position))
        for kind, names in named
        for position, name in enumerate(names)
    )
    _check_names([site.name for site in hosts])
    return hosts


def _check_names(names: Sequence[str]) -> None:
    for name in names:
        if not name.isalnum() or len(name) > 12 or name == layouts.UNDERLAY or names.count(name) > 1:
            raise InvalidArgument(
                f"invalid or duplicate host name {name!r}",
                hint="Use 1 to 12 letters and digits. m1… and w1… are reserved for managers and workers.",
            )


def make(
    sites: Sequence[HostPlan], folder: Path, layout: Layout, profiles: Mapping[str, str], guard: Guard
) -> tuple[Host, ...]:
    """Create the hosts and cable them to the underlay. They still have to be powered on."""
    names = "".join(f"{site.address} {site.name}\n" for site in sites)
    (folder / "etc-hosts").write_text(f"127.0.0.1 localhost\n{names}")
    libc.mount(folder / "etc-hosts", "/etc/hosts", flags=libc.MS_BIND)
    hosts = tuple(
        Host(*site, pid=host_init.start(site.name, folder / "lab.json", profiles.get(site.name), guard))
        for site in sites
    )
    layouts.build(layout, hosts)
    return hosts
