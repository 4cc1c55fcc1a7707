"""A manager reports the worker on its host, which then counts as a manager in constraints."""

import asyncio
from collections.abc import Mapping

import pytest
from tests.support.timeouts import TIMEOUT_S
from tests.unit.control_api import HERE, NO_CONTEXT, FakeManagers, make_api, make_swarm, named
from tests.unit.local_raft import edit, put, remove
from tests.unit.local_raft import node as worker

from swarmnet.api.v1 import control_pb2 as control
from swarmnet.api.v1 import local_pb2 as local
from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.errors import NoLeader
from swarmnet.manager.cluster.host_worker import MAX_MISSED_POLLS, HostWorker
from swarmnet.manager.identity import Caller, CallerRole, set_caller
from swarmnet.manager.store import Store

CLUSTER = "cluster-a"
W1 = local.LocalInfo(role=types.ROLE_WORKER, state="active", node_id="node-w1", cluster_id=CLUSTER)
W2 = local.LocalInfo(role=types.ROLE_WORKER, state="pending", node_id="node-w2", cluster_id=CLUSTER)
NONE = local.LocalInfo(role=types.ROLE_WORKER, state="inactive")
ELSEWHERE = local.LocalInfo(role=types.ROLE_WORKER, state="active", node_id="node-w2", cluster_id="cluster-b")
NO_WORKER = local.LocalInfo(role=types.ROLE_MANAGER, state="active", node_id="node-w2", cluster_id=CLUSTER)


class Host:
    """A manager's host. `answer` is the local worker's response, and `reported` the ids sent
    to the leader."""

    def __init__(self, swarm: Store, manager_id: str = HERE) -> None:
        self.swarm, self.manager_id, self.reported = swarm, manager_id, list[str]()
        self.answer: local.LocalInfo | None = None
        self.has_leader = True
        self._worker = HostWorker(manager_id, CLUSTER, swarm, ask=self._ask, report=self.report)

    async def _ask(self) -> local.LocalInfo | None:
        return self.answer

    async def report(self, worker_id: str) -> None:
        if not self.has_leader:
            raise NoLeader
        self.reported.append(worker_id)
        set_caller(Caller(self.manager_id, CallerRole.MANAGER))
        request = control.ReportHostWorkerRequest(worker_id=worker_id)
        await make_api(self.swarm, FakeManagers()).ReportHostWorker(request, NO_CONTEXT)

    async def poll(self, answer: local.LocalInfo | None) -> Mapping[str, str]:
        """Poll once, and return each worker's recorded host manager."""
        self.answer = answer
        await self._worker.poll()
        return on_hosts(self.swarm)


def on_hosts(swarm: Store) -> dict[str, str]:
    return {
        each.meta.id: each.host_manager_id for each in swarm.state.all(types.Node) if each.host_manager_id
    }


async def test_manager_reports_the_worker_on_its_host_once() -> None:
    host = Host(make_swarm())
    assert await host.poll(W1) == {"node-w1": HERE}
    assert await host.poll(W1) == {"node-w1": HERE}
    assert host.reported == ["node-w1"]
    assert host.swarm.state.get(types.Node, "node-w1").has_one_role


@pytest.mark.parametrize("answer", [NONE, ELSEWHERE, NO_WORKER])
async def test_a_host_without_a_worker_of_this_swarm_has_none(answer: local.LocalInfo) -> None:
    host = Host(make_swarm())
    assert await host.poll(answer) == {}
    assert host.reported == []
    await host.poll(W1)
    assert await host.poll(answer) == {}


async def test_new_worker_replaces_the_previous_one() -> None:
    host = Host(make_swarm())
    await host.poll(W1)
    assert await host.poll(W2) == {"node-w2": HERE}


async def test_worker_is_reported_once_the_swarm_knows_it() -> None:
    swarm = make_swarm()
    host = Host(swarm)
    remove(swarm.state, types.Node, "node-w2")
    assert await host.poll(W2) == {}
    put(swarm.state, worker("w2", 2))
    assert await host.poll(W2) == {"node-w2": HERE}


async def test_worker_whose_daemon_is_down_keeps_its_host_manager() -> None:
    """Its tasks keep running without the daemon."""
    host = Host(make_swarm())
    await host.poll(W1)
    edit(host.swarm.state, types.Node, "node-w1", lambda each: setattr(each, "state", types.NODE_STATE_DOWN))
    for _ in range(2 * MAX_MISSED_POLLS):
        assert await host.poll(None) == {"node-w1": HERE}


async def test_ready_worker_that_never_answers_locally_is_unrecorded() -> None:
    host = Host(make_swarm())
    await host.poll(W1)
    for _ in range(MAX_MISSED_POLLS - 1):
        assert await host.poll(None) == {"node-w1": HERE}
    await host.poll(W1)
    for _ in range(MAX_MISSED_POLLS - 1):
        assert await host.poll(None) == {"node-w1": HERE}
    assert await host.poll(None) == {}


async def test_two_managers_on_a_host_do_not_take_its_worker_from_each_other() -> None:
    swarm = make_swarm()
    first, second = Host(swarm), Host(swarm, "node-m2")
    await first.poll(W1)
    assert await second.poll(W1) == {"node-w1": HERE}
    assert (first.reported, second.reported) == (["node-w1"], [])
    await second.report("node-w1")
    assert on_hosts(swarm) == {"node-w1": HERE}
    await first.poll(NONE)
    assert await second.poll(W1) == {"node-w1": "node-m2"}


async def test_node_that_is_not_a_manager_yet_reports_nothing() -> None:
    host = Host(make_swarm(), "node-w2")
    assert await host.poll(W1) == {}
    assert host.reported == []


async def test_report_is_retried_after_no_leader() -> None:
    host = Host(make_swarm())
    host.has_leader = False
    with pytest.raises(NoLeader):
        await host.poll(W1)
    host.has_leader = True
    assert await host.poll(W1) == {"node-w1": HERE}


async def test_report_of_a_manager_or_unknown_node_is_ignored() -> None:
    swarm = make_swarm()
    set_caller(Caller(HERE, CallerRole.MANAGER))
    api = make_api(swarm, FakeManagers())
    for worker_id in ("node-m2", "nobody", ""):
        await api.ReportHostWorker(control.ReportHostWorkerRequest(worker_id=worker_id), NO_CONTEXT)
        assert on_hosts(swarm) == {}


async def test_joining_worker_is_reported_before_the_next_poll(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("swarmnet.manager.cluster.host_worker._POLL_S", 3600)
    swarm, reported, answers = make_swarm(), asyncio.Queue[str](), [NONE, W1]

    async def ask() -> local.LocalInfo:
        if answers[0] is NONE:
            await named("UpdateNode", "node-w1", labels={"a": "b"})(make_api(swarm, FakeManagers()))
        return answers.pop(0)

    edit(swarm.state, types.Node, "node-w1", lambda node: setattr(node, "hostname", "m1"))
    polling = asyncio.create_task(HostWorker(HERE, CLUSTER, swarm, ask=ask, report=reported.put).run())
    try:
        assert await asyncio.wait_for(reported.get(), TIMEOUT_S) == "node-w1"
    finally:
        polling.cancel()
