"""Slots that got their volumes from an earlier release, and must keep them after the upgrade."""

import sys
from collections.abc import Collection, Mapping
from typing import Final, NamedTuple

from tests.e2e import labs
from tests.faults.hitless.swarm import eventually

from swarmnet.lab import Lab

_HOME: Final = "w2"
_OTHERS: Final = ("w1", "w3")
_TIMEOUT_S: Final = 180.0
_REPLICAS: Final = {"stateful": 1, "unmarked": 1, "sharing": 2, "stopped": 1, "untouched": 1}
"""The services, each with a volume of its name. All but `unmarked` are stateful.

`stopped` has no task during the upgrade. `untouched` is removed while it has the earlier release's task.
"""


class _Copy(NamedTuple):
    node: str
    files: str


class Volumes:
    """Services without constraints on the busiest worker. Another worker has empty volumes of their names."""

    def __init__(self, lab: Lab) -> None:
        self._swarm = labs.Swarm(lab)
        mounts = " ".join(f"--mount source={name},target=/run/{name}" for name in _REPLICAS)
        elsewhere = f"--constraint node.hostname=={_OTHERS[-1]}"
        self._swarm.ask(f"service create --name decoys --mode replicated-job {elsewhere} {mounts} host true")
        self._swarm.ask("service rm decoys")

        self._set_others("pause")
        self._create()
        tasks = self._await_tasks(_REPLICAS)
        self._set_others("active")
        for slot, task in tasks.items():
            self._swarm.ask(f"exec {task['ID']} touch /srv/{slot}")
        self._copies = {slot: self._copy_of(task) for slot, task in tasks.items()}
        self._swarm.ask("service scale -d stopped=0")
        self._first_ids = {task["ID"] for slot, task in tasks.items() if slot != "stopped.1"}

    def replaced_tasks(self) -> int:
        return len(self._first_ids - self._task_ids())

    def moved_by_upgrade(self) -> int:
        return self._count_moved(_REPLICAS.keys() - {"stopped"})

    def moved_by_new_tasks(self) -> int:
        """Replace the tasks, and count the slots that are then not on their volume."""
        home = f"--constraint node.hostname=={_HOME}"
        self._swarm.ask(f"service create --name ballast --replicas 4 {home} host sleep 1d")
        old, names = self._task_ids(), [name for name in _REPLICAS if name != "untouched"]
        for name in names:
            self._swarm.ask(f"service update -d --force --replicas {_REPLICAS[name]} {name}")
        return self._count_moved(names, old)

    def moved_by_new_services(self) -> int:
        """Remove and create the services, and count the slots that are then not on their volume."""
        self._swarm.ask(f"service rm {' '.join(_REPLICAS)}")
        self._create()
        return self._count_moved(_REPLICAS)

    def _set_others(self, availability: str) -> None:
        for node in _OTHERS:
            self._swarm.ask(f"node update --availability {availability} {node}")

    def _create(self) -> None:
        for name, count in _REPLICAS.items():
            options = f"--name {name} --replicas {count} {'' if name == 'unmarked' else '--stateful'}"
            self._swarm.ask(f"service create -d {options} --mount source={name},target=/srv host sleep 1d")

    def _task_ids(self) -> set[str]:
        return {task["ID"] for task in self._swarm.running_tasks(" ".join(_REPLICAS))}

    def _await_tasks(self, names: Collection[str], old: Collection[str] = ()) -> dict[str, Mapping[str, str]]:
        """Return the task of each slot of these services, once all run and none is `old`."""
        tasks: list[Mapping[str, str]] = []

        def all_run() -> bool:
            tasks[:] = (each for each in self._swarm.running_tasks(" ".join(names)) if each["ID"] not in old)
            return len(tasks) == sum(_REPLICAS[name] for name in names)

        eventually(all_run, f"all slots of {', '.join(names)} run", _TIMEOUT_S)
        return {task["Name"]: task for task in tasks}

    def _copy_of(self, task: Mapping[str, str]) -> _Copy:
        return _Copy(task["Node"], self._swarm.ask(f"exec {task['ID']} ls /srv"))

    def _count_moved(self, names: Collection[str], old: Collection[str] = ()) -> int:
        found = {slot: self._copy_of(task) for slot, task in self._await_tasks(names, old).items()}
        moved = [slot for slot, copy in found.items() if copy != self._copies[slot]]
        for slot in moved:
            print(f"{slot} had {self._copies[slot]}, and has {found[slot]}", file=sys.stderr)
        return len(moved)
