"""Checks of the stateful tasks that have to leave a node: which stop, when, and what `status` says."""

import time
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from typing import Final

from tests.explore.driver import waits
from tests.explore.driver.failure import require_none
from tests.explore.driver.swarm import Swarm
from tests.explore.driver.visitor import is_running, tasks_of, visitor
from tests.explore.model.quorum import Remainder, early_stops, remainder
from tests.explore.model.state import Placement, Service

from swarmnet.api.v1 import control_pb2 as control
from swarmnet.api.v1 import types_pb2 as types

_KEPT: Final = "drains_keep_the_quorum"
_MEMBERS: Final = "members"
_HOLD_S: Final = 2.0
_POLL_S: Final = 0.3


@contextmanager
def stopping_last(swarm: Swarm, host: str) -> Iterator[None]:
    """Judge the order in which a settled host's processes end during its drain."""
    journal = swarm.journal
    residents, earlier = [each for each in journal.alive() if each.host == host], len(journal.runs())
    yield
    early = early_stops(swarm.model, residents, journal.runs()[earlier:], journal.ends())
    require_none("stateful_tasks_stop_last", list(early))


def remainders(
    swarm: Swarm, before: Placement, names: Iterable[str], barred: Sequence[str], silent: str = ""
) -> dict[str, Remainder]:
    model = swarm.model
    hosts = {name: [each.host for each in before.of(name)] for name in names}
    return {name: remainder(model, model.services[name], e, barred, silent) for name, e in hosts.items()}


def await_rest(swarm: Swarm, wanted: Mapping[str, Remainder], barred: Collection[str]) -> None:
    """Wait until the services have these tasks. The stateful ones only begin to move after the others."""
    services = swarm.model.services
    first = {name: each for name, each in wanted.items() if name in services and not services[name].stateful}
    waits.until_none(swarm, "evictions_end", lambda: list(_miscounts(swarm, first, barred)))
    waits.until_none(swarm, "evictions_end", lambda: list(_miscounts(swarm, wanted, barred)))


def await_drain(
    swarm: Swarm, wanted: Mapping[str, Remainder], drained: Collection[str], hold_s: float = _HOLD_S
) -> int:
    """Wait until a drain rests. The tasks that it holds must say why, and stay. Return their number."""
    await_rest(swarm, wanted, drained)
    if held := {name: each for name, each in wanted.items() if each.held}:
        waits.until_none(swarm, "drains_name_their_wait", lambda: list(_unexplained(swarm, held)))
        end = time.monotonic() + hold_s
        while time.monotonic() < end:
            time.sleep(_POLL_S)
            require_none(_KEPT, list(_miscounts(swarm, held, drained)))
    return sum(each.held for each in held.values())


def await_forced(swarm: Swarm, host: str) -> None:
    def staying() -> list[str]:
        return [f"{each} still runs" for each in swarm.journal.alive() if each.host == host]

    waits.until_none(swarm, "force_overrides_the_quorum", staying)


def drain_twice(swarm: Swarm, first: str, second: str, *, force: bool) -> dict[str, int]:
    """Drain two workers. A stateful global service joins in, since plans create none."""
    model, before, held = swarm.model, swarm.settle(), 0

    def await_drains(*hosts: str) -> int:
        members = remainder(model, Service(replicas=None, stateful=True), model.setup.workers, hosts)
        wanted = remainders(swarm, before, model.services, hosts)
        return await_drain(swarm, wanted | {_MEMBERS: members}, hosts)

    words = "--mode=global --stateful --stop-grace-period=1s host sleep infinity"
    with visitor(swarm, _MEMBERS, *words.split(), until=is_running):
        for hosts in ([first], [first, second]):
            with stopping_last(swarm, hosts[-1]):
                _set(swarm, hosts[-1], "drain")
                held = await_drains(*hosts)
        if force:
            _set(swarm, second, "drain", "--force")
            await_forced(swarm, second)
        else:
            _set(swarm, first, "active")
            await_drains(second)
    for each in (first, second):
        _set(swarm, each, "active")
    return {f"held tasks {'stopped by force' if force else 'released'}": held}


def drain_beside(swarm: Swarm, silent: str, host: str, hold_s: float) -> int:
    """Drain a worker while another is down, and judge the services that wait for both."""
    model = swarm.model
    names = [name for name, each in model.services.items() if each.is_pinned and model.changes.spares(name)]
    _set(swarm, host, "drain")
    held = await_drain(swarm, remainders(swarm, swarm.placement, names, [host], silent), [host], hold_s)
    _set(swarm, host, "active")
    return held


def _set(swarm: Swarm, host: str, availability: str, *options: str) -> None:
    swarm.command("node", "update", host, f"--availability={availability}", *options)


def _serves(task: types.Task) -> bool:
    return is_running(task) and task.desired_state == task.state and not task.unreachable


def _miscounts(swarm: Swarm, wanted: Mapping[str, Remainder], barred: Collection[str]) -> Iterator[str]:
    """Describe the services that are not at rest. Raise Stuck if a task that had to stay has stopped."""
    views = swarm.api.ListNodes(control.ListNodesRequest()).nodes
    nodes = {each.node.meta.id for each in views if each.node.hostname in barred}
    listed, alive = swarm.api.ListTasks(control.ListTasksRequest()).tasks, swarm.journal.alive()
    for name, expected in wanted.items():
        tasks = [each for each in listed if each.spec.name == name and _serves(each)]
        held = sum(each.node_id in nodes for each in tasks)
        if (found := Remainder(len(tasks) - held, held)) != expected:
            text = f"without {' and '.join(barred)}, {name} has {found}, not {expected}"
            require_none(_KEPT, [text] * (held < expected.held))
            yield text
        if name in swarm.model.services:
            ids, runs = {each.meta.id for each in tasks}, {e.task: e for e in alive if e.slot.service == name}
            yield from (f"{e} still runs" for e in runs.values() if e.host in barred and e.task not in ids)
            yield from (f"task {each} of {name} has no process" for each in ids - runs.keys())


def _unexplained(swarm: Swarm, held: Mapping[str, Remainder]) -> Iterator[str]:
    reasons = []
    for name, expected in held.items():
        waiting = [e for e in tasks_of(swarm, name) if _serves(e) and e.eviction]
        reasons += (own := [each.eviction_wait for each in waiting])
        if sum(e.eviction_wait_is_quorum and name in e.eviction_wait for e in waiting) != expected.held:
            yield f"{expected.held} tasks of {name} must name a slot that is down, but say {own}"
    out = swarm.attempt("status").out
    yield from (f"`status` does not say that {each}: {out}" for each in reasons if each not in out)
