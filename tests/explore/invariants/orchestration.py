"""Invariants of the managers' records of nodes, tasks and keys."""

import time
from collections.abc import Iterator
from typing import Final

from tests.explore.driver.waits import epochs, keys
from tests.explore.invariants.evidence import Evidence
from tests.explore.model.causes import Life
from tests.explore.model.sickness import had_sick_disk
from tests.explore.model.writers import may_be_rejected

from swarmnet.api.v1 import control_pb2 as control
from swarmnet.api.v1 import types_pb2 as types

_FAILED: Final = (types.TASK_STATE_FAILED, types.TASK_STATE_REJECTED)
_UNDER_WAY: Final = (types.ROTATION_PHASE_PREPARE, types.ROTATION_PHASE_SWITCH)
_ROTATION_S: Final = 90
"""Much less than a rotation's deadline, and more than the delay of those that workers cause."""


def nodes_stay_up(evidence: Evidence) -> Iterator[str]:
    """Only a node that was silent, or a worker that has left, is marked down (docs/cluster.md)."""
    round_ = evidence.round
    views = evidence.swarm.api.ListNodes(control.ListNodesRequest()).nodes
    managers = {each.node.meta.id for each in views if each.manager_status}
    for event in (each for each in evidence.events if each.attributes.get("state.new") == "down"):
        age_s = 0 if round_.model.setup.soak else time.time() - event.meta.created_at.ToMilliseconds() / 1000
        for node in (each for each in event.subjects if each.name not in round_.model.changes.evicted):
            was_silent = round_.may_be_down_from(node.name) <= time.monotonic() - age_s
            if not (round_.may_silence_manager(node.name) if node.id in managers else was_silent):
                yield f"{node.name} was marked down"


def tasks_do_not_fail(evidence: Evidence) -> Iterator[str]:
    """No task fails unless it was made to, even one that lives only between two checks."""
    round_, api = evidence.round, evidence.swarm.api
    hosts = {
        each.node.meta.id: each.node.hostname for each in api.ListNodes(control.ListNodesRequest()).nodes
    }
    seen = evidence.failed_tasks
    failed = [each for each in api.ListTasks(control.ListTasksRequest()).tasks if each.state in _FAILED]
    evidence.failed_tasks = {each.meta.id for each in failed}
    new = {e.meta.id: e for e in failed if e.service_id and e.node_id in hosts and e.meta.id not in seen}
    new = {id_: e for id_, e in new.items() if not (e.host_fault and had_sick_disk(round_, hosts[e.node_id]))}
    runs = evidence.swarm.journal.runs()
    for id_, task in list(new.items()):
        is_rejected = task.state == types.TASK_STATE_REJECTED and task.host_fault
        if is_rejected and may_be_rejected(round_, task.spec.name, hosts[task.node_id], runs):
            evidence.counts["empty directories rejected"] += 1
            del new[id_]
    lives = [round_.lives.get(id_) or Life(id_, e.spec.name, hosts[e.node_id]) for id_, e in new.items()]
    for life in round_.unexcused_failures(lives):
        yield f"{life.owner}.{new[life.id].slot} failed on {life.host}: {new[life.id].message}"


def rotations_finish(evidence: Evidence) -> Iterator[str]:
    """Each rotation that was requested happens, and all end (docs/encryption.md).

    A rotation's last step may last until the next check, so that no check waits for the grace period.
    """
    before, rotated = evidence.epochs, evidence.round.model.changes.rotated

    def unfinished() -> list[str]:
        views, late = keys(evidence.swarm), []
        evidence.epochs = {each.scope.meta.id: epochs(each)[-1] for each in views}
        for view in views:
            oldest, newest, last = epochs(view)[0], epochs(view)[-1], before.get(view.scope.meta.id, -1)
            is_due = bool(rotated & {"", view.name}) and newest <= last
            if is_due or oldest < last or view.scope.again or view.scope.phase in _UNDER_WAY:
                late.append(f"{view.name} had epoch {last}, has {epochs(view)}, waits for {view.waiting_for}")
        return late

    yield from evidence.lasting(unfinished, _ROTATION_S)
