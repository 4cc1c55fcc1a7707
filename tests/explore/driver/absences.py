"""Checks of what the swarm runs and reports while a node cannot run its tasks."""

from collections.abc import Iterable, Iterator
from typing import Final

from tests.explore.driver import quorum, volumes, waits
from tests.explore.driver.swarm import Swarm
from tests.explore.model.quorum import remainder
from tests.explore.model.slots import running_during_silence
from tests.explore.model.state import Placement

from swarmnet.api.v1 import control_pb2 as control
from swarmnet.api.v1 import types_pb2 as types

_EXTRA_TASKS_S: Final = 30.0


def await_silence(swarm: Swarm, silent: set[str]) -> None:
    """Wait until the managers have noticed the silence, and have replaced exactly the tasks that they may."""
    model = swarm.model
    is_excused = model.setup.isolates_manager(silent)
    state = types.NODE_STATE_UNKNOWN if is_excused else types.NODE_STATE_DOWN

    def problems() -> list[str]:
        views = swarm.api.ListNodes(control.ListNodesRequest()).nodes
        nodes = [each.node for each in views if each.node.hostname in silent and not each.manager_status]
        early = [f"{e.hostname} is {types.NodeState.Name(e.state)}" for e in nodes if e.state != state]
        steady = (each for each in model.services if model.changes.spares(each))
        return early or [text for name in steady for text in _miscounts(swarm, name, silent)]

    waits.until_none(swarm, "silence_is_handled", problems, _EXTRA_TASKS_S if is_excused else waits.LIMIT_S)


def _miscounts(swarm: Swarm, name: str, silent: set[str]) -> Iterator[str]:
    service, hosts = swarm.model.services[name], [each.host for each in swarm.placement.of(name)]
    if (wanted := running_during_silence(swarm.model, service, hosts, silent)) is None:
        return
    alive = [e for e in swarm.journal.alive() if e.slot.service == name and e.host not in silent]
    if len(alive) != wanted:
        yield f"{name} has {len(alive)} processes on the other hosts, not {wanted}"
        return
    if f"{name} {wanted}/" not in (out := swarm.command("service", "ls", "--format={{.Name}} {{.Replicas}}")):
        yield f"{name} has {wanted} reachable tasks, but `service ls` says: {out}"
    if (out := swarm.command("service", "ps", "--format={{.CurrentState}}", name)).count("Running") != wanted:
        yield f"{name} has {wanted} reachable tasks, but `service ps` says: {out}"
    if wanted < (service.replicas or 0):
        yield from unreported(swarm, name)
        for host in silent.intersection(hosts):
            if service.stateful:
                yield from _missing_advice(swarm, name, host)
            elif service.is_single_writer and swarm.model.surely_answers(host):
                yield from [f"{name} may still run, but `service ps` says: {out}"] * (
                    "Unreachable" not in out
                )
            elif service.is_pinned and swarm.model.is_unreachable(host) and len(silent) == 1:
                yield from _missing_advice(swarm, name, host)


def unreported(swarm: Swarm, name: str) -> Iterator[str]:
    if not (result := swarm.attempt("status")).status or name not in result.out:
        yield f"{name} lacks tasks, but `status` says: {result.out}"


def drain(swarm: Swarm, host: str, *, force: bool) -> None:
    """Drain a worker. Wait until each task has left, waits for the host, or is held for its quorum."""
    before, names = swarm.settle(), swarm.model.services
    command = "node", "update", host, "--availability=drain"
    if force:
        volumes.vacate(swarm, host, *command, "--force")
        quorum.await_forced(swarm, host)
    else:
        with quorum.stopping_last(swarm, host):
            volumes.vacate(swarm, host, *command)
            quorum.await_drain(swarm, quorum.remainders(swarm, before, names, [host]), [host])
    _await_advice(swarm, before, host, [e for e in names if names[e].waits_for_drained(force=force)])


def exclude(swarm: Swarm, name: str, host: str) -> None:
    """Bar a pinned service from a host. Wait until the update has stopped as many tasks as it may."""
    before = swarm.settle()
    swarm.command("service", "update", "-d", name, f"--constraint-add=node.hostname!={host}")
    hosts = [each.host for each in before.of(name)]
    left = remainder(swarm.model, swarm.model.services[name], hosts, [host], is_drain=False)
    quorum.await_rest(swarm, {name: left}, [host])
    _await_advice(swarm, before, host, [name])


def _await_advice(swarm: Swarm, before: Placement, host: str, names: Iterable[str]) -> None:
    waiting = {each.owner for each in before.endpoints if each.host == host}.intersection(names)
    waits.until_none(
        swarm,
        "stateful_slots_wait",
        lambda: [e for name in waiting for e in _missing_advice(swarm, name, host)],
    )


def _missing_advice(swarm: Swarm, name: str, host: str) -> Iterator[str]:
    tasks = swarm.api.ListTasks(control.ListTasksRequest()).tasks
    messages = [e.message for e in tasks if e.spec.name == name and e.state <= types.TASK_STATE_RUNNING]
    if not any(host in each and ("node rm" in each or "volume choose" in each) for each in messages):
        yield f"{name} does not say how to go on without {host}: {messages}"
    yield from unreported(swarm, name)
