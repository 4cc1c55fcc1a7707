"""The applications that make hosts busy. bench/availability uses them too."""

import subprocess
import time
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Final, NamedTuple

from bench.busy import tables
from tests.faults.hitless.swarm import eventually

from swarmnet.lab import Lab

OUTSIDE: Final = "outside"
ENOUGH: Final = 0.9
"""The share of the wanted entries from which hosts count as busy."""
PERIOD_S: Final = 50.0
"""Each flow is repeated after this time, before the kernel forgets a finished connection."""
_ENTRIES_PER_FLOW: Final = 2
"""One in the client's sandbox, and one in the server's or on the host."""
_FILL_TIMEOUT_S: Final = 300.0


class Traffic(NamedTuple):
    """The load of all applications together. The default is that of 60 tasks with 12 requests a second."""

    entries: int = 200_000
    connections_per_s: float = 720
    looks_up: bool = False
    """Whether each connection follows a lookup."""

    def scaled_to(self, entries: int) -> Traffic:
        rate = self.connections_per_s * entries / self.entries
        return self._replace(entries=entries, connections_per_s=rate)


def build_programs(folder: Path) -> None:
    """Compile this package's programs into `folder`."""
    for source in Path(__file__).parent.glob("*.c"):
        subprocess.run(["gcc", "-O2", "-o", folder / source.stem, source], check=True)


class Neighbours:
    """Tasks of neighbour.c on the network `net`, and their servers. They are idle until `work`."""

    def __init__(self, lab: Lab, folder: Path, tasks: Mapping[str, int], traffic: Traffic) -> None:
        """`folder` has the programs, and `tasks` is the number of applications on each host."""
        self._lab, self._folder, self._tasks, self._traffic = lab, folder, tasks, traffic

    def deploy(self, swarmnet: Callable[[str], object]) -> None:
        """Start the applications, a server on each of their hosts, and one outside."""
        self._order(0, 0, PERIOD_S, looks_up=False)
        outside = self._lab.host(OUTSIDE).address
        self._lab.popen(OUTSIDE, [str(self._folder / "connections"), "serve", "80"])
        create = f"service create -q --network net --dns {outside}"
        create += f" --mount type=bind,source={self._folder},target=/mnt"
        others = (each.name for each in self._lab.hosts if each.name not in self._tasks)
        placement = " ".join(f"--constraint node.hostname!={each}" for each in others)
        swarmnet(f"{create} --name store --mode global {placement} host /mnt/connections serve 80")
        for host, count in self._tasks.items():
            swarmnet(
                f"{create} --name busy-{host} --replicas {count} --constraint node.hostname=={host}"
                f" host /mnt/neighbour /mnt/orders store {outside}"
            )

    def work(self, fill_s: float = PERIOD_S) -> None:
        """Fill the tables within about `fill_s`, and keep them filled."""
        flows, tasks = self._traffic.entries / _ENTRIES_PER_FLOW, sum(self._tasks.values())
        connections = self._traffic.connections_per_s * PERIOD_S
        each = max(round(connections / tasks), 1), round((flows - connections) / tasks)
        self._order(*each, fill_s, looks_up=False)
        time.sleep(fill_s)
        self.wait_until_busy()
        self._order(*each, PERIOD_S, looks_up=self._traffic.looks_up)

    def wait_until_busy(self) -> None:
        enough = round(ENOUGH * self._traffic.entries)
        eventually(lambda: self.entries() >= enough, f"the tables have {enough} entries", _FILL_TIMEOUT_S)

    def rest(self) -> None:
        """Stop the traffic, and empty the tables."""
        self._order(0, 0, PERIOD_S, looks_up=False)
        time.sleep(1)  # until each application has read the order
        for host in self._tasks:
            tables.flush(self._lab, host)

    def entries(self) -> int:
        return tables.count_entries(self._lab, self._tasks)

    def _order(self, connections: int, datagrams: int, period_s: float, *, looks_up: bool) -> None:
        new = self._folder / "orders.new"
        new.write_text(f"{connections} {datagrams} {period_s} {looks_up:d}\n")
        new.chmod(0o644)
        new.replace(self._folder / "orders")
