"""Drills that take a volume through the everyday commands which could lose or hide its data."""

from collections.abc import Iterator
from itertools import product
from typing import Final

from tests.explore.actions.action import Dice
from tests.explore.actions.containers import ending
from tests.explore.actions.services import draw_stateful, draw_store, mount, new_volume
from tests.explore.model.state import ALIASES, JOBS, SERVICES, SLOT, STACK, Model


def _free(dice: Dice, model: Model, count: int) -> tuple[list[str], list[str]]:
    """Return names for services, and the lines that free them and activate all workers."""
    names = sorted(dice.sample(SERVICES, len(SERVICES)), key=model.services.__contains__)[:count]
    lines = [f"node update {each} --availability=active" for each in model.drained]
    return names, lines + [f"service rm {each}" for each in names if each in model.services]


def _create(dice: Dice, model: Model, name: str, options: str = "", suffix: str = "") -> str:
    words = f"--network=name={dice.pick(model.networks)} {mount(new_volume(model))}{suffix} {options}"
    return f"service create {name} {words}".strip()


def _place(dice: Dice, model: Model, name: str, host: str, options: str, store: str = "") -> Iterator[str]:
    """Yield the lines that start a service on a host, and then leave only its data to hold it there."""
    rule = f"node.hostname=={host}"
    words = f"--network=name={dice.pick(model.networks)} {store or mount(new_volume(model))}"
    yield f"service create {name} {words} --constraint={rule} {options}".strip()
    yield from ("settle", f"service update {name} --constraint-rm={rule}")


def _kept(dice: Dice) -> str:
    """Return the options of a single writer that keeps its data, whichever order it asks for."""
    return draw_stateful(dice, opts_out=False) or "--update-order=start-first" * dice.chance(0.4)


def redeploy(dice: Dice, model: Model) -> Iterator[str]:
    """Rename a stack's database, and then remove and deploy the stack, even while daemons restart."""
    entry = f"--network=name={dice.pick(model.networks)} {mount(new_volume(model))}"
    entry += " --stateful=true" * dice.chance(0.3)
    yield from (f"service rm {each}" for each in model.services if each not in SERVICES)
    yield from (*_free(dice, model, 0)[1], f"stack deploy x {entry}")
    yield from dice.sample(["stack rename", "stack rename --prune"], dice.randint(1, 2))
    yield from ("check", "stack rm")
    daemons = [f"{each} worker" for each in model.setup.workers] + ["m1 manager"]
    away = dice.sample(daemons, dice.randint(0, 2))
    yield from (f"kill {each}" for each in away)
    yield from ["start m1 manager"] * ("m1 manager" in away)
    yield f"stack deploy x {entry}"


def deploy_together(dice: Dice, model: Model) -> Iterator[str]:
    """Deploy two single replicas of one stack file on one volume, and update one or both."""
    entry = f"--network=name={dice.pick(model.networks)} {mount(new_volume(model))}"
    yield from (f"service rm {each}" for each in model.services if each not in SERVICES)
    yield from (*_free(dice, model, 0)[1], f"stack deploy x {entry} y {entry}", "check")
    yield f"stack deploy x {entry} --revision=1 y {entry}{' --revision=1' * dice.chance(0.5)}"
    yield from ("check", f"service rm {STACK}_{dice.pick(ALIASES)}")


def inherit(dice: Dice, model: Model) -> Iterator[str]:
    """Give a removed service's volume to a new one, after a move or against a constraint."""
    (name,), lines = _free(dice, model, 1)
    host = dice.pick(model.setup.workers)
    yield from (*lines, *_place(dice, model, name, host, draw_stateful(dice)), "check")
    crash = [f"power-off {host}", f"silent {host}", "check"]
    yield from dice.pick([[], [f"node maintain {host}", "check"], crash])
    yield f"service rm {name}"
    rule = f"--constraint=node.hostname!={host} " * dice.chance(0.3)
    yield _create(dice, model, name, rule + draw_stateful(dice))


def share(dice: Dice, model: Model) -> Iterator[str]:
    """Back up a volume beside a reader or a second writer, even while its service is stopped or away."""
    (name, guest), lines = _free(dice, model, 2)
    host, job, option = dice.pick(model.setup.remote_workers), dice.pick(JOBS), draw_stateful(dice)
    yield from (*lines, *[f"job rm {job}"] * (job in model.jobs))
    if dice.chance(0.4):
        rule = f"--constraint=node.hostname=={host}"
        yield from (_create(dice, model, name, f"{rule} {option}"), "settle")
        yield from (_create(dice, model, guest, rule), "settle", f"service update {name} --force")
    else:
        yield from _place(dice, model, name, host, option)
        absence = ["check", f"kill {host} worker", f"silent {host}"] * (option != "--stateful=false")
        yield from dice.pick([[], [f"service update {name} --replicas=0", "settle"], absence])
        yield _create(dice, model, guest, suffix=",readonly")
    yield f"job create {job} --mode=replicated-job {mount(new_volume(model))}{',readonly' * dice.chance(0.5)}"
    yield from ("check", f"job rm {job}", f"service rm {guest}")


def come_back(dice: Dice, model: Model) -> Iterator[str]:
    """Take a database's host out of the swarm, or make it a manager, and return it."""
    (name,), lines = _free(dice, model, 1)
    host = dice.pick(model.setup.remote_workers)
    yield from (ending(name) for name, each in model.containers.items() if each.host == host)
    yield from (*lines, *_place(dice, model, name, host, _kept(dice), _own_store(dice, model)), "settle")
    if dice.chance(0.25):
        yield from (f"node promote {host}", f"node demote {host}")
        return
    stops = dice.chance(0.3)
    yield from (f"service update {name} --replicas=0", "settle") * stops
    yield f"node rejoin {host} {dice.pick(['return', 'return', 'leave', 'leave', 'evict'])}"
    yield from ("check", f"service rollback {name}") * stops


def _own_store(dice: Dice, model: Model) -> str:
    """Return the option for an empty directory of each host, or more often nothing, for a volume."""
    return f"--store=bind{model.serial + 1}" * dice.chance(0.35)


def retire(dice: Dice, model: Model) -> Iterator[str]:
    """Drain or remove a database's host, and send the database elsewhere. It must not drift back."""
    (name,), lines = _free(dice, model, 1)
    host, store = dice.pick(model.setup.remote_workers), _own_store(dice, model)
    yield from (ending(name) for name, each in model.containers.items() if each.host == host)
    yield from (*lines, *_place(dice, model, name, host, _kept(dice), store), "check")
    how = dice.pick(
        ["drain rm", "remove refill", *map(" ".join, product(("drain", "remove"), ("empty", "copy")))]
    )
    yield from (f"node retire {host} {name} {how}", "check", f"service update {name} --force")


def reboot(dice: Dice, model: Model) -> Iterator[str]:
    """Keep a single replica's host shut down until it is marked down. Only an opt-out moves."""
    (name,), lines = _free(dice, model, 1)
    host = dice.pick(model.setup.remote_workers)
    yield from (*lines, *_place(dice, model, name, host, draw_stateful(dice)), "check")
    yield from (f"shutdown {host}", f"silent {host}", "wait 3")


def restore(dice: Dice, model: Model) -> Iterator[str]:
    """Restore the swarm to before a database moved or stopped."""
    (name,), lines = _free(dice, model, 1)
    old, new = dice.sample(model.setup.workers, 2)
    update, rule, stops = f"service update {name}", f"node.hostname=={new}", dice.chance(0.6)
    yield from (*lines, *_place(dice, model, name, old, _kept(dice)), "check", "swarm backup")
    if not stops or dice.chance(0.8):
        yield from (f"{update} --no-stateful --constraint-add={rule}", "settle")
    yield from (f"{update} --replicas=0", "settle") * stops
    yield "managers away"
    yield f"swarm restore {dice.pick(model.setup.manager_hosts)}{' --keep-workers' * dice.chance(0.5)}"
    yield from [f"volume choose {name}"] * stops


def lose_writer(dice: Dice, model: Model) -> Iterator[str]:
    """Update a single writer of any storage, and then silence its worker, or drain or lose its host."""
    (name,), lines = _free(dice, model, 1)
    host, store = dice.pick(model.setup.remote_workers), draw_store(dice, model) * dice.chance(0.75)
    words = dice.pick(["", "", "--update-order=start-first", "--restart-condition=none", "--stateful=false"])
    yield from (*lines, *_place(dice, model, name, host, words, store), "settle")
    yield from (f"service update {name} --force", "check")
    if dice.chance(0.2):
        yield f"node maintain {host}"
        return
    others = dice.pick([model.setup.manager_hosts, [each for each in model.setup.hosts if each != host]])
    cut, daemon = f"partition {host} {','.join(others)} both", dice.pick(["kill", "stop", "pause"])
    yield dice.pick([cut, f"{daemon} {host} worker", f"{dice.pick(['power-off', 'shutdown'])} {host}"])
    yield f"silent {host}"
    for change in dice.sample(["--force", "--allow-from-add=*"], dice.randint(0, 2)):  # neither ends the wait
        yield f"service update {name} {change}"
    yield "wait 3"


def move_without_copies(dice: Dice, model: Model) -> Iterator[str]:
    """Take a stateful service on shared storage or a bind mount through a rename or a restore."""
    (name,), lines = _free(dice, model, 1)
    words = f"--network=name={dice.pick(model.networks)} {draw_store(dice, model)}"
    old, new = dice.pick(model.setup.remote_workers), dice.pick(model.setup.workers)
    rule, update = f"node.hostname=={old}", f"service update {name}"
    yield from lines
    if dice.chance(0.5):
        yield from (f"service rm {each}" for each in model.services if each not in SERVICES)
        yield from (f"stack deploy x {words} --stateful=true", "check", "stack rename --prune")
        yield "stack rename"
        return
    yield f"service create {name} {words} --constraint={rule} --stateful"
    yield from ("settle", f"{update} --constraint-rm={rule}", "check")
    yield from ("swarm backup", f"{update} --constraint-add=node.hostname=={new}", "settle", "managers away")
    yield f"swarm restore {dice.pick(model.setup.manager_hosts)}{' --keep-workers' * dice.chance(0.5)}"


def keep_quorum(dice: Dice, model: Model) -> Iterator[str]:
    """Drain a stateful service's host while another is drained or silent, or while an update runs."""
    (name,), lines = _free(dice, model, 1)
    first = dice.pick(model.setup.remote_workers)
    second = dice.pick(set(model.setup.workers) - {first})
    words = f"--network=name={dice.pick(model.networks)} --stateful --allow-from=* --check-port"
    create = f"service create {name} {words} --update-parallelism={dice.pick([1, 1, 1, 2])}"
    update = f"service update {name} --force"
    manager = dice.pick(model.setup.manager_hosts)
    restart = f"kill {manager} manager", f"start {manager} manager"  # a new leader must count the same slots
    yield from lines
    if dice.chance(0.3):
        yield from (f"service rm {e}" for e, one in model.services.items() if one.is_pinned and e != name)
        yield from (f"{create} --replicas=3", "check")
        yield from dice.sample([update, f"node update {second} --availability=drain"], 2)
        yield from (*restart, "settle", f"node update {second} --availability=active")
        return
    replicas, suffix = dice.pick(
        [(3, ""), (4, f"-{SLOT}"), (6, f"-{SLOT}")]
    )  # beyond three, they share hosts
    yield from (f"{create} --replicas={replicas} {mount(new_volume(model) + suffix)}", "check")
    if dice.chance(0.4):
        yield dice.pick([f"kill {first} worker", f"power-off {first}"])
        how = dice.pick(["2", "2 early", "35"])  # other evictions give up after 30 s
        yield from ("wait 1", f"drain beside {first} {second} {how}")
    else:
        yield f"drain twice {first} {second} {dice.pick(['resume', 'force'])}"
    yield from (update, *restart) if model.setup.managers == 1 else (restart[0], update)


DRILLS: Final = redeploy, deploy_together, inherit, share, come_back, retire, reboot, restore
