"""A new manager asks the existing ones to add it to Raft."""

from __future__ import annotations

from typing import Any

import grpc.aio
import pytest
from tests.ports import silent_address
from tests.timeouts import TIMEOUT_S
from tests.unit.stand_in_manager import WORKER, StandIn

from swarmnet.api.v1 import raft_pb2, raft_pb2_grpc
from swarmnet.host.aio import reachability
from swarmnet.host.node.enrol import Enrolment
from swarmnet.manager.identity import CallerRole
from swarmnet.manager.raft.member import Member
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
