"""Which copy of a volume a task must get, judged by what the tasks found in them (docs/volumes.md)."""

from collections import defaultdict
from collections.abc import Iterable, Sequence

from tests.explore.model.history import Round
from tests.explore.model.slots import Copy, Run, specs
from tests.explore.model.state import Model
from tests.explore.model.volumes import share_in_stack


def by_copy(runs: Iterable[Run]) -> dict[Copy, list[Run]]:
    found = defaultdict(list)
    for run in (each for each in runs if each.volume):
        found[run.copy].append(run)
    return dict(found)


def lacks_data(run: Run, earlier: Run) -> bool:
    """Report whether a copy has lost writes. Runs that overlap may report in either order."""
    length = min(len(run.writers), len(earlier.writers)) if earlier in run.sharers else len(earlier.writers)
    return run.writers[:length] != earlier.writers[:length]


def required_hosts(round_: Round, run: Run, earlier: Sequence[Run]) -> set[str]:
    """Return the hosts on one of which a new slot had to start, or none if any will do."""
    states = list(specs(round_, run))
    if not states or any(each.slot == run.slot for each in earlier):
        return set()
    model, service = states[-1]
    changes = model.changes
    is_old = states[0][0].outdated  # for 0.8.0, a single replica is not stateful
    if is_old or changes.removed or changes.restores or service.has_host_port:
        return set()
    hosts = set.intersection(*(set(one.eligible(spec)) for one, spec in states))
    writes = [e for e in earlier if e.volume == run.volume and e.writes and e.slot.serial != run.slot.serial]
    if changes.faults:  # a worker may not have reported a newer copy
        writes = [each for each in writes if each.started < round_.steps[0].began]
    others = [
        e for one, _ in states for e in one.users(service.volume).values() if e.serial != service.serial
    ]
    writers = [each for each in others if not each.joins_writer]
    is_disturbed = bool(changes.faults or changes.emptied or changes.barred)
    joins = all(each.joins_writer or share_in_stack(one, each.volume) for one, each in states)
    if joins and writers:
        in_use = {e.slot: e.host for e in writes if e.slot.serial in {one.serial for one in writers}}
        waits = all(each.stateful for each in writers)
        return hosts.intersection(in_use.values()) if waits or not is_disturbed else set()
    is_stateful = all(each.stateful for _, each in states)
    is_single = all(each.replicas in (0, 1) for _, each in states)
    if writers or (is_disturbed and not is_stateful):
        return set()
    if not (is_single or (is_stateful and (service.has_volume_per_slot or run.slot.number == "1"))):
        return set()
    own = {each.host for each in writes[-1:] if each.name == run.name and each.task in round_.alive_before}
    return own & hosts or hosts.intersection(each.host for each in writes)


def twins(round_: Round, run: Run, earlier: Sequence[Run]) -> list[Run]:
    """Return the other slots' writers beside which a stateful run must not have started."""
    states = list(specs(round_, run))
    if not (run.writes and states and all(model.is_stateful(spec) for model, spec in states)):
        return []
    if any((each.slot, each.copy) == (run.slot, run.copy) for each in earlier):
        return []  # slots that already share a copy keep sharing it
    deliberate = {e.serial for model, _ in states for e in model.workloads.values()} - {run.slot.serial}
    return [each for each in run.sharers if each.writes and each.slot.serial not in deliberate]


def store_twins(round_: Round, run: Run) -> list[Run]:
    """Return the runs of a removed or renamed service beside which a stateful run must not have started."""
    states = list(specs(round_, run))
    if not (states and all(model.is_stateful(spec) for model, spec in states)):
        return []
    given_up = {host for model, _ in states for host in model.changes.removed}
    return [e for e in run.store_sharers if e.slot.serial != run.slot.serial and e.host not in given_up]


def remembered(model: Model, alive: Iterable[Run]) -> list[Run]:
    """Return the replicas that their copies must name. If not stateful, the lowest stands for all."""
    replicas = (e for e in alive if e.slot.service in model.services and e.slot.number != e.node)
    writers = [each for each in replicas if each.volume and each.writes]
    lowest = {(e.copy, e.slot.service): e for e in sorted(writers, key=lambda e: -int(e.slot.number))}
    return [e for e in writers if model.services[e.slot.service].stateful or e in lowest.values()]


def left_behind(runs: Sequence[Run], rounds: Sequence[Round]) -> dict[Copy, Run]:
    """Return the copies whose only slot has surely moved away, each with its last run."""
    checked = {task for each in rounds for task in each.after.ids()}
    found = {}
    for copy, (*others, last) in by_copy(runs).items():
        # A cut-off node restarts a task in place even after the managers have replaced it.
        placed = min(each.started for each in (last, *last.earlier))
        later = [e for e in runs if e.started > placed and e.volume == copy.volume and not e.earlier]
        has_moved = any(e.slot == last.slot and e.copy != copy and e.task in checked for e in later)
        since = [model for each in rounds if each.applied > last.started for model in each.models]
        is_forgotten = any(e.changes.restores or copy.host in e.changes.evicted for e in since)
        # A task that was stopped before it could report may have used the copy since.
        users = (each for model in since for each in model.workloads.values())
        is_alone = all(each.slot == last.slot for each in others) and all(
            each.serial == last.slot.serial and (each.has_volume_per_slot or each.replicas in (0, 1))
            for each in users
            if each.volume_of(last.slot.number) == copy.volume
        )
        if last.writes and last.task in checked and has_moved and is_alone and not is_forgotten:
            found[copy] = last
    return found
