"""Real manager daemons record operators' actions and refused calls, on every path."""

import socket

import grpc.aio
import pytest
from tests.support.waiting import poll
from tests.unit.manager.server.test_access import ALLOWED, READS, STANDARD
from tests.unit.manager.wired_swarm import (
    METHODS,
    PIPELINED,
    call,
    manager_on,
    pipeline,
    request_for,
    responses,
    status_of,
    wired_swarm,
)

from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.errors import SwarmScoped
from swarmnet.host.node.channel import bootstrap_channel
from swarmnet.host.node.identity import make_request

pytestmark = pytest.mark.extended
SPEC = {"name": "web", "image": "host", "command": ["true"]}
WEB, LABELS = {"ref": "web"}, {"labels": {"a": "b"}}
ACTIONS = {
    "IssueClientCertificate": (
        "swarm credentials-create by",
        {"csr_pem": make_request().pem, "another": True, "name": "web"},
    ),
    "RemoveClient": ("swarm credentials-remove by", WEB),
    "GetJoinTokens": ("swarm join-token-show by", {}),
    "RotateJoinToken": ("swarm join-token-rotate", {"role": types.ROLE_WORKER}),
    "Backup": ("swarm backup by", {"key": bytes(32), "salt": bytes(32)}),
    "UpdateNode": ("node update", WEB | LABELS),
    "RemoveNode": ("node remove", WEB | {"force": True}),
    "CreateNetwork": ("network create", {"name": "web"}),
    "UpdateNetwork": ("network update", WEB | {"mtu": 1300}),
    "RotateKeys": ("key rotate", WEB),
    "RemoveNetwork": ("network remove", WEB),
    "CreateConfig": ("config create", {"name": "web", "data": b"x"}),
    "UpdateConfig": ("config update", WEB | LABELS),
    "RemoveConfig": ("config remove", WEB),
    "CreateSecret": ("secret create", {"name": "web", "data": b"x"}),
    "UpdateSecret": ("secret update", WEB | LABELS),
    "RemoveSecret": ("secret remove", WEB),
    "CreateService": ("service create", {"spec": SPEC}),
    "UpdateService": ("service update", WEB | {"spec": SPEC | LABELS}),
    "RollbackService": ("service update", WEB),
    "ScaleService": ("service update", WEB | {"replicas": 2}),
    "RemoveService": ("service remove", WEB),
    "UpdateCluster": ("swarm unlock-key-change by", {"autolock": True}),
    "GetUnlockKey": ("swarm unlock-key-show by", {}),
    "RotateRootCertificate": ("swarm root-replace by", {}),
}
"""The event and the request of each call, in order. An event that ends in "by" names the operator."""
NEED_A_WORKER = {"ExecTask", "ExecSession", "ChooseVolume", "UpdateServiceImage"}
"""The tests of these handlers check their events."""
CHANGE_NOTHING = {"CheckChanges", "AttachNetwork", "VerifyEncryption", "TestConnectivity", "TestService"}
NOT_RECORDED = {"RemoveVolume", "LoadImage", "RemoveImage", "PruneImages", "ClearFlows", "TransferLeadership"}
"""docs/events.md lists these exceptions."""
RPCS = {METHODS[rpc].name: rpc for rpc in ALLOWED["operator"] - READS - STANDARD}


def test_every_rpc_for_operators_is_audited_or_a_known_exception():
    assert RPCS.keys() == ACTIONS.keys() | NEED_A_WORKER | CHANGE_NOTHING | NOT_RECORDED


def summary(event, operator):
    kind = types.EventType.Name(event.type).removeprefix("EVENT_TYPE_").lower()
    return f"{kind} {event.action}" + " by" * (event.attributes.get("by") == operator)


@pytest.mark.parametrize(
    ("at", "way"), [("leader", "pipeline"), ("follower", "call"), ("follower", "socket")]
)
async def test_each_action_is_recorded_before_its_response(tmp_path, at, way):
    async with wired_swarm(tmp_path) as wired:
        worker, missing = await wired.node("worker"), {}
        if way == "socket":
            operator, channel = (
                f"root@{socket.gethostname()}",
                grpc.aio.insecure_channel(wired.follower.socket),
            )
        else:
            operator, channel = "alice", wired.connect(await wired.client(name="alice"), at)
        async with channel, pipeline(channel) as pipe:
            for name, (expected, fields) in ACTIONS.items():
                rpc, before = RPCS[name], len(await wired.events())
                request = request_for(rpc, **fields | ({"ref": worker.node_id} if "Node" in name else {}))
                is_pipelined = way == "pipeline" and rpc in PIPELINED
                await (pipe.call(name, request) if is_pipelined else responses(channel, rpc, request))
                if expected not in (
                    found := [summary(each, operator) for each in (await wired.events())[before:]]
                ):
                    missing[name] = found
        assert not missing


async def wait_for_refusal(wired, code, *nodes):
    async def is_recorded():
        return any(
            (each.action, each.attributes.get("code"), *each.nodes) == ("refuse", code, *nodes)
            for each in await wired.events()
        )

    await poll(is_recorded)


@pytest.mark.parametrize("at", ["leader", "follower"])
@pytest.mark.parametrize("way", ["call", "stream", "pipeline"])
@pytest.mark.parametrize(
    ("kind", "code"), [("reader", "PERMISSION_DENIED"), ("removed operator", "UNAUTHENTICATED")]
)
async def test_refused_call_is_recorded_with_its_caller(wired, kind, code, way, at):
    identity = await wired.caller(kind)
    async with wired.connect(identity, at) as channel:
        if way == "pipeline":
            async with pipeline(channel) as pipe:
                await status_of(pipe.call("GetJoinTokens", b""))
        else:
            await status_of(call(channel, "Control.Backup" if way == "stream" else "Control.GetJoinTokens"))
    await wait_for_refusal(wired, code, identity.node_id)


async def test_bad_token_is_recorded(wired):
    async with bootstrap_channel(
        manager_on(wired.leader).credentials.root_pem, wired.leader.bootstrap
    ) as channel:
        await status_of(call(channel, "Bootstrap.IssueCertificate", token=f"SWMTKN-1-{'0' * 50}-{'0' * 25}"))
    await wait_for_refusal(wired, "BAD_TOKEN")


@pytest.mark.parametrize(
    ("kind", "rpc", "field"),
    [("operator", "Control.AttachNetwork", "ref"), ("worker", "Dispatcher.Attach", "network")],
)
async def test_refused_attachment_is_recorded(wired, kind, rpc, field):
    identity, network = await wired.caller(kind), await wired.leader.create_network(kind)
    async with wired.connect(identity, "leader") as channel:
        with pytest.raises(SwarmScoped):
            await call(channel, rpc, image="host", command=["true"], **{field: network})
    await wait_for_refusal(wired, SwarmScoped.reason, identity.node_id)
