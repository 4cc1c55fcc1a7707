"""A new manager asks the existing ones to add it to Raft, and real daemons refuse those that may not."""

from typing import Any

import grpc.aio
import pytest
from tests.support.ports import silent_address
from tests.support.timeouts import TIMEOUT_S
from tests.support.waiting import until
from tests.unit.manager.daemons import hosts
from tests.unit.manager.server.test_access import claim_of, metadata_of
from tests.unit.manager.wired_swarm import call, manager_on, request_for, responses, status_of
from tests.unit.raft_peer import Peer
from tests.unit.stand_in_manager import WORKER, StandIn

from swarmnet.api.v1 import raft_pb2, raft_pb2_grpc
from swarmnet.core.compat.version import CURRENT, UPGRADE_STEP, V0_7, check_swarm_supported
from swarmnet.core.errors import FailedPrecondition, ResourceExhausted
from swarmnet.host.aio import reachability
from swarmnet.host.node.enrol import Enrolment
from swarmnet.manager.identity import CallerRole
from swarmnet.manager.raft.member import Member, message_of
from swarmnet.manager.raft.node import RaftNode
from swarmnet.manager.raft.transport import wire
from swarmnet.manager.server.tls import nodes_server
from swarmnet.manager.transitions import init_and_join


class Leader(raft_pb2_grpc.RaftServicer):
    async def Join(self, request: raft_pb2.RaftJoinRequest, context: Any) -> raft_pb2.RaftJoinResponse:
        return raft_pb2.RaftJoinResponse(members=[request.member])


async def test_join_skips_a_manager_whose_host_is_silent(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(reachability, "PROBE_TIMEOUT_S", 10 * TIMEOUT_S)
    asked, connect = [], init_and_join.node_channel

    def noted(mine: Any, address: str) -> grpc.aio.Channel:
        asked.append(address)
        return connect(mine, address)

    monkeypatch.setattr(init_and_join, "node_channel", noted)
    swarm, server = StandIn(), grpc.aio.server()
    raft_pb2_grpc.add_RaftServicer_to_server(Leader(), server)
    leader = f"127.0.0.1:{server.add_secure_port('127.0.0.1:0', nodes_server(lambda: swarm.mine))}"
    await server.start()
    me = Member(WORKER, "127.0.0.1:1", "127.0.0.1:2")
    with silent_address() as silent:
        enrolment = Enrolment(swarm.node(CallerRole.MANAGER), (me.address, silent, leader))
        joined = await init_and_join.join_raft(enrolment, me)
    await server.stop(None)
    assert (joined.members, asked) == ((me,), [leader])


@pytest.mark.slow
@pytest.mark.parametrize(
    ("kind", "version", "status"),
    [
        ("new manager", CURRENT, "RESOURCE_EXHAUSTED"),
        ("new manager", V0_7, "FAILED_PRECONDITION"),
        ("removed manager", CURRENT, "PERMISSION_DENIED"),
        ("demoted manager", CURRENT, "PERMISSION_DENIED"),
        ("unlisted manager", CURRENT, "UNAUTHENTICATED"),
        ("worker", CURRENT, "PERMISSION_DENIED"),
    ],
)
async def test_daemon_checks_role_key_and_release_before_it_adds_a_member(
    wired, monkeypatch, kind, version, status
):
    async def admit(self, member):
        raise ResourceExhausted("the join passed all checks")

    monkeypatch.setattr(RaftNode, "admit", admit)
    identity = await (wired.node("manager") if kind == "new manager" else wired.caller(kind))
    member = message_of(member_at(wired.follower, identity))
    async with wired.connect(identity, "leader") as channel:
        assert await status_of(call(channel, "Raft.Join", member=member, cluster_version=version)) == status


def member_at(host, identity):
    return Member(identity.node_id, host.address, f"127.0.0.1:{host.raft_port}")


@pytest.mark.slow
@pytest.mark.parametrize(
    "kind",
    ["unlisted manager", "foreign manager", "worker", "operator", "removed manager", "demoted manager"],
)
async def test_daemons_raft_port_refuses_all_but_members_with_listed_keys(wired, kind):
    identity = await wired.caller(kind)
    peer = await Peer.connect(identity, member_at(wired.leader, manager_on(wired.leader).credentials))
    peer.send(
        raft_pb2.RaftHello(member=message_of(member_at(wired.follower, identity)), cluster_version=CURRENT)
    )
    welcome = await peer.welcome()
    peer.close()
    is_told = kind in ("removed manager", "demoted manager")
    assert welcome == (raft_pb2.RaftWelcome(refused=True) if is_told else None)


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["removed manager", "demoted manager"])
async def test_former_manager_cannot_act_for_a_member_by_forwarding(wired, kind):
    member = await wired.caller("manager")
    requests = {
        "Raft.Locate": {},
        "Raft.Join": {"member": message_of(member_at(wired.follower, member)), "cluster_version": CURRENT},
        "Raft.Leave": {"node_id": member.node_id},
    }
    async with wired.connect(await wired.caller(kind), "leader") as channel:
        found = {
            rpc: await status_of(
                responses(channel, rpc, request_for(rpc, **fields), metadata=metadata_of(claim_of(member)))
            )
            for rpc, fields in requests.items()
        }
    assert found == dict.fromkeys(requests, "PERMISSION_DENIED")
    assert manager_on(wired.leader).peers.is_member(member.node_id)


@pytest.mark.slow
async def test_manager_does_not_become_a_member_of_a_swarm_that_is_too_old(tmp_path, monkeypatch):
    monkeypatch.setattr(init_and_join, "check_swarm_supported", lambda v: check_swarm_supported(v - 2))
    async with hosts(tmp_path) as (leader, joiner):
        await leader.init()
        with pytest.raises(FailedPrecondition, match=r"the swarm is too old .* 0\.8\.0 first"):
            await joiner.join((await leader.tokens()).manager, leader.bootstrap)
        assert joiner.state == "inactive"
        await leader.tokens()  # it still has its quorum


@pytest.mark.slow
async def test_manager_beside_managers_that_are_too_old_says_what_to_do(tmp_path, monkeypatch):
    async with hosts(tmp_path) as (upgraded, older):
        await upgraded.init()
        await older.join((await upgraded.tokens()).manager, upgraded.bootstrap)
        await upgraded.stop()
        monkeypatch.setattr(wire, "CURRENT", V0_7)  # what the managers report from now on
        await upgraded.start()
        await until(lambda: "too old" in upgraded.daemon.info().error)
        assert upgraded.daemon.info().error == (
            f"the managers at {older.address} are too old for this release: {UPGRADE_STEP}"
        )
