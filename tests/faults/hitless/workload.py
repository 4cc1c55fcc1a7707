"""The experiment's workload: encrypted networks, each with a task on every worker, and their streams."""

from collections.abc import Mapping
from itertools import permutations
from typing import Final

from tests.faults.hitless.streams import Plan
from tests.faults.hitless.swarm import Swarm, eventually

from swarmnet.api.v1 import types_pb2 as types
from swarmnet.cli.lab.demo.wire import Counts, Target, inject
from swarmnet.core.ids import SHORT_ID_LENGTH
from swarmnet.core.network.keys import rotation

NETWORKS: Final = ("n1", "n2", "n3")
ATTACKER: Final = "attacker"
"""A host without swarmnet."""
_CAPTURE_TIMEOUT_S: Final = 10.0


class Workload:
    def __init__(self, swarm: Swarm) -> None:
        self._swarm = swarm
        self._lab = swarm.lab
        self._networks: dict[str, types.Network] = {}
        self._tasks: dict[str, Mapping[str, types.Task]] = {}

    def build(self) -> None:
        """Create the networks and wait for their tasks, one at a time because the hosts share a CPU."""
        for name in NETWORKS:
            self._networks[name] = self._swarm.create_network(name)
            self._swarm.create_service(f"on-{name}", name)
            eventually(lambda: self._all_run(name), f"a task of {name} runs on each worker")  # noqa: B023

    def _all_run(self, name: str) -> bool:
        self._tasks[name] = self._swarm.running(f"on-{name}")
        return len(self._tasks[name]) == len(self._swarm.workers)

    def plan(self) -> Plan:
        """Return a plan with one stream for each ordered pair of tasks on each network."""
        tasks = {
            f"{name} {host}": (self._namespace(host, task), address(task))
            for name, by_host in self._tasks.items()
            for host, task in sorted(by_host.items())
        }
        streams = [
            (f"{name} {source}", f"{name} {target}")
            for name, by_host in self._tasks.items()
            for source, target in permutations(sorted(by_host), 2)
        ]
        return Plan(tasks, streams)

    def _namespace(self, host: str, task: types.Task) -> str:
        name = f"t-{task.meta.id[:SHORT_ID_LENGTH]}"
        return self._lab.network_namespace(self._lab.host(host), f"/run/swarmnet/netns/{name}")

    def scope_ids(self) -> frozenset[str]:
        return frozenset(each.meta.id for each in self._networks.values())

    def epochs(self) -> dict[int, int]:
        """Return the current epoch of each network, by network index."""
        scopes = self._swarm.keys()
        return {
            network.index: rotation.number_of(scopes[network.meta.id], types.EPOCH_ROLE_CURRENT)
            for network in self._networks.values()
        }

    def changed_networks(self) -> list[str]:
        """Return the networks whose running tasks have changed since `build`."""
        return [
            name for name in NETWORKS if _ids(self._swarm.running(f"on-{name}")) != _ids(self._tasks[name])
        ]

    def inject_plaintext(self, captured: Counts, count: int) -> int:
        """Send `count` marked plaintext VXLAN packets from the attacker host. Return the number captured."""
        network, tasks = self._networks[NETWORKS[0]], self._tasks[NETWORKS[0]]
        (victim, task), (_, neighbour) = sorted(tasks.items())[:2]
        target = Target(
            host_address=self._lab.host(victim).address,
            vni=network.vni,
            port=network.port,
            task_address=address(task),
            task_mac=task.attachments[0].mac,
            neighbour_address=address(neighbour),
            neighbour_mac=neighbour.attachments[0].mac,
        )
        before = captured.plaintext
        inject(self._lab.network_namespace(self._lab.host(ATTACKER)), target, count)
        eventually(
            lambda: captured.plaintext - before >= count,
            "the sniffer sees plaintext",
            _CAPTURE_TIMEOUT_S,
        )
        return captured.plaintext - before


def address(task: types.Task) -> str:
    """Return the task's IP address without its prefix length."""
    return task.attachments[0].address.split("/")[0]


def _ids(tasks: Mapping[str, types.Task]) -> set[str]:
    return {task.meta.id for task in tasks.values()}
