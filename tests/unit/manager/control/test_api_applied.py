"""ConfirmApplied against fake workers that answer from real DNS zones."""

import asyncio
from collections import Counter
from ipaddress import ip_address
from itertools import count
from types import SimpleNamespace

import pytest
from tests.support.timeouts import TIMEOUT_S
from tests.unit import local_raft as local
from tests.unit.control_api import FakeManagers, make_api, make_swarm

from swarmnet.api.v1 import control_pb2 as control
from swarmnet.api.v1 import dispatcher_pb2 as dispatcher
from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.errors import InvalidArgument, NotLeader
from swarmnet.core.network.dns.endpoint_digests import differences
from swarmnet.core.network.dns.names import Zone
from swarmnet.core.network.endpoints import Endpoint
from swarmnet.core.text.timestamps import duration
from swarmnet.manager.control.node_queries import confirmation

W1, W2, NET = "node-w1", "node-w2", "net-front"


class Swarm:
    """Two workers with a task each. `views` has each worker's endpoints: whether each serves, by id."""

    def __init__(self):
        self.store = make_swarm()
        self.state = self.store.state
        local.edit(self.state, types.Node, W2, lambda n: setattr(n, "state", types.NODE_STATE_READY))
        self.api = make_api(self.store, FakeManagers(), self._ask)
        self.views, self.owners, self.ended = {W1: {}, W2: {}}, {}, set()
        self.canned, self.asked, self.listed = {}, Counter(), 0
        self.before_answer = lambda node_id: None
        self.start("a", W1)
        self.start("b", W2)

    def start(self, id_, node_id, state=types.TASK_STATE_RUNNING, known_to=(W1, W2)):
        self.owners[id_] = node_id
        task = types.Task(meta={"id": id_}, service_id="svc-web", node_id=node_id, state=state)
        task.desired_state = types.TASK_STATE_RUNNING
        task.spec.networks.append(NET)
        task.attachments.add(network_id=NET, address=f"10.0.1.{len(self.owners) % 250 + 1}/24")
        local.put(self.state, task)
        for each in known_to:
            self.views[each][id_] = True

    async def confirm(self, timeout_s=0.0, context=None, **names):
        request = control.ConfirmAppliedRequest(timeout=duration(timeout_s), **names)
        async with asyncio.timeout(TIMEOUT_S):
            response = await self.api.ConfirmApplied(request, context)
        return {each.hostname: each.reason for each in response.unconfirmed}

    async def _ask(self, node_ids, question):
        (node_id,) = node_ids
        self.asked[node_id] += 1
        if (hang := self.before_answer(node_id)) is not None:
            await hang.wait()
        if node_id in self.canned:
            return {node_id: self.canned[node_id]}
        zone, view, address = Zone("front", ()), self.views[node_id], ip_address("10.0.1.2")
        known = (Endpoint(NET, id_, address, "", self.owners[id_], serving) for id_, serving in view.items())
        zone.update("", None, tuple(known), ())
        own = {id_ for id_, owner in self.owners.items() if owner == node_id}
        applied = dispatcher.AppliedAnswer(
            running_tasks=own & view.keys() - self.ended,
            ended_tasks=own & self.ended,
            differences=[differences(zone, each) for each in question.applied.endpoints],
        )
        self.listed += sum(len(each.endpoints) for each in applied.differences)
        return {node_id: dispatcher.Answer(applied=applied)}


@pytest.fixture
def swarm(monkeypatch):
    monkeypatch.setattr(confirmation, "_FIRST_PAUSE_S", 0.0)
    return Swarm()


async def test_cost_follows_the_differences(swarm):
    for number in range(200):
        swarm.start(f"t{number}", W2)
    assert await swarm.confirm(3600) == {}
    assert (swarm.asked, swarm.listed) == ({W1: 1, W2: 1}, 0)
    del swarm.views[W1]["t7"]
    assert await swarm.confirm() == {"w1": "it lacks 1 endpoint of network front from node w2"}
    assert swarm.listed < 20


@pytest.mark.parametrize("names", [{}, {"services": ["web"]}, {"networks": ["front"]}])
async def test_running_task_must_serve_everywhere(swarm, names):
    swarm.views[W1]["b"] = False
    assert await swarm.confirm(**names) == {"w1": "it lacks 1 endpoint of network front from node w2"}
    assert await swarm.confirm(networks=["plain"]) == {}


async def test_stopping_task_must_not_serve_and_ended_one_must_be_gone(swarm):
    outdated = {"w1": "it still has 1 outdated endpoint of network front from node w2"}
    local.edit(swarm.state, types.Task, "b", lambda t: setattr(t, "desired_state", types.TASK_STATE_SHUTDOWN))
    swarm.views[W2]["b"] = False
    assert await swarm.confirm() == outdated
    swarm.views[W1]["b"] = False
    assert await swarm.confirm() == {}
    local.remove(swarm.state, types.Task, "b")
    assert await swarm.confirm() == outdated
    del swarm.views[W1]["b"]
    assert await swarm.confirm() == {}


async def test_starting_task_is_not_awaited(swarm):
    swarm.start("c", W2, types.TASK_STATE_PREPARING, known_to=())
    assert await swarm.confirm() == {}


async def test_crash_of_a_task_must_be_stored_and_then_reach_the_others(swarm):
    swarm.ended.add("b")
    del swarm.views[W2]["b"]
    assert await swarm.confirm() == {"w2": "it has not reported the state of task b"}

    def store_and_spread_late(node_id):
        if node_id == W2 and swarm.asked[W2] == 4:
            local.report(swarm.state, "b", types.TASK_STATE_FAILED)
        if node_id == W1 and swarm.asked[W1] == 5:
            del swarm.views[W1]["b"]

    swarm.before_answer = store_and_spread_late
    assert await swarm.confirm(3600) == {}
    assert "b" not in swarm.views[W1]


async def test_wait_ends_although_no_answer_ever_matches_the_store(swarm):
    numbers = count()

    def churn():
        """Replace w2's newest task. w1 is always one task behind, and the store lacks w2's last report."""
        number = next(numbers)
        swarm.start(f"t{number}", W2, types.TASK_STATE_PREPARING, known_to=(W2,))
        if number:
            local.report(swarm.state, f"t{number - 1}", types.TASK_STATE_FAILED)
            del swarm.views[W2][f"t{number - 1}"]
            swarm.views[W1] = {"a": True, "b": True, f"t{number - 1}": True}

    swarm.before_answer = lambda _: churn() or churn()
    assert await swarm.confirm(3600) == {}


async def test_down_worker_is_named_or_confirms_when_it_returns(swarm):
    local.edit(swarm.state, types.Node, W2, lambda n: setattr(n, "state", types.NODE_STATE_DOWN))
    swarm.canned[W2] = dispatcher.Answer(error="it has no session with the managers")
    assert await swarm.confirm() == {"w2": "it is down"}
    swarm.before_answer = lambda _: swarm.canned.clear() if swarm.asked[W2] == 5 else None
    assert await swarm.confirm(3600) == {}


async def test_silent_worker_is_named_before_the_calls_deadline(swarm):
    swarm.before_answer = lambda node_id: asyncio.Event() if node_id == W2 else None
    context = SimpleNamespace(time_remaining=lambda: 0.1)
    assert (await swarm.confirm(3600, context))["w2"] == "it has not answered in time"


async def test_former_leader_blames_no_node(swarm, monkeypatch):
    async def deposed(*_):
        raise NotLeader("this manager is not the leader")

    monkeypatch.setattr(local.LocalRaft, "read_barrier", deposed)
    swarm.store.attach(local.LocalRaft(swarm.store))
    swarm.canned[W2] = dispatcher.Answer(error="it has no session with the managers")
    with pytest.raises(NotLeader):
        await swarm.confirm(3600)


@pytest.mark.parametrize("timeout_s", [-1, 3601])
async def test_invalid_timeout_is_refused(swarm, timeout_s):
    with pytest.raises(InvalidArgument, match="invalid timeout"):
        await swarm.confirm(timeout_s)
