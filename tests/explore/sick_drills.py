"""Rounds in which a host is sick, or is lost under open connections."""

from collections.abc import Callable, Iterator
from contextlib import suppress
from typing import Final

from tests.explore.actions.action import ACTIONS, Dice
from tests.explore.actions.services import draw_replacement, mount, new_volume
from tests.explore.model.state import JOBS, SERVICES, Disk, Inapplicable, Model

_CHANGES: Final = (
    *("service create", "service update", "service update", "service rollback", "service rm", "task crash"),
    *("files give", "network update", "key rotate"),
)


def _changes(dice: Dice, model: Model, count: int) -> Iterator[str]:
    for verb in dice.choices(_CHANGES, k=count):
        with suppress(Inapplicable):
            yield from list(ACTIONS[verb].draw(dice, model))


def _worker(dice: Dice, model: Model) -> str:
    return dice.pick(set(model.setup.remote_workers) - set(model.drained))


def _job(model: Model, name: str, host: str) -> Iterator[str]:
    yield from [f"job rm {name}"] * (name in model.jobs)
    yield f"job create {name} --mode=replicated-job --replicas=1 --constraint=node.hostname=={host}"


def _resident(dice: Dice, model: Model, name: str, host: str, words: str) -> Iterator[str]:
    """Yield the lines for a service whose task is on the host, but may run on any."""
    rule, network = f"node.hostname=={host}", f"--network=name={dice.pick(model.networks)}"
    yield from [f"service rm {name}"] * (name in model.services)
    yield f"service create {name} {network} --constraint={rule} --allow-from=* {words}"
    yield from ("settle", f"service update {name} --constraint-rm={rule}")


def break_worker(dice: Dice, model: Model) -> Iterator[str]:
    """Change services before and after the managers learn of a worker's disk, and finish a job there."""
    host, job, name = _worker(dice, model), dice.pick(JOBS), dice.pick(SERVICES)
    data = mount(new_volume(model))
    shape = dice.pick(
        ["--restart-condition=none", "--update-order=start-first", data, f"--no-stateful {data}"]
    )
    yield from (
        *_job(model, job, host),
        *_resident(dice, model, name, host, f"--check-port {shape}"),
        "check",
    )
    yield f"disk break {host} {dice.pick(Disk)}"
    if dice.chance(0.5):
        yield from (*_changes(dice, model, 1), *["disk avoided"] * dice.chance(0.5))
    yield from ("disk named", f"job finish {job}", *_changes(dice, model, dice.pick([1, 2, 3])))
    yield from (f"service update {each} --force" for each in sorted({name, dice.pick(model.services)}))
    yield from ("disk avoided", *["disk heal"] * dice.chance(0.5))


def break_manager(dice: Dice, model: Model) -> Iterator[str]:
    """Stall a leader, a follower or a sole manager until workers could be down, or fill a sole one."""
    host, outlast = dice.pick(model.setup.manager_hosts), f"wait {4 * model.setup.heartbeat_s}"
    if model.setup.managers > 1:
        leader = host if dice.chance(0.65) else dice.pick(set(model.setup.manager_hosts) - {host})
        yield from (f"raft transfer-leader {leader}", "check", f"disk break {host} stalled", "disk avoided")
        yield from ("disk named", *_changes(dice, model, 3), outlast, "disk avoided")
        return
    disk, job = dice.pick([Disk.FULL, Disk.STALLED]), dice.pick(JOBS)
    yield from (*_job(model, job, dice.pick(model.setup.workers)), "check", f"disk break {host} {disk}")
    yield from (f"job finish {job}", "disk named")
    yield from (f"service rm {dice.pick(model.services)}" if disk is Disk.FULL else outlast, "disk heal")


def hang(dice: Dice, model: Model) -> Iterator[str]:
    """Make a replaceable and a stateful task unkillable."""
    host, (plain, stateful) = _worker(dice, model), dice.sample(SERVICES, 2)
    words = dice.pick(["--stateful", mount(new_volume(model))])
    yield from _resident(dice, model, stateful, host, f"--check-often {words}")
    yield from _resident(dice, model, plain, host, "--check-often")
    yield from [f"service update {plain} --replicas=3"] * dice.chance(0.5)
    yield from ("check", f"disk break {host} stalled", *["disk named"] * dice.chance(0.3))
    yield f"task hang {plain} {stateful}"


def lose_packets(dice: Dice, model: Model) -> Iterator[str]:
    """Lose 30% of a worker's packets until `status` says so."""
    host, words = _worker(dice, model), f"--mode=global --network=name={dice.pick(model.networks)}"
    yield from (*draw_replacement(dice, model, f"{words} --allow-from=*")[1], "check")
    yield from (f"impair {host} all 0.3 0", f"loss named {host}", "heal")


def sever(dice: Dice, model: Model) -> Iterator[str]:
    """Lose a worker whose tasks have open connections."""
    host = _worker(dice, model)
    cut = f"partition {host} {','.join(each for each in model.setup.hosts if each != host)} both"
    if dice.chance(0.5):
        yield from (*_resident(dice, model, dice.pick(SERVICES), host, "--check-port --stateful"), "check")
    yield f"connections hold {host}"
    yield dice.pick([f"power-off {host}", f"power-off {host}", cut, f"pause {host} worker"])
    yield "connections judge"


def choose(dice: Dice, model: Model) -> list[Callable[[Dice, Model], Iterator[str]]]:
    """Return a seed's drills. The slow ones are rare."""
    shares = [(sever, 0.6), (lose_packets, 0.1)]
    shares += [(break_worker, 1), (break_worker, 0.5), (break_manager, 1), (hang, 0.5)] * model.setup.disks
    return [drill for drill, share in shares if dice.chance(share)]


DRILLS: Final = (break_worker, break_manager, hang, lose_packets, sever)
