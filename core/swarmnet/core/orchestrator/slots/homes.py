"""The index of the nodes that have each replicated slot's local volumes.

A slot's home is the node of its last task. The index follows from the tasks' changes, so it also covers those
of earlier releases. It is saved in snapshots, because a scale to zero deletes the tasks.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import NamedTuple

from swarmnet.api.v1 import store_pb2 as store
from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.orchestrator.mounts import local_volumes
from swarmnet.core.orchestrator.placement import needs_room
from swarmnet.core.orchestrator.tasks import is_ended, is_placed, is_wanted


class Home(NamedTuple):
    """A slot's node and volumes, with the task that last used them."""

    node_id: str
    volumes: tuple[str, ...]
    task_id: str


def _uses_home(task: types.Task) -> bool:
    return bool(
        task.slot and is_placed(task) and task.stand_in != types.STAND_IN_EXTRA and local_volumes(task.spec)
    )


class Homes:
    """The slots' homes, updated while a command is applied."""

    def __init__(self) -> None:
        self._homes: dict[str, dict[int, tuple[Home, ...]]] = {}
        """By service and slot: the home, then the previous one, in case the node rejects the task."""
        self._alive: set[str] = set()
        """The ids of the tasks that use local volumes now."""
        self._heirs: set[str] = set()
        """The ids of the tasks of start-first updates, which move the home only once they run."""
        self._ended: dict[str, types.Task] = {}
        """The ended tasks that used local volumes and needed room on their node."""

    def of(self, task: types.Task) -> Home | None:
        """Return the home of a task's slot, if the task has local volumes."""
        return next(iter(self._known(task)), None) if local_volumes(task.spec) else None

    def vacated(self) -> Iterable[types.Task]:
        """Return the last task of each home that is unused now, if the task needed room on its node."""
        return self._ended.values()

    def _known(self, task: types.Task) -> tuple[Home, ...]:
        return self._homes.get(task.service_id, {}).get(task.slot, ())

    def replace_task(self, old: types.Task | None, new: types.Task | None) -> None:
        if new is not None and _uses_home(new):
            self._follow(old, new)
        if old is not None and (new is None or is_ended(new)):
            self._alive.discard(old.meta.id)
            self._heirs.discard(old.meta.id)
        if old is not None and new is None:
            self._ended.pop(old.meta.id, None)

    def _follow(self, old: types.Task | None, new: types.Task) -> None:
        id_, known, has_run = new.meta.id, self._known(new), new.HasField("started_at")
        is_new = (
            old is None or not is_placed(old) or (old.stand_in == types.STAND_IN_EXTRA and is_wanted(new))
        )
        if new.state == types.TASK_STATE_REJECTED and not has_run:
            if self._is_last(new) and (len(known) == 1 or known[1].node_id != new.node_id):
                self._set(new, known[1:])
        elif is_new and known and known[0].task_id in self._alive and not (new.stand_in or has_run):
            self._heirs.add(id_)
        elif is_new or (has_run and id_ in self._heirs):
            self._heirs.discard(id_)
            self._set(new, (Home(new.node_id, tuple(local_volumes(new.spec)), id_), *known[:1]))
        if not is_ended(new):
            self._alive.add(id_)
        elif needs_room(new.spec) and self._is_last(new):
            self._ended[id_] = new

    def _is_last(self, task: types.Task) -> bool:
        return any(each.task_id == task.meta.id for each in self._known(task)[:1])

    def _set(self, task: types.Task, homes: tuple[Home, ...]) -> None:
        for each in self._known(task):
            self._ended.pop(each.task_id, None)
        self._homes.setdefault(task.service_id, {})[task.slot] = homes

    def replace_service(self, old: types.Service | None, new: types.Service | None) -> None:
        if old is not None and new is None:
            self._homes.pop(old.meta.id, None)

    def freeze(self) -> Callable[[], bytes]:
        saved = store.SlotHomes()
        for service_id, slots in self._homes.items():
            for slot, homes in slots.items():
                for home in homes:
                    saved.homes.add(service_id=service_id, slot=slot, **home._asdict())
        return saved.SerializeToString

    def restore(self, encoded: bytes) -> None:
        self._homes = {}
        for each in store.SlotHomes.FromString(encoded).homes:
            slots = self._homes.setdefault(each.service_id, {})
            home = Home(each.node_id, tuple(each.volumes), each.task_id)
            slots[each.slot] = (*slots.get(each.slot, ()), home)
