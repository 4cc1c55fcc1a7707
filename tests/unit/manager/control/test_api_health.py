"""Health and connectivity RPCs: which workers are queried, and what the leader adds."""

import time
from collections.abc import Collection

import pytest
from tests.unit.control_api import NO_CONTEXT, FakeManagers, make_api, make_swarm
from tests.unit.local_raft import edit, node, put

from swarmnet.api.v1 import control_pb2 as control
from swarmnet.api.v1 import dispatcher_pb2 as dispatcher
from swarmnet.api.v1 import health_pb2 as health
from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.errors import ResourceExhausted
from swarmnet.core.text.timestamps import seconds, stamp
from swarmnet.manager.control.node_queries.health import clock_ahead_s
from swarmnet.manager.control.servicer import Control


async def ask(node_ids: Collection[str], question: dispatcher.Question) -> dict[str, dispatcher.Answer]:
    """Answer a query: w1's clock is an hour ahead and it reaches w2; w2 does not respond."""
    if question.HasField("health"):
        answer = dispatcher.Answer(health=health.NodeHealth(clock=stamp(time.time() + 3600)))
    else:
        reach = health.Reach(network_id="net-front", peer_node_id="node-w2", answered=True)
        answer = dispatcher.Answer(reach=health.NodeReach(reaches=[reach]))
    silent = dispatcher.Answer(error="it has no session")
    return {each: answer if each == "node-w1" else silent for each in node_ids}


@pytest.fixture
def api() -> Control:
    """Tasks of the network on both workers."""
    swarm = make_swarm()
    edit(swarm.state, types.Node, "node-w2", lambda node: setattr(node, "state", types.NODE_STATE_READY))
    for name in ("w1", "w2"):
        task = types.Task(meta=types.Meta(id=f"task-{name}"), node_id=f"node-{name}")
        task.state = task.desired_state = types.TASK_STATE_RUNNING
        task.spec.networks.append("net-front")
        put(swarm.state, task)
    return make_api(swarm, FakeManagers(), ask)


async def test_health_reports_errors_and_clock_offsets(api: Control) -> None:
    nodes = {
        each.hostname: each for each in (await api.GetHealth(control.GetHealthRequest(), NO_CONTEXT)).nodes
    }
    assert nodes["w2"].error == "it has no session"
    assert 3599 < seconds(nodes["w1"].clock_ahead) <= 3600


@pytest.mark.parametrize("networks", [[], ["front"]])
async def test_connectivity_results_include_network_names_and_hostnames(
    api: Control, networks: list[str]
) -> None:
    request = control.TestConnectivityRequest(networks=networks)
    first, silent = (await api.TestConnectivity(request, NO_CONTEXT)).nodes
    (result,) = first.reaches
    assert (first.hostname, result.peer_hostname, result.network) == ("w1", "w2", "front")
    assert (silent.hostname, silent.error) == ("w2", "it has no session")


async def test_oversized_connectivity_test_is_rejected_before_any_query() -> None:
    queried = list[str]()

    async def ask(node_ids: Collection[str], _: dispatcher.Question) -> dict[str, dispatcher.Answer]:
        queried.extend(node_ids)
        return {}

    swarm = make_swarm()
    for number in range(600):
        task = types.Task(meta=types.Meta(id=f"t{number}"), node_id=f"node-x{number}")
        task.state = task.desired_state = types.TASK_STATE_RUNNING
        task.spec.networks.append("net-front")
        put(swarm.state, task, node(f"x{number}", 10 + number))
    with pytest.raises(ResourceExhausted, match="above the limit") as refused:
        await make_api(swarm, FakeManagers(), ask).TestConnectivity(
            control.TestConnectivityRequest(), NO_CONTEXT
        )
    assert (refused.value.hint, queried) == ("Specify a few networks at a time.", [])


def test_clock_offset_excludes_the_round_trip_time() -> None:
    assert clock_ahead_s(10.5, 10, 11) == 0
    assert clock_ahead_s(15, 10, 11) == 4
    assert clock_ahead_s(8, 10, 11) == -2
