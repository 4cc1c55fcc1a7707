"""Jobs: services whose tasks are to complete, and not to run for ever.

A change of the service begins a run of all of it anew: `spec_version` counts them, and tasks of earlier runs
go. A place is a slot from 1 of a replicated job, or a node of a global one. It is done once a task of the run
has completed there. A replicated job has seats: so many places have a task at a time (max_concurrent).

A task that fails gets successors as the restart policy says, and keeps its seat. One that is given up leaves
it to the next place; the job then stays unfinished until somebody runs it anew.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence

from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.orchestrator.modes import seats
from swarmnet.core.orchestrator.restarts import may_restart
from swarmnet.core.text.timestamps import stamp
from swarmnet.manager.orchestrator.tasks import is_ended, is_wanted
from swarmnet.manager.orchestrator.updates import Place


def begin(service: types.Service, now: float) -> None:
    """Begin a run of the spec that the service has by now."""
    service.spec_version += 1
    service.run_at.CopyFrom(stamp(now))


def due(service: types.Service, places: Sequence[Place]) -> list[Place]:
    """The places that are to have a task now."""
    taken, free = [], []
    for place in places:
        run = [task for task in place.tasks if task.spec_version == service.spec_version]
        if completed(service, run):
            continue
        wanted = [task for task in run if is_wanted(task)]
        if not wanted:
            free.append(place)
        elif any(not is_ended(task) or may_restart(task, run, service.spec.restart) for task in wanted):
            taken.append(place)
    if service.spec.mode == types.SERVICE_MODE_REPLICATED_JOB:
        free = free[: max(0, seats(service.spec) - len(taken))]
    return taken + free


def needless(service: types.Service, places: Iterable[Place]) -> Iterator[types.Task]:
    """Successors of tasks that completed all the same: they were to stop, and heard of it too late."""
    for place in places:
        if completed(service, place.tasks):
            yield from (task for task in place.tasks if is_wanted(task) and not is_ended(task))


def completed(service: types.Service, tasks: Iterable[types.Task]) -> int:
    """How many places are done."""
    run = (task for task in tasks if task.spec_version == service.spec_version)
    return len({task.slot or task.node_id for task in run if task.state == types.TASK_STATE_COMPLETE})
