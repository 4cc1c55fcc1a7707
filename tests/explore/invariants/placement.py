"""Trials of where tasks run (docs/services.md, "Placement").

They run one at a time: any task's end or node's change makes the scheduler look at pending tasks again, which
would hide that it has missed another.
"""

from typing import Final

from tests.explore.driver.trials import PENDING, Trial, Waits
from tests.explore.model.state import UNABLE_HOST

_HOST_PORT: Final = "--publish=mode=host,published=8099,target=80"


def replicas_spread(trial: Trial) -> Waits:
    """Replicas spread even over unequal hosts. Scaling and constraints end only the tasks that must go."""
    a, b, c = trial.hosts
    ballast = trial.create(f"--replicas=2 --constraint=node.id=={trial.nodes[a].meta.id}")
    name = trial.create(f"--replicas={trial.dice.randint(1, 2)}")
    yield from trial.placed(ballast, [a, a])
    trial.update(name, "--replicas=3")
    yield from trial.placed(name, [a, b, c])
    kept = trial.running(name, a, b)
    trial.update(name, f"--constraint-add=Node.Hostname!={c.upper()}")
    yield from trial.reaches(name)
    yield from trial.placed(name, [a, a, b], [a, b, b])
    trial.check("the tasks that fit to stay", kept <= trial.running(name))
    kept = trial.running(name) & {each.meta.id for each in trial.tasks(name) if each.slot <= 2}
    trial.update(name, "--replicas=2")
    yield from trial.until("the first two slots' tasks", lambda: trial.running(name) == kept)


def preferences_spread(trial: Trial) -> Waits:
    """Each value of a label gets an equal share, and so do the nodes that lack it."""
    a, b, c = trial.hosts
    trial.update_node(c, "--label-add=zone=small")
    name = trial.create("--replicas=2 --placement-pref=spread=node.labels.zone")
    yield from trial.placed(name, [a, c], [b, c])
    trial.update(name, "--replicas=6")
    yield from trial.placed(name, [a, a, b, c, c, c], [a, b, b, c, c, c])
    trial.update_node(c, "--label-rm=zone")


def tasks_follow_labels(trial: Trial) -> Waits:
    a, b, _ = trial.hosts
    constraints = "--constraint=node.labels.disk==SSD --constraint=node.platform.os==linux"
    one, everywhere = trial.create(constraints), trial.create(f"--mode=global {constraints}")
    yield from trial.placed(one, [PENDING])
    trial.update_node(a, "--label-add=disk=ssd")
    yield from trial.placed(one, [a])
    trial.update_node(b, "--label-add=disk=ssd")
    yield from trial.placed(everywhere, [a, b])
    for host, left in ((a, [b]), (b, [])):
        trial.update_node(host, "--label-rm=disk")
        yield from trial.placed(one, left or [PENDING])
        yield from trial.placed(everywhere, left)


def constraints_select_nodes(trial: Trial) -> Waits:
    model, host = trial.swarm.model, trial.hosts[0]
    no_gpu = trial.create("--generic-resource=gpu=1")
    choices = {"node.role==manager": [each for each in trial.hosts if each in model.setup.manager_hosts]}
    if not model.outdated:  # for 0.8.0, a manager's host has both roles
        choices["node.role==worker"] = [e for e in trial.hosts if e not in model.setup.manager_hosts]
    if host != model.setup.behind_router:
        choices[f"node.ip=={model.address(host)}{trial.dice.choice(['', '/32'])}"] = [host]
    names = {trial.create(f"--mode=global --constraint={each}"): hosts for each, hosts in choices.items()}
    for name, places in reversed([*names.items(), (no_gpu, [PENDING])]):
        yield from trial.placed(name, places)


def paused_nodes_get_no_tasks(trial: Trial) -> Waits:
    """A paused node keeps its tasks, and catches up with a global service's update once it is active."""
    a, b, c = trial.hosts
    everywhere = trial.create(f"--mode=global --constraint=node.hostname!={c}")
    pinned = trial.create(f"--constraint=node.hostname=={a}")
    yield from trial.placed(everywhere, [a, b])
    yield from trial.placed(pinned, [a])
    old, kept = trial.running(everywhere), trial.running(everywhere, a)
    trial.update_node(a, "--availability=pause")
    trial.update(pinned, "--replicas=2")
    trial.update(everywhere, "--force")
    yield from trial.reaches(everywhere)
    yield from trial.placed(pinned, [a, PENDING])
    trial.check(f"the update to skip only {a}", trial.running(everywhere) & old == kept)
    trial.update_node(a, "--availability=active")
    yield from trial.placed(pinned, [a, a])
    yield from trial.until("two new tasks", lambda: len(trial.running(everywhere) - old) == 2)


def replicas_per_node_are_limited(trial: Trial) -> Waits:
    a, b, c = trial.hosts
    name = trial.create(f"--replicas=3 --replicas-max-per-node=1 --constraint=node.hostname!={c}")
    yield from trial.placed(name, [a, b, PENDING])
    kept = trial.running(name)
    trial.update(name, "--replicas-max-per-node=2 --replicas=5")
    yield from trial.placed(name, [a, a, b, b, PENDING])
    trial.check("the running tasks to stay", kept <= trial.running(name))


def reservations_wait_for_room(trial: Trial) -> Waits:
    """Two halves of a node's CPUs or memory fit, and a third starts when one of them ends."""
    a, b, *_ = (each for each in trial.hosts if not (trial.swarm.model.setup.unable and each == UNABLE_HOST))
    halves = {
        a: f"--reserve-cpu={trial.nodes[a].capabilities.nano_cpus / 2e9}",
        b: f"--reserve-memory={trial.nodes[b].capabilities.memory_bytes // 2}",
    }
    for host, half in halves.items():
        holder = trial.create(options := f"{half} --constraint=node.hostname=={host}")
        yield from trial.placed(holder, [host])
        waiter = trial.create(f"{options} --replicas=2")
        yield from trial.placed(waiter, [host, PENDING])
        trial.update(holder, "--replicas=0")
        yield from trial.placed(waiter, [host, host])


def host_ports_are_exclusive(trial: Trial) -> Waits:
    host = trial.hosts[0]
    options = f"--constraint=node.hostname=={host} {_HOST_PORT}"
    holder, other = trial.create(options), trial.create(f"{options},protocol=udp")
    for each in (holder, other):
        yield from trial.placed(each, [host])
    waiter = trial.create(f"{options} --replicas=2")
    yield from trial.placed(waiter, [PENDING, PENDING])
    trial.update(holder, "--replicas=0")
    yield from trial.placed(waiter, [host, PENDING])


SCRIPTS: Final = (
    replicas_spread,
    preferences_spread,
    tasks_follow_labels,
    constraints_select_nodes,
    paused_nodes_get_no_tasks,
    replicas_per_node_are_limited,
    reservations_wait_for_room,
    host_ports_are_exclusive,
)
