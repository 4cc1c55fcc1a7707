"""The tasks of a node's assignment."""

from collections.abc import Mapping
from dataclasses import dataclass, field

from swarmnet.api.v1 import types_pb2 as types
from swarmnet.worker.network.interface import Sandbox
from swarmnet.worker.orchestrator.preparations import Request


@dataclass(frozen=True, slots=True)
class AssignedTask:
    """A task on this node and the sandbox that it runs in. `should_run` is False if it is to be stopped."""

    task: types.Task
    service_name: str
    sandbox: Sandbox
    should_run: bool
    earlier_attempts: types.RestartAttempts = field(default_factory=types.RestartAttempts)

    @property
    def may_start(self) -> bool:
        return self.should_run and not self.task.restored


@dataclass(frozen=True, slots=True)
class TaskAssignment:
    """The tasks that this node should have, and the contents of their secrets and configs, both by id."""

    tasks: Mapping[str, AssignedTask] = field(default_factory=dict)
    blobs: Mapping[str, bytes] = field(default_factory=dict, repr=False)
    ended: frozenset[str] = frozenset()
    """The ids of unassigned tasks that the managers still list. Their logs are kept."""
    preparations: Mapping[str, Request] = field(default_factory=dict)
    """The tasks to prepare, which are not assigned yet."""
    encrypted: frozenset[str] = frozenset()
    """The ids of the networks that a task's hostname prefers."""
    may_start: bool = True
    """False if the assignment may be outdated, so that only the tasks that have started may run."""
    may_restart: bool = True
    """False while the node leaves the swarm or its host shuts down."""
