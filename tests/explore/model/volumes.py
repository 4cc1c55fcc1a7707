"""What a plan knows of its volumes, although it knows no placement (docs/volumes.md)."""

from typing import Final

from tests.explore.model.state import STACK, Copies, Model, Service, require

_WHILE_SHARED: Final = (
    *("service create", "service update", "service rm", "job create", "job finish", "job rm"),
    *("task crash", "task fail", "wait", "settle", "kill", "start", "power-off", "boot", "stack deploy"),
)
"""The other verbs may expect tasks to move, which a job or reader does only with its volume's writer."""


def unused(model: Model) -> list[str]:
    return [e for e, copies in model.volumes.items() if copies is not Copies.RETIRED and not model.users(e)]


def follow(before: Model, verb: str, model: Model) -> None:
    """Update `model.volumes` after an action. Raise Inapplicable if a task might then wait for good."""
    require(not before.undecided or verb == "volume choose")
    is_restore = model.changes.restores > before.changes.restores
    for name, service in model.workloads.items():
        if service.needs_directory:  # only one host may have files, or the plan cannot tell whether it moves
            old = before.services.get(name)
            is_kept = old and old.serial == service.serial and old.needs_directory
            require(not model.outdated and (is_kept or service.store not in before.directories))
        if service.store:
            model.directories.add(service.store)
        if service.volume and not is_restore:
            _require_place(before, name, model)
            if service.joins_writer or len(model.users(service.volume)) > 1:
                require(verb in _WHILE_SHARED and not model.drained and not model.outdated)
    for volume in dict.fromkeys([*model.volumes, *(e.volume for e in model.workloads.values() if e.volume)]):
        model.volumes[volume] = _copies(before, volume, model)


def share_in_stack(model: Model, volume: str) -> bool:
    """Report whether the volume's writers are single replicas of one stack file, which get one copy."""
    listed = {f"{STACK}_{each}" for each in model.stack_file}
    writers = {name: each for name, each in model.users(volume).items() if not each.joins_writer}
    are_single = all(e.is_single_writer and e.stack == STACK and not e.constraint for e in writers.values())
    return len(writers) > 1 and writers.keys() <= listed and are_single


def _require_place(before: Model, name: str, model: Model) -> None:
    service, old = model.workloads[name], before.workloads.get(name)
    copies, hosts = before.volumes.get(service.volume), model.eligible(service)
    require(old or copies is not Copies.RETIRED)
    writers = [each for each in model.users(service.volume).values() if not each.joins_writer]
    has_one_host = len({host for each in writers for host in model.eligible(each)}) == 1
    require(len(writers) < 2 or has_one_host or share_in_stack(model, service.volume))
    if not service.is_pinned:
        return
    require(service.has_volume_per_slot or service.replicas <= len(hosts))
    # A slot that became stateful may not have been placed yet.
    is_placed = old and (old.stateful or (before.changes.spares(name) and not before.changes.faults))
    if copies and not (is_placed and service.replicas <= old.replicas):
        is_clear = copies is Copies.ONE or (copies is Copies.PER_SLOT and old)
        require(not model.drained and not (service.is_limited and not old) and (is_clear or len(hosts) == 1))


def _copies(before: Model, volume: str, model: Model) -> Copies:
    copies, old, users = model.volumes.get(volume), before.users(volume), model.users(volume)
    if not users:
        if copies in (Copies.ONE, Copies.RETIRED):
            return copies
        return Copies.RETIRED if old.keys() & before.changes.edited else Copies.ANY
    writers = [each for each in users.values() if not each.joins_writer]
    may_miss_copy = copies and any(
        e.constraint or model.changes.removed for name, e in users.items() if _has_new_slots(old.get(name), e)
    )
    is_given_up = users.keys() & model.changes.relocated
    may_move = is_given_up or not writers or not all(map(model.is_stateful, writers))
    if copies in (Copies.ANY, Copies.RETIRED) or may_miss_copy or may_move:
        return Copies.ANY
    if copies is not Copies.PER_SLOT and all(e.has_volume_per_slot or e.replicas < 2 for e in writers):
        return Copies.ONE
    return Copies.ANY if model.changes.restores else Copies.PER_SLOT


def _has_new_slots(old: Service | None, new: Service) -> bool:
    return old is None or (new.replicas or 0) > (old.replicas or 0)
