"""Invariants of the tasks' processes and data, as the tasks themselves recorded them."""

from collections.abc import Iterator
from math import inf

from tests.explore.invariants.evidence import Evidence
from tests.explore.model import writers
from tests.explore.model.excuses import NEWS_S
from tests.explore.model.quorum import most_empty_slots
from tests.explore.model.restarts import restart_mistake
from tests.explore.model.slots import Run, Succession, forbidden_overlaps, successions
from tests.explore.model.state import JOBS

from swarmnet.api.v1 import control_pb2 as control
from swarmnet.api.v1 import types_pb2 as types


def _new_runs(evidence: Evidence) -> list[Run]:
    return [each for each in evidence.swarm.journal.runs() if each.started >= evidence.round.steps[0].began]


def _successions(evidence: Evidence) -> Iterator[Succession]:
    return successions(evidence.swarm.journal.runs(), evidence.rounds)


def tasks_restart_only_without_a_leader(evidence: Evidence) -> Iterator[str]:
    """A task that keeps its ID is the same process, unless it failed while its worker had no leader."""
    for run in (each for each in _new_runs(evidence) if each.earlier):
        evidence.counts["restarts in place"] += 1
        if mistake := restart_mistake(evidence.round, run):
            yield f"{run} started again {mistake}"


def restarts_reach_the_managers(evidence: Evidence) -> Iterator[str]:
    runs = {each.task: each for each in evidence.swarm.journal.alive()}
    evidence.counts["restart counts judged"] += sum(bool(each.earlier) for each in runs.values())

    def wrong() -> list[str]:
        return [
            f"{run} restarted {len(run.earlier)} times, but the managers count {task.local_restarts.count}"
            for task in evidence.swarm.api.ListTasks(control.ListTasksRequest()).tasks
            if (run := runs.get(task.meta.id)) and task.local_restarts.count != len(run.earlier)
        ]

    yield from evidence.lasting(wrong, NEWS_S)


def successors_wait(evidence: Evidence) -> Iterator[str]:
    """A stateful slot never runs twice, and a stop-first slot never twice on one node."""
    for run in _new_runs(evidence):
        yield from (f"{run} started while {each} ran" for each in forbidden_overlaps(evidence.round, run))


def single_writers_keep_their_data(evidence: Evidence) -> Iterator[str]:
    """A single replica starts without its data only after `volume choose`, `volume rm` or an opt-out."""
    for each in _successions(evidence):
        if writers.must_keep_data(each, evidence.swarm.journal.given_up):
            evidence.counts[f"single writers' {'volumes' if each.new.volume else 'directories'} judged"] += 1
            if writers.lacks_data(each):
                yield f"{each.new} started without the data of {each.old}"


def single_writers_write_alone(evidence: Evidence) -> Iterator[str]:
    """No two tasks of a single writer run at once while their hosts are known to run."""
    for run in _new_runs(evidence):
        if (others := writers.second_writers(evidence.round, run)) is not None:
            evidence.counts["starts of single writers"] += 1
            yield from (f"{run} started while {each} wrote" for each in others)


def commands_keep_the_quorum(evidence: Evidence) -> Iterator[str]:
    """Drains and updates together empty at most --update-parallelism slots of a stateful service."""
    round_ = evidence.round
    for run in _new_runs(evidence):
        if (most := most_empty_slots(round_, run)) < inf:
            evidence.counts["stateful replacements judged"] += 1
            if (empty := round_.models[0].services[run.slot.service].replicas - run.other_slots) > most:
                yield f"{run} started while {empty} slots were empty"


def slots_find_their_data(evidence: Evidence) -> Iterator[str]:
    """A slot stays with its newest data while that node can run it, so it never drifts back either."""
    for each in (each for each in _successions(evidence) if each.new.writes):
        what = "data" if each.new.volume else "directories"
        evidence.counts[f"{'moves from' if each.leaves_data else 'returns to'} {what}"] += 1
        if each.leaves_data and not each.may_move():
            yield f"{each.new} left the data of {each.old}"


def moves_are_reported(evidence: Evidence) -> Iterator[str]:
    """A move has an event, and `service ps` names the volume unless another slot has used it."""
    model, swarm = evidence.round.model, evidence.swarm
    for move in (each for each in _successions(evidence) if each.leaves_data and each.new.volume):
        if (name := move.new.slot.service) in model.changes.relocated:
            continue
        has_events = not (model.setup.loses_events or model.changes.restores)
        if has_events and not any(name in each.reported_moves for each in move.rounds):
            yield f"no event says that {move.new} left the data of {move.old}"
        if name in model.changes.edited or move.new.task not in evidence.round.after.ids():
            continue
        if any(each.copy == move.old.copy and each.slot != move.old.slot for each in swarm.journal.runs()):
            continue
        if move.old.volume not in (out := swarm.transcript("service", "ps", "--no-trunc", name)):
            yield f"{move.new} left {move.old.copy}, but `service ps` says: {out}"


def jobs_run_once(evidence: Evidence) -> Iterator[str]:
    for each in _successions(evidence):
        if each.new.slot.service in JOBS and not each.may_repeat_job():
            yield f"{each.new} repeats {each.old}"


def reboots_fail_no_task(evidence: Evidence) -> Iterator[str]:
    """A task that ends with its host has not failed. `Swarm.settle` awaits its successor, at any limit."""
    changes = evidence.round.model.changes
    ended = {
        each.id: each
        for each in evidence.round.ended
        if each.host in changes.rebooted and not changes.lost_tasks[each.owner]
    }
    evidence.counts["tasks ended by reboots"] += len(ended)
    for task in evidence.swarm.api.ListTasks(control.ListTasksRequest()).tasks if ended else ():
        if task.meta.id in ended and task.state == types.TASK_STATE_FAILED:
            yield f"{ended[task.meta.id]} failed: {task.message}"


def adopted_tasks_keep_their_logs(evidence: Evidence) -> Iterator[str]:
    round_ = evidence.round
    tasks = (each for each in round_.before.endpoints if each.owner in round_.model.services)
    adopted = [each for each in tasks if each.host in round_.down and round_.survived(each)]
    evidence.counts["tasks adopted"] += len(adopted)
    for task in adopted:
        result = evidence.swarm.attempt("service", "logs", task.owner)
        if f"started {task.id}" not in result.out:
            yield f"{task} ({task.id}) has lost its log: {result.err}"
