"""The hops that TestService asks each node to test."""

from collections.abc import Collection

import pytest
from tests.unit.control_api import NO_CONTEXT, FakeManagers, make_api, make_swarm
from tests.unit.local_raft import network, node, put

from swarmnet.api.v1 import control_pb2 as control
from swarmnet.api.v1 import dispatcher_pb2 as dispatcher
from swarmnet.api.v1 import health_pb2 as health
from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.errors import FailedPrecondition, InvalidArgument
from swarmnet.manager.control.node_queries.service_path import MAX_TASKS
from swarmnet.manager.control.servicer import Control

Hop = tuple[int, str, str, int]


async def ask(node_ids: Collection[str], question: dispatcher.Question) -> dict[str, dispatcher.Answer]:
    """Report success for every hop."""
    (node_id,) = node_ids
    return {node_id: dispatcher.Answer(hops=health.NodeHops(hops=question.hops.hops))}


def make(*, tasks: int = 1, ports: Collection[int] = (80,)) -> Control:
    """Return an API with `web` tasks on w1, a client on the same network on w3, and nothing on w4."""
    swarm = make_swarm()
    for number, name in enumerate(("w3", "w4"), 20):
        put(swarm.state, node(name, number))
    web = types.Service()
    web.CopyFrom(next(iter(swarm.state.named(types.Service, "web"))))
    web.virtual_addresses.add(network_id="net-front", address="10.0.1.2/24")
    web.spec.endpoint.ports.extend(types.PublishedPort(published=8000 + each, target=each) for each in ports)
    mesh = network("mesh", "10.9.0.0/24", 9, encrypted=False)
    mesh.ingress = True
    web.spec.networks.append(mesh.meta.id)
    web.virtual_addresses.add(network_id=mesh.meta.id, address="10.9.0.2/24")
    put(swarm.state, mesh, web)
    for number in range(tasks):
        _run(swarm, f"{number}", "node-w1", web.meta.id, number + 1)
    _run(swarm, "client", "node-w3", "other", 200)
    _run(swarm, "mesh", "node-w1", "ingress", 201)
    return make_api(swarm, FakeManagers(), ask)


def _run(swarm: object, id_: str, node_id: str, service_id: str, number: int) -> None:
    task = types.Task(meta=types.Meta(id=id_), node_id=node_id, service_id=service_id, slot=number)
    task.state = task.desired_state = types.TASK_STATE_RUNNING
    task.spec.mesh = service_id == "ingress"
    if not task.spec.mesh:
        task.spec.networks.append("net-front")
        task.attachments.add(network_id="net-front", address=f"10.0.1.{number + 2}/24")
    if service_id != "other":
        task.attachments.add(network_id="net-mesh", address=f"10.9.0.{number + 2}/24")
    put(swarm.state, task)  # type: ignore[attr-defined]


async def test_each_node_tests_the_hops_of_its_clients() -> None:
    answer = await make().TestService(control.TestServiceRequest(ref="web"), NO_CONTEXT)
    hops = {
        report.hostname: [(hop.task_id, hop.to, *hop.addresses, hop.port) for hop in report.hops]
        for report in answer.nodes
    }
    host = ("", "web", "127.0.0.1", 8080)
    inside = [("web", "10.0.1.2", 0), ("web", "10.0.1.2", 80), ("web.1", "10.0.1.3", 80)]
    assert hops == {
        "w1": [*(("0", *each) for each in inside), ("mesh", "web.1", "10.9.0.3", 80), host],
        "w3": [*(("client", *each) for each in inside), host],
        "w4": [host],
    }
    assert (answer.tasks, answer.tried) == (1, 1)


async def test_service_without_any_path_is_an_error() -> None:
    swarm = make_swarm()
    alone = types.Task(meta=types.Meta(id="t"), node_id="node-w1", slot=1)
    alone.state = alone.desired_state = types.TASK_STATE_RUNNING
    alone.service_id = next(iter(swarm.state.named(types.Service, "web"))).meta.id
    put(swarm.state, alone)
    with pytest.raises(FailedPrecondition, match="no node has a path to service web"):
        await make_api(swarm, FakeManagers(), ask).TestService(
            control.TestServiceRequest(ref="web", ports=[55]), NO_CONTEXT
        )


async def test_limits_and_untestable_services() -> None:
    many = await make(tasks=30).TestService(control.TestServiceRequest(ref="web"), NO_CONTEXT)
    assert (many.tasks, many.tried) == (30, MAX_TASKS)
    with pytest.raises(FailedPrecondition, match="service web has no running task"):
        await make(tasks=0).TestService(control.TestServiceRequest(ref="web"), NO_CONTEXT)
    for ports, asked, why in (
        ((), (), "publishes no TCP port"),
        (range(1, 7), (), "6 ports"),
        ((), (0,), "port 0"),
    ):
        with pytest.raises(InvalidArgument, match=why):
            await make(ports=ports).TestService(
                control.TestServiceRequest(ref="web", ports=asked), NO_CONTEXT
            )
