"""One large service for bench.loops: the control loops' cost for each task of an update or a drain."""

import time
from collections.abc import Collection, Sequence
from functools import partial
from typing import Final

from tests.unit import local_raft as local

from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.limits import UPDATE_PACE_S
from swarmnet.core.orchestrator.placement import Placement, is_on_node
from swarmnet.core.orchestrator.slots import updates
from swarmnet.core.orchestrator.tasks import is_running, is_wanted
from swarmnet.core.store.objects import copy_of
from swarmnet.core.store.state import State
from swarmnet.core.text.timestamps import stamp
from swarmnet.manager.loops.loop import BATCH, Plan

_STEP_S: Final = 1.1 * UPDATE_PACE_S
_UPDATE_STEPS: Final = 4
_REST_S: Final = 60.0


class OneService:
    """A service that replaces one task at a time, on a fake clock, with workers that obey at once."""

    def __init__(self, state: State, plans: Sequence[Plan], replicas: int) -> None:
        self._state, self._plans = state, plans
        self._now, self._cpu_s = local.NOW, 0.0
        service = local.service("large", replicas, update=types.UpdatePolicy(parallelism=1))
        self._id = service.meta.id
        local.put(state, service)
        assert self._step() == replicas

    def drain_ms(self) -> float:
        """Drain the node of the oldest running task. Return the whole drain's CPU time per moved task."""
        node_id = next(filter(is_running, self._tasks())).node_id
        count = len(self._state.get_index(Placement).tasks_on(node_id))
        self._step(_REST_S)
        self._cpu_s = 0.0
        local.edit(self._state, types.Node, node_id, partial(_set_availability, types.AVAILABILITY_DRAIN))
        moved = sum(self._step() for _ in range(count))
        assert moved == count, f"only {moved} of {count} tasks moved"
        local.edit(self._state, types.Node, node_id, partial(_set_availability, types.AVAILABILITY_ACTIVE))
        return 1000 * self._cpu_s / moved

    def update_ms(self) -> float:
        """Start an update. Return the CPU time per task of the few replacements after the first."""

        def change(service: types.Service) -> None:
            service.previous_spec.CopyFrom(service.spec)
            service.spec.command[:] = [str(service.spec_version)]
            updates.begin(service, self._now)

        local.edit(self._state, types.Service, self._id, change)
        self._step()
        self._cpu_s = 0.0
        replaced = sum(self._step() for _ in range(_UPDATE_STEPS))
        return 1000 * self._cpu_s / replaced

    def _tasks(self) -> Collection[types.Task]:
        return self._state.get_index(Placement).tasks_of(self._id).values()

    def _step(self, seconds: float = _STEP_S) -> int:
        """Advance the clock, and run loops and workers until both rest. Return how many tasks started."""
        self._now += seconds
        started = 0
        while True:
            began = time.process_time()
            local.settle(self._state, *self._plans, now=self._now)
            self._cpu_s += time.process_time() - began
            due = [each for each in self._tasks() if each.state < each.desired_state and is_on_node(each)]
            if not due:
                return started
            for first in range(0, len(due), BATCH):
                local.put(self._state, *map(self._reported, due[first : first + BATCH]))
            started += sum(map(is_wanted, due))

    def _reported(self, task: types.Task) -> types.Task:
        task = copy_of(task)
        task.state = types.TASK_STATE_RUNNING if is_wanted(task) else types.TASK_STATE_SHUTDOWN
        task.state_at.CopyFrom(stamp(self._now))
        if is_wanted(task):
            task.started_at.CopyFrom(task.state_at)
        return task


def _set_availability(availability: types.Availability.ValueType, node: types.Node) -> None:
    node.availability = availability
