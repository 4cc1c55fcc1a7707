"""Slots under random outages, reboots, drains, updates and leader changes, with loops that commit late.

Each of the orchestrator's incremental passes must decide as a new leader's full pass would.
SLOT_SEEDS=N runs more seeds, and SEED=N one of them.
"""

import os
from collections import Counter
from random import Random

import pytest
from tests.sim.slot_world import RUNNING, VOLUME, World
from tests.unit import local_raft as local

from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.orchestrator.placement import is_on_node
from swarmnet.core.orchestrator.slots.evictions import START_S
from swarmnet.core.orchestrator.slots.nodes import Nodes, is_restart_awaited
from swarmnet.core.orchestrator.slots.volumes.protection import is_held
from swarmnet.core.orchestrator.tasks import is_running, is_wanted
from swarmnet.core.store.objects import copy_of
from swarmnet.core.store.state import Transaction
from swarmnet.core.text.timestamps import seconds, stamp
from swarmnet.manager.orchestrator.orchestrator import Orchestrator

SEEDS = (
    [int(os.environ["SEED"])] if os.environ.get("SEED") else range(int(os.environ.get("SLOT_SEEDS", "12")))
)
GOES_ON = {"parallelism": 1, "failure_action": types.FAILURE_ACTION_CONTINUE}
IMAGE = {"image": "app", "image_digest": "sha256:1"}
CHANGING = {
    "web": {"networks": ["net-net"]},
    "first": {"update": GOES_ON | {"order": types.UPDATE_ORDER_START_FIRST}, "max_replicas_per_node": 1},
    "sticky": {
        "mounts": [{"type": types.MOUNT_TYPE_VOLUME, "source": "files"}],
        "reservations": {"memory_bytes": 50},
    },
    "db": {"mounts": VOLUME, "stateful": True},
    "pausing": {"update": {"parallelism": 1, "order": types.UPDATE_ORDER_START_FIRST}},
    "single": {"stateful": True},
    "pulled": IMAGE | {"stateful": True},
    "pulling": IMAGE | {"update": GOES_ON | {"parallelism": 2}, "max_replicas_per_node": 1},
}
PINNED = {"constraints": ["node.hostname==w1"]}
"""w1 is never drained, so only a reboot may interrupt its pinned tasks."""


def decisions(transaction):
    """Return a pass's changes in a fixed order, without the random ids of new tasks."""
    changed = [
        copy_of(each) for kind in (types.Task, types.Service) for each in transaction.put_objects(kind)
    ]
    for each in changed:
        each.meta.id = each.meta.id if each.meta.version else ""
    return sorted(changed, key=lambda each: each.SerializeToString(deterministic=True))


class Run:
    def __init__(self, seed):
        self.rng = Random(seed)
        self.wide = 1 if seed % 3 else 8  # a drain moves two of eight at once, but so many slow the run
        self.world = World(
            local.network("net"),
            *(local.service(name, 2, **{"update": GOES_ON} | spec) for name, spec in CHANGING.items()),
            local.service("wide", self.wide, ["net-net"], update=GOES_ON),
            local.service("agent", 0, mode=types.SERVICE_MODE_GLOBAL, update=GOES_ON),
            local.service("member", 0, mode=types.SERVICE_MODE_GLOBAL, update=GOES_ON, stateful=True),
            local.service("pinned", restart={"max_attempts": 1}, **PINNED),
            local.service(
                "job",
                mode=types.SERVICE_MODE_REPLICATED_JOB,
                restart={"condition": types.RESTART_CONDITION_NONE},
                **PINNED,
            ),
        )
        self.proposed = {}
        self.moves = {}
        self.interrupted = Counter()
        self.homes = {task.slot: task.node_id for task in self.world.tasks("sticky")}
        self.placed = {task.meta.id for task in self.world.tasks("sticky")}

    def turn(self):
        """Let one loop plan, or commit what it planned earlier."""
        world, plan = self.world, self.rng.choice(self.world.plans)
        if (command := self.proposed.pop(plan, None)) is not None:
            world.state.apply(world.state.index + 1, command.SerializeToString())
            for task in world.tasks("sticky"):
                if task.node_id and task.meta.id not in self.placed:
                    self.placed.add(task.meta.id)
                    self.moves[task.slot] = task.meta.id, self.homes[task.slot]
                    self.homes[task.slot] = task.node_id
                if task.host_fault and self.moves.get(task.slot, [""])[0] == task.meta.id:
                    self.homes[task.slot] = self.moves.pop(task.slot)[1]  # it wrote nothing on its node
            return
        if is_orchestrator := isinstance(plan.__self__, Orchestrator):
            world.now += 0.26  # an update polls for workers' first reports, which change no state
        plan(transaction := Transaction(world.state), world.now)
        if is_orchestrator:
            Orchestrator(world.statuses.unreported, world.roll_call).plan(
                full := Transaction(world.state), world.now
            )
            assert decisions(transaction) == decisions(full), "a full pass decides otherwise"
        self.proposed[plan] = transaction.command(stamp(world.now))
        for task in transaction.put_objects(types.Task):
            if task.spec.name == "sticky" and task.node_id and task.meta.id not in self.placed:
                self.check_placement(task)
            if task.spec.networks and not task.meta.version:
                self.check_restarts(task)

    def check_restarts(self, new):
        """Check that an update replaces no serving task while a worker on its network restarts."""
        world, service = self.world, self.world.state.get(types.Service, new.service_id)
        wanted = [each for each in world.tasks(new.spec.name) if each.slot == new.slot and is_wanted(each)]
        if len(wanted) != 1 or not is_running(old := wanted[0]) or old.eviction or old.unkillable:
            return
        nodes, started_at = Nodes(Transaction(world.state), is_held), service.update_status.started_at
        if nodes.is_untroubled(old.node_id) and world.now < seconds(started_at) + START_S:
            clients = filter(is_on_node, (*world.tasks("web"), *world.tasks("wide")))
            assert not any(is_restart_awaited(nodes.get(each.node_id)) for each in clients)

    def check_placement(self, task):
        home = self.world.state.get(types.Node, self.homes[task.slot])
        if task.node_id != home.meta.id:
            assert home.state == types.NODE_STATE_DOWN or home.availability == types.AVAILABILITY_DRAIN
            assert task.left_behind.node_id == home.meta.id

    def disturb_host(self):
        world, name = self.world, self.rng.choice(list(self.world.hosts))
        host = world.hosts[name]
        faults = "down", "excuse", "reboot", "drain", "exit", "depart", "sick", "hang", "registry"
        match self.rng.choice([*faults, "back", "back", "back", "activate"]):
            case "down":
                world.mark_down(name)
            case "excuse" if name != "w3" and host.is_connected:
                world.excuse(name, "w3")
            case "depart":
                world.announce(name, self.rng.choice([types.DEPARTURE_RESTART, types.DEPARTURE_SHUTDOWN]))
            case "sick":
                world.set_fault(name, "its disk is full")
            case "registry":
                host.prepares_to = self.rng.choice(types.PreparationState.values()[2:])
            case "hang" if ids := [id_ for id_, e in host.processes.items() if not e.spec.constraints]:
                host.unkillable.add(self.rng.choice(ids))
            case "back":
                world.reconnect(name)
                world.set_fault(name, "")
            case "reboot":
                self.interrupted.update(task.spec.name for task in host.processes.values())
                host.reboot()
            case "drain" if name != "w1":
                force = world.node(name).drained_by_force or self.rng.random() < 0.3
                world.set_node(name, availability=types.AVAILABILITY_DRAIN, drained_by_force=force)
            case "activate":
                world.set_node(name, availability=types.AVAILABILITY_ACTIVE, drained_by_force=False)
            case "exit" if tasks := [each for each in host.processes.values() if each.spec.name != "pinned"]:
                task = self.rng.choice(tasks)
                host.end(
                    task.meta.id,
                    types.TASK_STATE_COMPLETE if task.spec.name == "job" else types.TASK_STATE_FAILED,
                )

    def operate(self):
        match self.rng.choice(["update", "update", "scale", "scale", "elect"]):
            case "update":
                name = self.rng.choice([*CHANGING, "wide", "agent", "member"])
                image = {"image_digest": f"sha256:{self.rng.randrange(3)}"}
                self.world.update(name, **(image if "image" in CHANGING.get(name, ()) else {}))
            case "scale":
                self.world.set_spec(self.rng.choice(list(CHANGING)), replicas=self.rng.choice([0, 1, 2, 2]))
            case "elect":
                self.world.elect()

    def work(self):
        self.world.now += 0.5
        self.world.work(self.rng.choice(list(self.world.hosts)))
        for name in "db", "single", "pulled":
            slots = [task.slot for task in self.world.processes(name)]
            assert len(slots) == len(set(slots)), f"a slot of {name} runs twice"

    def recover(self):
        world = self.world
        for name in world.hosts:
            world.reconnect(name)
            world.hosts[name].prepares_to = types.PREPARATION_STATE_READY
            for id_ in sorted(world.hosts[name].unkillable):
                world.hosts[name].end(id_, types.TASK_STATE_FAILED)
            world.set_fault(name, "")
            world.set_node(name, availability=types.AVAILABILITY_ACTIVE, drained_by_force=False)
        for name in CHANGING:
            world.set_spec(name, replicas=2)
        world.settle()
        world.update("pausing")
        world.settle()


@pytest.mark.parametrize("seed", SEEDS)
def test_slots_keep_their_promises_and_converge(seed):
    run = Run(seed)
    calm = run.rng.choice([1, 3, 8])
    for action in run.rng.choices(
        [run.turn, run.work, run.disturb_host, run.operate], [15 * calm, 4 * calm, 3, 1], k=1500
    ):
        action()
    run.recover()
    world = run.world
    starts = Counter(task.spec.name for task in world.starts)
    assert (starts["pinned"], starts["job"]) == (1 + run.interrupted["pinned"], 1 + run.interrupted["job"])
    assert len({(task.slot, task.node_id) for task in world.starts if task.spec.name == "db"}) == 2
    others = {"agent": (0, 0, 0), "member": (0, 0, 0), "pinned": (1,), "wide": tuple(range(1, run.wide + 1))}
    for name, slots in (dict.fromkeys(CHANGING, (1, 2)) | others).items():
        service = world.state.get(types.Service, f"svc-{name}")
        live = [task for task in world.tasks(name) if task.state <= RUNNING]
        assert {task.meta.id for task in live} == {task.meta.id for task in world.processes(name)}, name
        assert tuple(sorted(task.slot for task in live)) == slots, name
        assert {(t.spec_version, t.unreachable, t.stand_in, t.eviction) for t in live} == {
            (service.spec_version, False, 0, 0)
        }, name
        assert service.update_status.state in (0, types.UPDATE_STATE_COMPLETED), name
