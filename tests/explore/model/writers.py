"""The rule for single writers, judged by what their tasks recorded (docs/volumes.md).

A single replica that has written data on a node starts without it only after `volume choose`, `volume rm` or
an opt-out. It never writes beside its earlier task while that task's host is known to run.
"""

from collections.abc import Collection, Iterable

from tests.explore.model.history import Round
from tests.explore.model.slots import Run, Succession, specs
from tests.explore.model.state import Model


def must_keep_data(succession: Succession, given_up: Collection[Run]) -> bool:
    """Report whether the rule binds the new run. `given_up` has the last runs before the operator's acts."""
    old, states = succession.old, succession.specs()
    return old.writes and old not in given_up and all(model.protects(each) for model, each in states)


def lacks_data(succession: Succession) -> bool:
    """Report whether the new run lacks the old one's write. Any files in another host's directory will do."""
    old, new = succession.old, succession.new
    has_other_files = new.store and new.host != old.host and set(new.writers) - {new.task}
    return old.task not in new.writers and not has_other_files


def second_writers(round_: Round, run: Run) -> list[Run] | None:
    """Return the slot's runs that had to end before this one started, or None if the rule does not apply."""
    states = list(specs(round_, run))
    if not states or not all(model.protects(each) and not each.starts_first for model, each in states):
        return None
    if all(each.is_pinned for _, each in states):
        return list(run.beside)
    changes = states[-1][0].changes
    # The managers cannot know what these hosts run.
    unknown = {each for each in round_.down if not round_.model.surely_answers(each)} | changes.evicted
    return [
        each
        for each in run.beside
        if each.node == run.node or (unknown.isdisjoint({each.host, run.host}) and not changes.restores)
    ]


def may_be_rejected(round_: Round, name: str, host: str, runs: Iterable[Run]) -> bool:
    """Report whether the slot had to leave a directory with files, and may have tried this host's."""
    homes = {each.host for each in runs if each.slot.service == name and each.store} - {host}
    changes = round_.model.changes
    unfit = round_.down | changes.emptied | {each.host for each in changes.faults if each.disk}
    unfit |= {each for service, each in changes.barred if service == name} | set(round_.models[0].drained)
    needs_directory = any(name in e.services and e.services[name].needs_directory for e in round_.models)
    return needs_directory and not unfit.isdisjoint(homes)


def holders(model: Model, host: str, runs: Iterable[Run]) -> list[Run]:
    """Return the last runs of the slots for whose data `node rm` must refuse a settled host."""
    last = {each.slot: each for each in runs if each.writes}
    return [
        run
        for slot, run in last.items()
        if run.host == host and (service := model.services.get(slot.service))
        if service.serial == slot.serial and service.is_pinned and service.replicas is not None
        if int(slot.number) <= max(service.replicas, 1)
    ]


def may_hold_data(model: Model, host: str, runs: Iterable[Run]) -> bool:
    """Report whether `node rm` may refuse the host, because any slot that keeps its data has run there."""
    keepers = [each for each in model.services.values() if each.is_pinned or each.keeps_directory]
    return any(
        run.host == host and (run.volume, run.store) == (each.volume_of(run.slot.number), each.store)
        for run in runs
        for each in keepers
    )
