"""Tests that constraints, preferences and platforms select the nodes that they select in docker."""

from collections import Counter
from typing import Any

import pytest
from tests.unit import local_raft as local
from tests.unit.control_api import FakeManagers, create_service, make_api, make_swarm
from tests.unit.manager.orchestrator.test_scheduler import ALL, only_message, swarm

from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.errors import InvalidArgument
from swarmnet.core.store.state import Rejected, Transaction
from swarmnet.core.text.timestamps import stamp
from swarmnet.manager.cluster.node_names import claim_name

NODES = (
    local.node("w1", 1, labels={"disk": "SSD"}, capabilities={"architecture": "x86_64"}),
    local.node("W2", 2, labels={"Disk": "ssd"}, capabilities={"architecture": "aarch64"}),
)


@pytest.mark.parametrize(
    ("field", "value", "names"),
    [
        ("constraints", "node.hostname!=W1", "W2"),
        ("constraints", "Node.Hostname==w2", "W2"),
        ("constraints", "node.Labels.disk==ssd", "w1"),
        ("constraints", "node.role==Worker", "w1 W2"),
        ("constraints", "node.ip==192.0.2.2", "W2"),
        ("constraints", "node.ip!=192.0.2.2/31", "w1"),
        ("constraints", "node.ip!=fd00::/8", "w1 W2"),
        ("platforms", "linux/amd64", "w1"),
        ("platforms", "unknown/unknown /arm64", "W2"),
        ("platforms", "linux/", "w1 W2"),
        ("image_platforms", "linux/arm64", "W2"),
    ],
)
def test_tasks_go_to_the_matching_nodes(field: str, value: str, names: str) -> None:
    state = swarm(*NODES, local.service("web", 2, **{field: value.split()}))
    assert {each.node_id for each in local.tasks(state)} == {f"node-{each}" for each in names.split()}


def test_task_without_a_node_of_its_platform_says_so() -> None:
    state = swarm(*NODES, local.service("web", platforms=["windows/amd64"]))
    assert only_message(state) == "no suitable node (unsupported platform on 2 nodes: needs windows/amd64)"


def test_new_platforms_keep_only_the_tasks_on_matching_nodes() -> None:
    state = swarm(*NODES, local.service("web", 2))
    change = types.Service(spec=types.ServiceSpec(platforms=["linux/arm64"]), spec_version=2)
    local.edit(state, types.Service, "svc-web", lambda service: service.MergeFrom(change))
    local.settle(state, *ALL)
    assert [each.node_id for each in local.tasks(state) if each.kept] == ["node-W2"]


def test_tasks_are_spread_by_engine_labels() -> None:
    zones = enumerate("aab", 1)
    nodes = [local.node(f"w{n}", n, capabilities={"engine_labels": {"zone": zone}}) for n, zone in zones]
    state = swarm(*nodes, local.service("web", 8, placement_preferences=["spread=Engine.Labels.zone"]))
    assert Counter(each.node_id for each in local.tasks(state))["node-w3"] == 4


def test_hostname_cannot_be_taken_in_another_case() -> None:
    state, commands = swarm(), []
    first, second = local.node("Db", 1), local.node("DB", 2)
    for node in (first, second):  # they join concurrently
        transaction = Transaction(state)
        claim_name(transaction, node)
        transaction.put(node)
        command = transaction.command(stamp(local.NOW))
        assert command is not None
        commands.append(command.SerializeToString())
    local.apply(state, commands[0])
    assert isinstance(state.apply(state.index + 1, commands[1]), Rejected)
    claim_name(Transaction(state), second)
    assert second.name_taken


@pytest.mark.parametrize("fields", [{"constraints": ["node.ip==w1"]}, {"platforms": ["amd64"]}])
async def test_invalid_placement_is_refused(fields: dict[str, Any]) -> None:
    with pytest.raises(InvalidArgument):
        await create_service(**fields)(make_api(make_swarm(), FakeManagers()))
