"""A call about one service or network does not scan all tasks of the swarm."""

import pytest
from tests.unit import local_raft as local
from tests.unit.control_api import NO_CONTEXT, FakeManagers, make_api, make_swarm
from tests.unit.willing_workers import rest

from swarmnet.api.v1 import control_pb2 as control
from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.store.state import State
from swarmnet.manager.specs import lookup
from swarmnet.manager.store import Store


@pytest.fixture
def swarm(monkeypatch: pytest.MonkeyPatch) -> Store:
    """A converged swarm that fails the test if its tasks are scanned."""
    store = make_swarm()
    local.put(
        store.state, local.node("w9", 9), local.service("site", 2), local.network("spare", "10.9.0.0/24", 9)
    )
    rest(store.state, local.NOW)
    listed = State.all

    def all_but_tasks(state, kind):
        assert kind is not types.Task, "all tasks were scanned"
        return listed(state, kind)

    monkeypatch.setattr(State, "all", all_but_tasks)
    return store


async def test_a_service_is_inspected_and_scaled(swarm: Store) -> None:
    api = make_api(swarm, FakeManagers())
    await api.ScaleService(control.ScaleServiceRequest(ref="site", replicas=5), NO_CONTEXT)
    view = await api.GetService(control.GetRequest(ref="site"), NO_CONTEXT)
    assert (view.running, view.desired) == (2, 5)


def test_a_running_task_is_found_by_its_name(swarm: Store) -> None:
    (task,) = lookup.running_tasks(swarm.state, "site.2")
    assert (task.service_id, task.slot) == ("svc-site", 2)


async def test_a_network_is_removed(swarm: Store) -> None:
    api = make_api(swarm, FakeManagers())
    await api.RemoveNetwork(control.GetRequest(ref="spare"), NO_CONTEXT)
    assert not list(swarm.state.named(types.Network, "spare"))
