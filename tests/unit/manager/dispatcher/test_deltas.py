"""What a worker receives as services change: deltas, leaving services, and its tasks' current rules."""

import random
from typing import Any

import pytest
from tests.support.assignments import message_of
from tests.unit import local_raft as local

from swarmnet.api.v1 import dispatcher_pb2 as dispatcher
from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.ids import STACK_LABEL
from swarmnet.core.network.assignment_deltas import Merger, services_of
from swarmnet.core.orchestrator.last_rules import LastRules
from swarmnet.core.schema import new_state
from swarmnet.core.store.state import Event
from swarmnet.manager.dispatcher.assignment import Assignments, NodeAssignment

ON = ["net-a"]


def service_id(number: int) -> str:
    return f"s{number:09}"


def rules(*sources: str) -> list[types.AllowRule]:
    return [types.AllowRule(source=each) for each in sources]


def outside(cidr: str, port: int = 80) -> dict[str, Any]:
    """Return spec fields with an egress rule and a host port for this CIDR."""
    published = types.PublishedPort(published=port, mode=types.PUBLISH_MODE_HOST, allow_from=[cidr])
    return {"allow_to": [types.EgressRule(destination=cidr)], "endpoint": {"ports": [published]}}


class Swarm:
    """Three workers, two networks with a policy, and the session of the first worker."""

    def __init__(self) -> None:
        self.state = new_state()
        networks = local.network("a"), local.network("b", "10.0.2.0/24", 2)
        for each in networks:
            each.options["policy"] = "enforce"
        local.fill(self.state, *(local.node(f"w{n}", n) for n in (1, 2, 3)), *networks)
        self.assignments, self.merger = Assignments(self.state, ()), Merger()
        self.events: list[Event] = []
        self.sent: NodeAssignment | None = None
        self.size = 0

    def change(self, kind: Any, id_: str, **fields: Any) -> None:
        """Set an object's fields, or remove it if none are given."""
        old = self.state.get(kind, id_)
        if fields:
            kept = {f.name: value for f, value in old.ListFields()} if old else {"meta": {"id": id_}}
            local.put(self.state, kind(**kept | fields))
        else:
            local.remove(self.state, kind, id_)
        self.events.append(Event(kind, old, self.state.get(kind, id_)))

    def service(self, number: int, name: str = "db", **spec: Any) -> None:
        self.change(types.Service, service_id(number), spec=types.ServiceSpec(name=name, **spec))

    def start(self, number: int, node: int) -> str:
        owner = service_id(number)
        id_, spec = f"t{self.state.index:05}{owner}", self.state.get(types.Service, owner).spec
        running = types.TASK_STATE_RUNNING
        self.change(types.Task, id_, service_id=owner, node_id=f"node-w{node}", spec=spec, state=running)
        return id_

    def receive(self) -> dispatcher.Assignment:
        """Return the worker's merged assignment. Check that a new leader would send the same."""
        node = self.state.get(types.Node, "node-w1")
        concerned, self.events = self.assignments.note(self.events), []
        newest = self.assignments.of(node)
        assert self.sent in (None, newest) or "node-w1" in concerned
        merged = message_of(newest, self.sent).assignment
        self.sent, self.size = newest, merged.ByteSize()
        self.merger.complete(merged)
        restored = new_state()
        restored.restore(self.state.freeze()())
        whole = message_of(Assignments(restored, ()).of(node)).assignment
        assert normalized(merged) == normalized(whole)
        return merged


def normalized(assignment: dispatcher.Assignment) -> dispatcher.Assignment:
    assignment.ended_tasks.sort()
    assignment.networks.sort(key=lambda each: each.network.name)
    for network in assignment.networks:
        network.services.extend(services_of(network)[len(network.services) :])
        network.services.sort(key=lambda each: each.id)
        network.ClearField("encoded_services")
    return assignment


@pytest.mark.parametrize("is_removed", [True, False])
def test_service_keeps_its_last_rules_on_a_network_until_its_tasks_end(is_removed: bool) -> None:
    swarm, shop = Swarm(), {STACK_LABEL: "shop"}
    swarm.service(1, networks=ON, allow_from=rules("revoked"))
    swarm.service(2, "api", networks=ON)
    tasks = swarm.start(1, 2), swarm.start(1, 3)
    swarm.start(2, 1)
    swarm.receive()
    swarm.service(1, networks=ON if is_removed else [], allow_from=rules("api"), labels=shop)
    if is_removed:
        swarm.change(types.Service, service_id(1))
        swarm.service(3, networks=ON)  # the same name
    for task in tasks:
        assert swarm.receive().networks[0].services[0] == dispatcher.NetworkService(
            id=service_id(1), name="db", stack="shop", allow_from=rules("api"), leaving=True
        )
        swarm.change(types.Task, task, state=types.TASK_STATE_SHUTDOWN)
    assert service_id(1) not in [each.id for each in swarm.receive().networks[0].services]
    for task in tasks:
        swarm.change(types.Task, task)
    assert swarm.state.get_index(LastRules).get(service_id(1)) is None


def test_task_follows_the_last_egress_rules_and_port_sources() -> None:
    def received() -> tuple[str, ...]:
        spec = swarm.receive().tasks[0].task.spec
        return spec.egress_policy, *(e.destination for e in spec.allow_to), *spec.endpoint.ports[0].allow_from

    swarm = Swarm()
    swarm.service(1, **outside("10.0.0.0/8"))
    swarm.start(1, 1)
    assert received() == ("", "10.0.0.0/8", "10.0.0.0/8")
    swarm.service(1, egress_policy="learn", **outside("10.1.0.0/16"))
    assert received() == ("learn", "10.1.0.0/16", "10.1.0.0/16")
    swarm.service(1, **outside("10.2.0.0/16", port=81))
    assert received() == ("", "10.2.0.0/16", "10.1.0.0/16")
    swarm.change(types.Service, service_id(1))
    assert received() == ("", "10.2.0.0/16", "10.1.0.0/16")


def test_bytes_for_one_change_do_not_grow_with_the_services() -> None:
    def sizes(count: int) -> list[int]:
        swarm, found = Swarm(), []
        for number in range(1, count):
            swarm.service(number, f"s{number}", networks=ON, allow_from=rules(*"abcdefghij"))
            swarm.start(number, 1 + number % 2)
        swarm.receive()
        for change in (
            lambda: swarm.service(2, "s2", networks=ON, allow_from=rules("a")),
            lambda: swarm.start(2, 2),
            lambda: swarm.start(2, 3),
            lambda: swarm.start(1, 1),
        ):
            change()
            swarm.receive()
            found.append(swarm.size)
        return found

    assert sizes(100) == sizes(10)


@pytest.mark.parametrize("seed", range(8))
def test_merged_deltas_equal_the_whole_assignment(seed: int) -> None:
    swarm, rng, newest = Swarm(), random.Random(seed), 3
    for _ in range(300):
        number, tasks = newest - rng.randrange(3), swarm.state.ids(types.Task)
        exists = swarm.state.get(types.Service, service_id(number)) is not None
        match rng.randrange(10):
            case 0 | 1 | 2:
                networks = rng.sample(["net-a", "net-b"], rng.randrange(3))
                fields = outside(f"10.{rng.randrange(2)}.0.0/16", rng.choice([80, 81]))
                swarm.service(number, networks=networks, allow_from=rules(rng.choice("ab")), **fields)
            case 3 | 4 if exists:
                swarm.start(number, rng.randint(1, 3))
            case 5 if exists and number == newest - 2:
                swarm.change(types.Service, service_id(number))
                newest += 1
            case 6 if tasks:
                swarm.change(types.Task, rng.choice(tasks), state=types.TASK_STATE_FAILED)
            case 7 if tasks:
                swarm.change(types.Task, rng.choice(tasks))
            case 8:
                swarm.change(types.Network, "net-a", options={"policy": rng.choice(["off", "learn"])})
            case 9:
                swarm.change(types.Node, f"node-w{rng.randint(1, 3)}", unconfirmed=rng.random() < 0.3)
        if rng.random() < 0.5:
            swarm.receive()


def test_unconfirmed_node_is_listed_as_shut_out_while_it_has_an_endpoint() -> None:
    swarm = Swarm()
    swarm.service(1, networks=ON)
    _, task = swarm.start(1, 1), swarm.start(1, 2)
    for unconfirmed in False, True, False, True:
        swarm.change(types.Node, "node-w2", unconfirmed=unconfirmed)
        assert swarm.receive().networks[0].shut_out == ["node-w2"] * unconfirmed
    swarm.change(types.Task, task, state=types.TASK_STATE_ORPHANED)
    assert swarm.receive().networks[0].shut_out == []
