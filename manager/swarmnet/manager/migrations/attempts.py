"""Restart attempts, which state format 7 kept only as a slot's task history."""

from collections.abc import Iterator, Sequence

from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.orchestrator.restarts import earlier_attempts
from swarmnet.core.orchestrator.tasks import is_wanted
from swarmnet.core.store.state import Transaction


def with_attempts(transaction: Transaction, tasks: Sequence[types.Task]) -> Iterator[types.Task]:
    """Yield the current tasks that 0.8.0 created, with the attempts for which it kept their history."""
    for task in filter(is_wanted, tasks):
        if task.spec.restart.max_attempts and not task.HasField("earlier_attempts"):
            changed = transaction.edit(task)
            changed.earlier_attempts.CopyFrom(earlier_attempts(task, tasks, task.spec.restart))
            yield changed
