"""Processes that were there before, and are connected as they are: only their end is seen."""

from __future__ import annotations

import asyncio
import os
from collections.abc import Callable, Mapping

from swarmnet.api.v1 import types_pb2 as types
from swarmnet.api.v1.dispatcher_pb2 import TaskStatus
from swarmnet.host import libc
from swarmnet.worker.orchestrator.executors import Executors
from swarmnet.worker.orchestrator.process.executor import TaskSpec, has_ended


class Unmanaged:
    """What the agent runs: `executors` start what `swarmnet run` asks for, the others are only watched.

    `pid_of` a task is 0 for what is to be started; `changed` is called when one of the others has ended.
    """

    def __init__(
        self, executors: Executors, pid_of: Callable[[str], int], changed: Callable[[], None]
    ) -> None:
        self._executors, self._pid_of, self._changed = executors, pid_of, changed
        self._watched: dict[str, int] = {}
        self._statuses: dict[str, TaskStatus] = {}

    def statuses(self) -> Mapping[str, TaskStatus]:
        return {**self._executors.statuses(), **self._statuses}

    def is_alive(self, task_id: str) -> bool:
        if (status := self._statuses.get(task_id)) is not None:
            return not has_ended(status)
        return self._executors.is_alive(task_id)

    def start(self, spec: TaskSpec) -> None:
        if not (pid := self._pid_of(spec.task_id)):
            self._executors.start(spec)
            return
        try:
            descriptor = self._watched[spec.task_id] = libc.pidfd_open(pid)
        except ProcessLookupError:
            self._ended(spec.task_id)
            return
        self._statuses[spec.task_id] = TaskStatus(task_id=spec.task_id, state=types.TASK_STATE_RUNNING)
        asyncio.get_running_loop().add_reader(descriptor, self._ended, spec.task_id)

    def stop(self, task_id: str) -> None:
        """A process goes on without the network."""
        if task_id in self._statuses:
            self._ended(task_id)
        else:
            self._executors.stop(task_id)

    def forget(self, task_id: str) -> None:
        if task_id in self._statuses:
            self._unwatch(task_id)
            del self._statuses[task_id]
        else:
            self._executors.forget(task_id)

    def close(self) -> None:
        for task_id in list(self._watched):
            self._unwatch(task_id)

    def _ended(self, task_id: str) -> None:
        self._unwatch(task_id)
        self._statuses[task_id] = TaskStatus(task_id=task_id, state=types.TASK_STATE_COMPLETE)
        self._changed()

    def _unwatch(self, task_id: str) -> None:
        if (descriptor := self._watched.pop(task_id, None)) is not None:
            asyncio.get_running_loop().remove_reader(descriptor)
            os.close(descriptor)
