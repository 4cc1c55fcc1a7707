"""Lab hosts: each is a set of network, mount and UTS namespaces held open by an idle process.

underlay 10.133.0.1/24 (a bridge in the lab's root network namespace; see layouts.py)
  ├── m1 .11   m2 .12 …      managers
  ├── w1 .21   w2 .22 …      workers
  └── .31 …                  bare hosts, such as an attacker or a host that joins later
"""

from __future__ import annotations

import os
import signal
import socket
from collections.abc import Sequence
from pathlib import Path
from typing import Final, NamedTuple, NoReturn

from swarmnet.cli.lab import cgroups, layouts
from swarmnet.cli.lab.instance import HOSTS, RUN_DIR, STATE_DIR, Host, Kind, Layout
from swarmnet.core.errors import InvalidArgument
from swarmnet.host.system import libc

_FIRST: Final[dict[Kind, int]] = {"manager": 11, "worker": 21, "bare": 31}
MAX_OF_A_KIND: Final = 10
MAX_BARE: Final = 200


class HostPlan(NamedTuple):
    """The plan for a host that has not been created yet."""

    name: str
    kind: Kind
    address: str


def plan(managers: int, workers: int, bare: Sequence[str], layout: Layout = "flat") -> tuple[HostPlan, ...]:
    """Assign names and addresses to a lab's hosts. Raise InvalidArgument for too many hosts or a bad name."""
    if not (0 <= managers <= MAX_OF_A_KIND and 0 <= workers <= MAX_OF_A_KIND and len(bare) <= MAX_BARE):
        raise InvalidArgument(f"a lab has at most {MAX_OF_A_KIND} managers and {MAX_OF_A_KIND} workers")
    named: list[tuple[Kind, list[str]]] = [
        ("manager", [f"m{number}" for number in range(1, managers + 1)]),
        ("worker", [f"w{number}" for number in range(1, workers + 1)]),
        ("bare", list(bare)),
    ]
    hosts = tuple(
        HostPlan(name, kind, layouts.address(layout, _FIRST[kind] + position))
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


def make(sites: Sequence[HostPlan], folder: Path, layout: Layout) -> tuple[Host, ...]:
    """Create the hosts, connect them to the underlay, and return them once they are up."""
    names = "".join(f"{site.address} {site.name}\n" for site in sites)
    (folder / "etc-hosts").write_text(f"127.0.0.1 localhost\n{names}")
    libc.mount(folder / "etc-hosts", "/etc/hosts", flags=libc.MS_BIND)
    hosts = tuple(Host(*site, pid=_start_holder(site.name)) for site in sites)
    layouts.build(layout, hosts)
    return hosts


def _start_holder(name: str) -> int:
    """Fork the process that creates and holds a host's namespaces, and return its PID once they exist."""
    folder = HOSTS / name
    for each in (folder / "run", folder / "state"):
        each.mkdir(parents=True, mode=0o700)
    ready, status_fd = os.pipe()
    pid = os.fork()
    if pid == 0:
        os.close(ready)
        _run_holder(name, folder, status_fd)
    os.close(status_fd)
    with os.fdopen(ready, "rb") as pipe:
        if answer := pipe.read().decode():
            raise OSError(f"cannot create host {name}: {answer}")
    handle = Path("/run/netns", name)
    handle.touch()
    libc.mount(f"/proc/{pid}/ns/net", handle, flags=libc.MS_BIND)
    return pid


def _run_holder(name: str, folder: Path, status_fd: int) -> NoReturn:
    try:
        libc.die_with_parent()
        os.setsid()
        libc.unshare(libc.CLONE_NEWNET | libc.CLONE_NEWNS | libc.CLONE_NEWUTS)
        libc.mount("none", "/", flags=libc.MS_REC | libc.MS_PRIVATE)
        socket.sethostname(name)
        cgroups.mount_sys(name)
        # The lab's later mounts do not reach this host, and `ip` reports each bare mount point as an error.
        libc.mount("netns", "/run/netns", "tmpfs", options="mode=755")
        for source, target in ((folder / "run", RUN_DIR), (folder / "state", STATE_DIR)):
            target.mkdir(parents=True, exist_ok=True)
            libc.mount(source, target, flags=libc.MS_BIND)
    except OSError as error:
        os.write(status_fd, str(error).encode())
        os._exit(1)
    os.close(status_fd)
    while True:
        signal.pause()
