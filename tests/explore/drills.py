"""Rounds that most seeds have once, because independent draws would rarely line their steps up."""

from collections.abc import Callable, Iterator

from tests.explore import restart_drills, sick_drills, volume_drills, workload
from tests.explore.actions.action import ACTIONS, Dice
from tests.explore.actions.interludes import draw_interlude
from tests.explore.actions.services import draw_addresses, draw_mesh_port, draw_replacement, mount, new_volume
from tests.explore.model.state import SERVICES, STACK, Model, Service, require

Drill = Callable[[Dice, Model], Iterator[str]]


def restart_alone(dice: Dice, model: Model) -> Iterator[str]:
    """Restart workers while no manager, and at first no peer, can tell them what they knew."""
    if model.setup.esp or dice.chance(0.25):
        yield from ("key rotate --detach", "wait 1", "key rotate")
    yield "managers away"
    workers = dice.sample(model.setup.workers, len(model.setup.workers))
    for host in workers:
        yield dice.pick([f"kill {host} worker", f"stop {host} worker", f"restart {host} kill"])
    for host in workers[:2]:
        yield from (f"start {host} worker", "wait 4")


def repair_alone(dice: Dice, model: Model) -> Iterator[str]:
    """Delete a worker's rules while it restarts, and keep the managers away past the bound of a repair."""
    host = dice.pick(model.setup.workers)
    yield from ("managers away", f"kill {host} worker", f"flush {host} nftables", f"start {host} worker")
    yield "wait 38"


def restart_slowly(dice: Dice, model: Model) -> Iterator[str]:
    """Announce a restart, and stay away for longer than a silent worker may."""
    yield f"restart {dice.pick(model.setup.workers)} stop"
    yield f"wait {4 * model.setup.heartbeat_s}"


def hold_up(dice: Dice, model: Model) -> Iterator[str]:
    """Stall or restart workers that have clients, during a scale-down and during watched work."""
    (name, client), host = dice.sample(SERVICES, 2), dice.pick(model.setup.remote_workers)
    words = f"--network=name={dice.pick(model.networks)} --allow-from=* --check-port"
    yield from (f"service rm {each}" for each in (name, client) if each in model.services)
    yield f"service create {client} {words} --mode=global"
    yield f"service create {name} {words} --replicas=4 --publish={draw_mesh_port(dice, model)}"
    yield "check"
    fault, ending = dice.pick([(f"pause {host} worker", "resume"), (f"restart {host} stop", "start")])
    yield from (fault, f"service update {name} --replicas=3", "wait 4", f"{ending} {host} worker")
    works = f"service roll {name}", f"service roll {name} stop-first", f"service shrink {name}"
    work = dice.pick([*works, f"node drain {host}", f"shutdown watched {host}"])
    yield work + draw_interlude(dice, model, "" if work in works else host, share=1)
    yield from [f"node update {host} --availability=active"] * work.startswith("node drain")


def revoke(dice: Dice, model: Model) -> Iterator[str]:
    """Take a worker's keys away, with no other cause of a rotation in the round."""
    if model.setup.esp and dice.chance(0.6):
        yield f"node maintain {dice.pick(model.setup.workers)} --force"
        yield "check"
    *endings, rejoin = ACTIONS["node rejoin"].draw(dice, model)
    yield from (*endings, rejoin.replace("leave", "evict") if dice.chance(0.5) else rejoin)


def interrupt(dice: Dice, model: Model) -> Iterator[str]:
    """Reboot a host under tasks that their own failure would not restart."""
    words = f"--network=name={dice.pick(model.networks)} --replicas=3 --check-port --restart-condition=none"
    yield from (*draw_replacement(dice, model, words)[1], "settle")
    host = dice.pick(set(model.setup.workers) - set(model.drained))
    yield from (f"power-off {host}", f"boot {host}")


def rotate_twice(dice: Dice, model: Model) -> Iterator[str]:
    """Request a rotation while a worker holds up the last one, and restart a manager before either ends."""
    host, manager = dice.pick(model.setup.workers), dice.pick(model.setup.manager_hosts)
    yield from (f"pause {host} worker", "key rotate --detach", "wait 2", "key rotate --detach")
    yield from (f"kill {manager} manager", f"start {manager} manager") * dice.chance(0.5)


def work_without(dice: Dice, model: Model) -> Iterator[str]:
    """Finish a rotation while a worker that keeps a task is down."""
    host = dice.pick(set(model.setup.remote_workers) - set(model.drained))
    words = f"--mode=global --network=name={dice.pick(model.networks)} --allow-from=* --check-port"
    yield from (*draw_replacement(dice, model, words)[1], "check")
    yield from (f"kill {host} worker", f"silent {host}", "key rotate")


def drain(dice: Dice, model: Model) -> Iterator[str]:
    """Keep a worker drained through a check, and then replace slots whose data is not on that idle worker."""
    host = dice.pick(model.setup.workers)
    words = f"--network=name={dice.pick(model.networks)} --replicas=2 --check-port --update-parallelism=0"
    name, lines = draw_replacement(dice, model, f"{words} {mount(new_volume(model))}")
    yield from (f"node update {host} --availability=drain", *lines, "check")
    yield f"node update {host} --availability=active"
    yield dice.pick([f"task crash {name} 0", f"service update {name} --force"])


def hand_over(dice: Dice, model: Model) -> Iterator[str]:
    """Move a fixed address off a lost worker that returns with its task, and update it during a reboot."""
    network, host = dice.pick(model.networks), dice.pick(model.setup.remote_workers)
    name, client = dice.sample(SERVICES, 2)
    rule = f"node.hostname=={host}"
    words = f"--network=name={network}"
    if network in model.services.get(name, Service()).fixed.values():
        yield f"service update {name} --replicas=1 --constraint-add={rule} --allow-from-add=*"
    else:
        require(fixed := draw_addresses(dice, model, network))
        yield from [f"service rm {name}"] * (name in model.services)
        yield f"service create {name} {words}{fixed} --constraint={rule} --allow-from=* --check-port"
    yield from [f"service rm {client}"] * (client in model.services)
    yield f"service create {client} {words} --mode=global --allow-from=* --check-port"
    yield from ("settle", f"service update {name} --constraint-rm={rule}", "check")
    others = dice.pick([model.setup.manager_hosts, [each for each in model.setup.hosts if each != host]])
    cut = f"partition {host} {','.join(others)} both"
    yield dice.pick([cut, cut, f"pause {host} worker", f"kill {host} worker"])
    yield from (f"connections inherit {name} {host}", f"silent {host}", "check")
    yield f"{dice.pick(['power-off', 'shutdown'])} {dice.pick(model.setup.remote_workers)}"
    yield f"service update {name} {dice.pick(['--force', '--replicas=0'])}"
    yield from (f"address contest {name}", f"service rollback {name}")


def retire(dice: Dice, model: Model) -> Iterator[str]:
    """Remove a service that has neighbours, and leave its name unused through a check."""
    yield f"service rm {dice.pick(e for e in workload.neighbours(model) if e[0] in SERVICES)[0]}"


def overlap(dice: Dice, model: Model) -> Iterator[str]:
    """Remove one of two rules that allow the same traffic, when no third rule of the service does."""
    client, server, network = dice.pick(workload.neighbours(model))
    update = f"service update {server} --allow-from"
    yield f"network update {network} --policy=enforce"
    yield from (f"{update}-rm={each}" for each in sorted(model.services[server].allow_from, reverse=True))
    rules = [client + each for each in dice.sample([":80", ":80-81", ":79-80", ":tcp"], 2)]
    yield from (*(f"{update}-add={each}" for each in rules), "settle", f"{update}-rm={rules[0]}")


def reverse(dice: Dice, model: Model) -> Iterator[str]:
    """Turn off or invert the settings that change in place, and restore them in the next round."""
    restoring = []
    for name, network in model.networks.items():
        if dice.chance(0.6):
            mode = dice.pick(["off", "off", "learn"]) if network.policy == "enforce" else "enforce"
            yield f"network update {name} --policy={mode}"
            restoring.append(f"network update {name} --policy={network.policy}")
    for name, service in model.services.items():
        if words := [each for each in _reversals(dice, service) if dice.chance(0.5)]:
            if name in SERVICES and service.stack == STACK and dice.chance(0.5):
                words.append("--label-add=com.docker.stack.namespace=other")
            yield " ".join(["service update", name, *words])
            restoring.append(f"service rollback {name}")
    yield from ("check", *restoring)


def _reversals(dice: Dice, service: Service) -> Iterator[str]:
    in_mesh = [(key, each) for key, each in service.ports.items() if not each.host_mode]
    if in_mesh or service.prefers_node:
        yield f"--endpoint-locality={'any' if service.prefers_node else 'prefer-node'}"
    else:
        yield f"--endpoint-mode={'vip' if service.dnsrr else 'dnsrr'}"
    yield from (f"--publish-rm={key.number}:{each.target}/{key.protocol}" for key, each in in_mesh[1:])
    for option, rules in (("from", service.allow_from), ("to", service.allow_to)):
        if rules:
            yield f"--allow-{option}-rm={dice.pick(rules)}"
    if service.egress_policy == "enforce":
        yield f"--egress-policy={dice.pick(['off', 'learn'])}"


def schedule(dice: Dice, model: Model, rounds: int) -> list[tuple[int, Drill]]:
    """Return the drills, each with the number of the random round that it precedes."""
    if model.setup.soak or not rounds:
        return []
    if model.setup.esp:  # these seeds are few and slow, so their drills come early
        failures = dice.pick(restart_drills.DRILLS)
        sick = [(dice.randrange(rounds), e) for e in sick_drills.choose(dice, model) if model.setup.disks]
        later = [(min(1, rounds - 1), each) for each in (hold_up, revoke)]
        return [(0, rotate_twice), (0, restart_alone), (0, failures), *later, *sick]
    early = (0, reverse), (dice.randrange(min(rounds, 3)), restart_alone)  # they need the opening's settings
    early += tuple((dice.randrange(min(rounds, 6)), each) for each in restart_drills.DRILLS)
    others = restart_slowly, revoke, interrupt, rotate_twice, work_without, drain, retire, overlap, hand_over
    others += (repair_alone,) * (not model.setup.emulated)
    others += tuple(dice.sample(volume_drills.DRILLS, dice.randint(1, 2)))
    on_stores = volume_drills.lose_writer if dice.chance(0.7) else volume_drills.move_without_copies
    others += on_stores, volume_drills.keep_quorum, hold_up
    others += tuple(sick_drills.choose(dice, model))
    return [*early, *((dice.randrange(rounds), each) for each in others)]
