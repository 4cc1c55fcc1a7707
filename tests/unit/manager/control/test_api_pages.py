"""Paging and size limits of responses that grow with the swarm."""

from collections.abc import Collection
from typing import Any

import pytest
from tests.unit.control_api import HERE, NO_CONTEXT, FakeManagers, make_api, make_swarm
from tests.unit.local_raft import network, node, put, remove

from swarmnet.api.v1 import control_pb2 as control
from swarmnet.api.v1 import dispatcher_pb2 as dispatcher
from swarmnet.api.v1 import encryption_pb2 as encryption
from swarmnet.api.v1 import types_pb2 as types
from swarmnet.api.v1.volumes_pb2 import NodeVolumes, Volume
from swarmnet.client.control import Control as Calls
from swarmnet.client.tries import Pages
from swarmnet.core.errors import Conflict, InvalidArgument, ResourceExhausted
from swarmnet.manager.control import paging
from swarmnet.manager.control.servicer import Control
from swarmnet.manager.store import Store

NETWORKS = [f"n{number}" for number in range(1, 8)]


class Nodes:
    """Fake nodes that report one tunnel on each queried network."""

    def __init__(self) -> None:
        self.asked: list[tuple[list[str], list[str]]] = []

    async def ask(
        self, node_ids: Collection[str], question: dispatcher.Question
    ) -> dict[str, dispatcher.Answer]:
        ids = list(question.encryption.network_ids)
        self.asked.append((ids, list(node_ids)))
        tunnels = [encryption.Tunnel(peer_node_id="node-w2")]
        networks = [encryption.NetworkEncryption(network_id=each, tunnels=tunnels) for each in ids]
        report = encryption.NodeEncryption(networks=networks)
        kept = NodeVolumes(volumes=[Volume(name="data")])
        return {each: dispatcher.Answer(encryption=report, volumes=kept) for each in node_ids}


@pytest.fixture
def swarm() -> Store:
    """Seven encrypted networks, each with a task on all of four workers."""
    made = make_swarm()
    for number, name in enumerate(NETWORKS, 3):
        put(made.state, network(name, f"10.0.{number}.0/24", number))
    for number in range(3, 7):
        task = types.Task(
            meta=types.Meta(id=f"task-{number}"),
            node_id=f"node-w{number}",
            state=types.TASK_STATE_RUNNING,
            spec=types.ServiceSpec(networks=[f"net-{name}" for name in NETWORKS]),
        )
        put(made.state, node(f"w{number}", number), task)
    return made


@pytest.fixture
def nodes() -> Nodes:
    return Nodes()


@pytest.fixture
def api(swarm: Store, nodes: Nodes) -> Control:
    return make_api(swarm, FakeManagers({HERE: True, "node-m2": False}), nodes.ask)


LISTS = [
    ("ListNetworks", control.ListRequest, "networks"),
    ("ListNodes", control.ListNodesRequest, "nodes"),
    ("ListTasks", control.ListTasksRequest, "tasks"),
    ("GetEncryption", control.GetEncryptionRequest, "nodes"),
    ("GetHealth", control.GetHealthRequest, "nodes"),
]


@pytest.mark.parametrize(("name", "request_", "field"), LISTS)
async def test_pages_together_are_the_whole_answer(
    name: str, request_: Any, field: str, api: Control
) -> None:
    ask = getattr(api, name)
    whole = await ask(request_(), NO_CONTEXT)
    pages = Pages(Calls.__dict__[name], request_())
    pages.request.page_size = 2
    count, joined = 0, None
    while joined is None:
        page = await ask(pages.request, NO_CONTEXT)
        assert len(getattr(page, field)) <= 2
        joined, count = pages.take(page.SerializeToString()), count + 1
    assert count == -(-len(getattr(whole, field)) // 2) > 1
    for answer in (joined, whole):
        for report in answer.nodes if name == "GetHealth" else ():
            report.ClearField("clock_ahead")
    assert joined == whole


async def test_removals_between_pages_skip_no_remaining_object(swarm: Store, api: Control) -> None:
    first = await api.ListNetworks(control.ListRequest(page_size=4), NO_CONTEXT)
    remove(swarm.state, types.Network, first.networks[3].meta.id)
    remove(swarm.state, types.Network, first.networks[0].meta.id)
    rest = control.ListRequest(page_size=100, page_token=first.next_page_token)
    second = await api.ListNetworks(rest, NO_CONTEXT)
    assert [each.name for each in (*first.networks, *second.networks)] == ["front", "plain", *NETWORKS]
    for remaining in first.networks:
        if swarm.state.get(types.Network, remaining.meta.id) is not None:
            remove(swarm.state, types.Network, remaining.meta.id)
    assert await api.ListNetworks(rest, NO_CONTEXT) == second
    remove(swarm.state, types.Network, second.networks[0].meta.id)
    assert (await api.ListNetworks(rest, NO_CONTEXT)).networks == second.networks[1:]


async def test_page_continues_by_age_when_all_objects_around_its_start_are_gone(
    swarm: Store, api: Control
) -> None:
    for number in range(20):
        await api.CreateConfig(control.CreateConfigRequest(name=f"c{number}", data=b"x"), NO_CONTEXT)
    first = await api.ListConfigs(control.ListRequest(page_size=12), NO_CONTEXT)
    for number in range(2, 15):
        await api.RemoveConfig(control.GetRequest(ref=f"c{number}"), NO_CONTEXT)
    rest = await api.ListConfigs(control.ListRequest(page_token=first.next_page_token), NO_CONTEXT)
    assert [each.name for each in rest.configs] == [f"c{number}" for number in range(15, 20)]


@pytest.mark.parametrize("token", ["not a token", "~1~x~y", ","])
async def test_malformed_page_token_is_invalid(api: Control, token: str) -> None:
    with pytest.raises(InvalidArgument, match="malformed"):
        await api.ListNetworks(control.ListRequest(page_token=token), NO_CONTEXT)


@pytest.mark.parametrize(("name", "request_", "field"), LISTS)
async def test_oversized_response_is_rejected_with_a_hint_to_page(
    name: str, request_: Any, field: str, api: Control, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(paging, "PIPELINE_ANSWER_BYTES", 400 if name == "ListNodes" else 100)
    with pytest.raises(ResourceExhausted, match="above the limit") as refused:
        await getattr(api, name)(request_(), NO_CONTEXT)
    assert "page_size" in refused.value.hint
    page = await getattr(api, name)(request_(page_size=1), NO_CONTEXT)
    assert len(getattr(page, field)) == 1


@pytest.mark.parametrize(
    ("name", "request_"),
    [
        ("GetTaskUsage", control.GetTaskUsageRequest()),
        ("ListVolumes", control.ListVolumesRequest()),
        ("TestConnectivity", control.TestConnectivityRequest()),
        ("VerifyEncryption", control.VerifyEncryptionRequest(network="n1")),
    ],
)
async def test_an_answer_without_pages_is_refused_above_the_limit(
    name: str, request_: Any, api: Control, monkeypatch: pytest.MonkeyPatch
) -> None:
    assert (await getattr(api, name)(request_, NO_CONTEXT)).ByteSize()
    monkeypatch.setattr(paging, "PIPELINE_ANSWER_BYTES", 10)
    with pytest.raises(ResourceExhausted, match="above the limit of 10") as refused:
        await getattr(api, name)(request_, NO_CONTEXT)
    assert refused.value.hint


async def test_large_node_query_is_split(api: Control, nodes: Nodes, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("swarmnet.manager.control.node_queries.encryption._ANSWER_BYTES", 3 * 4 * 120)
    answer = await api.GetEncryption(control.GetEncryptionRequest(), NO_CONTEXT)
    assert [len(ids) for ids, _ in nodes.asked] == [4, 3, 1]  # no node is on the first network
    assert [len(each.networks) for each in answer.nodes] == [8] * 4


def test_client_accepts_an_unpaged_response_from_an_older_manager() -> None:
    pages = Pages(Calls.__dict__["ListNetworks"], control.ListRequest())
    answer = control.ListNetworksResponse(networks=[types.Network(name="a")])
    assert pages.take(answer.SerializeToString()) == answer


def test_client_restarts_a_listing_after_a_conflict() -> None:
    pages = Pages(Calls.__dict__["ListNetworks"], control.ListRequest())
    one = control.ListNetworksResponse(networks=[types.Network(name="a")], next_page_token="x")
    assert pages.take(one.SerializeToString()) is None
    pages.begin_again(Conflict("changed"))
    assert not pages.request.page_token
    two = control.ListNetworksResponse(networks=[types.Network(name="b")])
    assert pages.take(two.SerializeToString()) == two
    with pytest.raises(Conflict):
        pages.begin_again(Conflict("of something else"))
