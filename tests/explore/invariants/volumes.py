"""Invariants of the copies of volumes, whichever services use them."""

from collections.abc import Iterator
from itertools import pairwise
from typing import Final

from tests.explore.driver import volumes
from tests.explore.invariants.evidence import Evidence
from tests.explore.model import copies
from tests.explore.model.slots import Run, specs

_REPORT_S: Final = 15
_SHOWN: Final = 5
"""`status` only counts a service's further copies."""


def _new_runs(evidence: Evidence) -> Iterator[tuple[Run, list[Run]]]:
    """Yield the round's runs that have a volume, each with the runs before it."""
    runs, began = evidence.swarm.journal.runs(), evidence.round.steps[0].began
    return ((each, runs[:at]) for at, each in enumerate(runs) if each.volume and each.started >= began)


def copies_keep_their_data(evidence: Evidence) -> Iterator[str]:
    for runs in copies.by_copy(evidence.swarm.journal.runs()).values():
        pairs = ((a, b) for a, b in pairwise(runs) if a not in evidence.swarm.journal.given_up)
        yield from (f"{b} lacks the data of {a}" for a, b in pairs if copies.lacks_data(b, a))


def new_slots_find_their_copy(evidence: Evidence) -> Iterator[str]:
    """A new service takes over an unused copy, and a job or reader joins the one in use."""
    for run, earlier in _new_runs(evidence):
        if hosts := copies.required_hosts(evidence.round, run, earlier):
            evidence.counts["copies joined" if run.sharers else "unused copies found"] += 1
            if run.host not in hosts:
                yield f"{run} missed {run.volume} on {' and '.join(sorted(hosts))}"


def stateful_tasks_have_no_twins(evidence: Evidence) -> Iterator[str]:
    for run, earlier in _new_runs(evidence):
        for each in copies.twins(evidence.round, run, earlier):
            yield f"{run} started while {each} wrote to {run.volume}"
    for run in evidence.swarm.journal.runs():
        if run.store and run.started >= evidence.round.steps[0].began:
            evidence.counts[f"starts on {run.store.rstrip('0123456789xy')} stores"] += 1
            for each in copies.store_twins(evidence.round, run):
                yield f"{run} started while {each} wrote to {run.store}"


def stores_are_not_left_behind(evidence: Evidence) -> Iterator[str]:
    """Shared storage and bind mounts are no node's copy, whichever nodes their slots have used."""
    swarm = evidence.swarm
    stores = {each.store for each in swarm.journal.runs() if each.store}
    if stores:
        status = swarm.attempt("status")
        for line in (status.out + status.err).splitlines():
            if "behind" in line and any(volumes.names(line, each) for each in stores):
                yield f"`status` says: {line}"


def empty_volumes_are_reported(evidence: Evidence) -> Iterator[str]:
    """An event and `service ps` say that a new single replica has missed another node's copy."""
    round_, changes = evidence.round, evidence.round.model.changes
    if changes.faults or changes.evicted or round_.model.setup.loses_events:
        return
    warned = {one.name for e in evidence.events if e.action == "volume-warning" for one in e.subjects}
    for run, earlier in _new_runs(evidence):
        name, others = run.slot.service, [each for each in earlier if each.volume == run.volume]
        states = [each for _, each in specs(round_, run)]
        is_first = run.task in round_.after.ids() and all(e == states[0] and e.replicas == 1 for e in states)
        is_empty = all(each.host != run.host and each.slot.serial != run.slot.serial for each in others)
        if is_first and is_empty and any(each.started < round_.steps[0].began for each in others):
            evidence.counts["empty volumes reported"] += 1
            if name not in warned:
                yield f"no event says that {run} got an empty {run.volume}"
            if run.volume not in (out := evidence.swarm.transcript("service", "ps", "--no-trunc", name)):
                yield f"{run} got an empty {run.volume}, but `service ps` says: {out}"


def copies_are_listed(evidence: Evidence) -> Iterator[str]:
    """`volume ls` has each copy with its writers. It and `status` show those that were left behind."""
    swarm, model = evidence.swarm, evidence.round.model
    runs = [each for each in swarm.journal.runs() if each.volume]
    if not runs:
        return
    removed, left = swarm.journal.removed, copies.left_behind(runs, evidence.rounds)
    kept = [each for each in copies.by_copy(runs) if each not in removed and each.host in model.with_keys()]
    writers = copies.remembered(model, swarm.journal.alive())
    evidence.counts["copies left behind"] += len(left.keys() - removed)

    def wrong() -> Iterator[str]:
        listed, status = volumes.listing(swarm), swarm.attempt("status")
        yield from (f"`volume ls` still has {each}" for each in removed & listed.keys())
        yield from (f"`volume ls` lacks {each}" for each in kept if each not in listed)
        for run in writers:
            if (row := listed.get(run.copy)) and (run.name not in row.used_by or row.left_by):
                yield f"{run} writes to {run.volume}, but `volume ls` has {row}"
        for copy, run in left.items():
            if (row := listed.get(copy)) and run.name not in row.left_by:
                yield f"{run} left {run.volume} behind, but `volume ls` has {row}"
            if sum(f"{run.slot.service}." in each.left_by for each in listed.values()) > _SHOWN:
                continue
            lines = (status.out + status.err).splitlines()
            if any(volumes.names(each, *copy) for each in lines) == (copy in removed):
                yield f"{copy} was {'removed' if copy in removed else 'left behind'}, but `status`: {lines}"

    yield from evidence.lasting(lambda: list(wrong()), _REPORT_S)
