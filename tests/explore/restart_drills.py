"""Rounds in which tasks fail on a worker that has no leader."""

from collections.abc import Iterator, Sequence
from typing import Final

from tests.explore.actions.action import Dice
from tests.explore.actions.services import draw_addresses, draw_mesh_port, mount, new_volume
from tests.explore.model.state import JOBS, SERVICES, Model


def fail_without_managers(dice: Dice, model: Model) -> Iterator[str]:
    """Fail tasks while the only manager is down, locked or just restored, or while two of three are down."""
    host, managers = dice.pick(set(model.setup.workers) - set(model.drained)), model.setup.manager_hosts
    if len(managers) == 1 and dice.chance(0.25, "restores"):
        yield from _fail_after_restore(dice, model, host)
        return
    if len(managers) == 1 and dice.chance(0.5):
        yield from _fail(dice, model, host, ["swarm lock"], ["swarm unlock"])
        return
    lost = dice.sample(managers, len(managers) // 2 + 1)
    verbs = dice.pick([("kill", "start"), ("stop", "start"), ("pause", "resume")])
    yield from _fail(dice, model, host, *([f"{verb} {each} manager" for each in lost] for verb in verbs))


def fail_in_partition(dice: Dice, model: Model) -> Iterator[str]:
    """Fail tasks on a worker that is cut off, while the managers replace those that they may."""
    host = dice.pick(set(model.setup.remote_workers) - set(model.drained))
    others = dice.pick([model.setup.manager_hosts, [each for each in model.setup.hosts if each != host]])
    cut = f"partition {host} {','.join(others)} {dice.pick(['both', 'both', 'inbound', 'outbound'])}"
    yield from _fail(dice, model, host, [cut], [])  # the cut lasts through the edits that follow a drill


def _fail(dice: Dice, model: Model, host: str, outage: Sequence[str], ending: Sequence[str]) -> Iterator[str]:
    """Fail a new service twice, mostly around its worker's restart, and with it the swarm's other tasks."""
    name = dice.pick(set(SERVICES) - set(model.services) or SERVICES)
    job = dice.pick(JOBS) * dice.chance(0.4)
    limit = dice.pick(["", "", "", "condition=on-failure", "condition=none", "max-attempts=1"])
    yield from _create(dice, model, name, host, f" --restart-{limit}" * bool(limit))
    if job:
        yield from [f"job rm {job}"] * (job in model.jobs)
        yield f"job create {job} --mode=replicated-job --replicas=1 --constraint=node.hostname=={host}"
    yield from ("check", *outage)
    others = [e for e, service in model.services.items() if e != name and service.restart_limit is None]
    if others and dice.chance(0.5):  # before the worker has noticed the outage
        yield f"task crash {others.pop(dice.randrange(len(others)))} 0"
    if not ending:  # beyond a cut, the managers may move a fixed address at any time
        others = [e for e in others if model.services[e].stateful or not model.services[e].fixed]
    if limit != "condition=none":
        yield f"task fail {host} sicken {name}"
    if dice.chance(0.6):
        yield dice.pick([f"kill {host} worker", f"stop {host} worker", f"restart {host} stop"])
        yield f"start {host} worker"
    yield " ".join(["task fail", host, "crash", name, *(e for e in others if dice.chance(0.7)), job]).strip()
    yield from ending
    yield from [f"service rm {name}"] * (limit in ("condition=none", "max-attempts=1"))
    yield from [f"job finish {job}"] * bool(job)


def _fail_after_restore(dice: Dice, model: Model, host: str) -> Iterator[str]:
    """Fail a new service, and some of the others, on a worker that waits to be accepted."""
    name = dice.pick(set(SERVICES) - set(model.services) or SERVICES)
    yield from _create(dice, model, name, host, "")
    others = [e for e, service in model.services.items() if e != name and service.restart_limit is None]
    yield from ("check", "swarm backup", "managers away")
    yield " ".join(["swarm restore-late m1", host, name, *(e for e in others if dice.chance(0.7))])
    yield "settle"


def _create(dice: Dice, model: Model, name: str, host: str, policy: str) -> Iterator[str]:
    """Yield the lines for a service that has a secret, and a task on the host."""
    network = dice.pick([each for each, one in model.networks.items() if one.encrypted] or model.networks)
    rule = f"node.hostname=={host}"
    single = f"{draw_addresses(dice, model, network) * dice.chance(0.5)} --constraint={rule}"
    shapes = (
        " --mode=global",
        single,
        f"{single} --stateful",
        f"{single} {mount(new_volume(model))}",
    )
    shape, words = dice.pick(shapes), f"--check-often --allow-from=* --update-parallelism=0{policy}"
    if dice.chance(0.7):
        words += f" --publish={draw_mesh_port(dice, model)}"
    yield from [f"service rm {name}"] * (name in model.services)
    yield f"service create {name} --network=name={network}{shape} {words}"
    yield f"files give {name} f1"
    if rule in shape:
        yield from ("settle", f"service update {name} --constraint-rm={rule}")


DRILLS: Final = (fail_without_managers, fail_in_partition)
