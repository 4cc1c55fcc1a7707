"""When keys must rotate, and when they may (docs/encryption-reference.md, "Causes of a rotation")."""

from collections.abc import Iterator, Sequence
from itertools import pairwise
from typing import Final, NamedTuple

from tests.explore.model.history import Round, Step
from tests.explore.model.state import ATTACHED, Endpoint, Kind

GOSSIP: Final = "gossip"
_RETAINED_S: Final = 300
_DEPARTURES: Final = ("node rejoin", "node abandon", "node promote", "node demote")


class Due(NamedTuple):
    scope: str
    since: float
    cause: str
    may_wait: bool = False
    """True if the rotation waits for silent nodes, and any other one replaces it."""


def required(round_: Round) -> Iterator[Due]:
    """Yield the rotations that the round's requests and nodes have surely caused."""
    tasks, changes = [e for e in round_.before.endpoints if e.owner != ATTACHED], round_.model.changes
    for before, step in pairwise(round_.steps):
        earlier = before.model.changes
        if step.line.startswith("key rotate"):  # even during another rotation
            yield Due(
                step.line.partition("--network=")[2].split(" ")[0] or GOSSIP, step.began, f"`{step.line}`"
            )
        if step.line.startswith(_DEPARTURES):
            yield Due(GOSSIP, step.began, f"`{step.line}`")
        # A worker whose tasks have moved first holds no network's key.
        has_moved = step.model.promoted or step.line.startswith("drain twice")
        for host in () if has_moved or earlier.faults else step.model.changes.evicted:
            held = (e for e in tasks if e.host == host and e.owner not in earlier.replaced)
            for task in (each for each in held if earlier.spares(each.owner)):
                yield from (Due(each, step.began, f"`{step.line}`") for each in _networks(round_, task))
    for task in (e for e in tasks if e.host in round_.marked_down - changes.rebooted):
        if changes.spares(task.owner) and task.owner not in changes.replaced and not round_.survived(task):
            for each in {*task.addresses, *_networks(round_, task)}:
                yield Due(each, round_.steps[0].began, f"the loss of {task}", may_wait=True)


def _networks(round_: Round, task: Endpoint) -> list[str]:
    model = round_.models[0]
    names = [each for each in task.addresses if model.networks[each].encrypted]
    return names + ["ingress"] * bool(task.ingress_addresses and model.ingress.encrypted)


def leases(steps: Sequence[Step], now: float) -> set[tuple[str, str]]:
    """Return each network and host that may have a lease, even a retained one (docs/runtime-reference.md)."""
    ends: dict[tuple[str, str], float] = {}
    for step, following in pairwise(steps):
        held = {(name, each.host) for each in step.model.containers.values() for name in each.networks}
        # A restart of the worker extends the retention, and a release needs managers.
        hindered = {one for each in step.model.faults for one in (each.host, *each.others)}
        if not hindered.isdisjoint(step.model.setup.manager_hosts):
            hindered.update(step.model.setup.workers)
        held |= {(name, host) for (name, host), end in ends.items() if end > step.began and host in hindered}
        ends |= dict.fromkeys(held, following.performed + _RETAINED_S)
    return {each for each, end in ends.items() if end > now}


def explains(round_: Round, scope: str, reason: str) -> bool:
    """Report whether the round can have caused an unscheduled rotation with this reason."""
    changes, lines = round_.model.changes, [each.line for each in round_.steps]
    if changes.restores:
        return True
    if reason == "requested":
        return bool(changes.rotated & {"", scope}) or any(each.startswith("fence") for each in lines)
    if reason == "node drained by force":
        return bool(changes.evicted) and scope != GOSSIP
    if reason == "node down":
        return bool(round_.marked_down or changes.evicted or changes.rebooted)
    return bool(changes.evicted) or any(each.kind in (Kind.FLUSHED, Kind.OFF) for each in round_.faults)


def possible_standings(*, had_key: bool, key_is_newer: bool) -> set[str]:
    """Return how a down node may be reported, given whether the current key predates or follows its silence.

    If neither is known, the node may have fallen silent before or after its step of the rotation.
    """
    if had_key:
        return {"keeping"}
    return {"cut off"} if key_is_newer else {"keeping", "cut off"}
