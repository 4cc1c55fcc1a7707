"""Raft over real mutual TLS: authorization, errors returned to clients, and membership changes."""

import asyncio
from collections import Counter
from pathlib import Path

import grpc.aio
import pytest
from tests.support.permissive import admit_all, ignore, trust_all
from tests.support.ports import free_port
from tests.support.timeouts import TIMEOUT_S
from tests.support.waiting import retry, until
from tests.unit.raft_cluster import Lines, Manager, certificate, cluster, name_of
from tests.unit.raft_peer import Peer

from swarmnet.api.v1 import raft_pb2, raft_pb2_grpc
from swarmnet.core.errors import (
    FailedPrecondition,
    Internal,
    NoLeader,
    NotFound,
    NotLeader,
    OutcomeUnknown,
    ResourceExhausted,
    SwarmnetError,
    Unavailable,
)
from swarmnet.core.secret import SecretBytes
from swarmnet.host.node.channel import node_channel
from swarmnet.manager.identity import CallerRole
from swarmnet.manager.raft.member import Member, message_of
from swarmnet.manager.raft.node import RaftNode, RaftService, Tuning, Wire
from swarmnet.manager.server.peer_tls import PeerSecurity


async def last_welcome(
    client: Manager, server: Manager, *messages: raft_pb2.RaftMessage
) -> raft_pb2.RaftWelcome | None:
    """Connect from `client` to the Raft port of `server`, and send `messages` if it is accepted.

    Return the last RaftWelcome received before the connection closes, or None if there was none.
    """
    peer = await Peer.connect(client.credentials, server.member)
    peer.greet(client.member)
    last = None
    while (welcome_message := await peer.welcome()) is not None:
        last = welcome_message
        if welcome_message == raft_pb2.RaftWelcome():
            peer.send(raft_pb2.RaftBatch(messages=messages))
    return last


async def test_single_manager_leads_immediately(tmp_path: Path) -> None:
    async with cluster(tmp_path) as group:
        only = group.new()
        await only.start(bootstrap=True)
        await until(lambda: only.node.is_leader)
        assert await only.node.propose(b"word") == 3
        await only.node.read_barrier()
        assert only.node.leader == only.member
        with pytest.raises(FailedPrecondition, match="only manager"):
            await only.node.remove_member(only.node_id)


async def test_followers_apply_same_entries_and_redirect_to_leader(tmp_path: Path) -> None:
    async with cluster(tmp_path, 3) as group:
        leader = await group.leader()
        await asyncio.gather(*(leader.node.propose(b"%d" % number) for number in range(50)))
        await until(lambda: all(each.machine.lines == leader.machine.lines for each in group.managers))
        assert len(leader.machine.lines) == 50
        follower = next(each for each in group.managers if each is not leader)
        assert follower.node.leader == leader.member
        assert leader.node.reachable(follower.node_id)
        for call in (follower.node.propose(b"word"), follower.node.read_barrier()):
            with pytest.raises(NotLeader) as refused:
                await call
            assert leader.member.address in refused.value.hint


async def test_failed_entry_returns_error_and_does_not_block_log(tmp_path: Path) -> None:
    async with cluster(tmp_path, 1) as group:
        with pytest.raises(Internal, match="could not be applied"):
            await group.put(b"poison")
        with pytest.raises(ResourceExhausted, match="above the limit"):
            await group.put(bytes(600 * 1024))
        await group.put(b"after")
        assert group.managers[0].machine.lines == [b"after"]


async def test_leader_without_quorum_commits_nothing_and_steps_down(tmp_path: Path) -> None:
    async with cluster(tmp_path, 3) as group:
        leader = await group.leader()
        others = [each for each in group.managers if each is not leader]
        await asyncio.gather(*(each.stop() for each in others))
        with pytest.raises(OutcomeUnknown, match="may still be made"):
            await leader.node.propose(b"word", timeout_s=0.2)
        await until(lambda: not leader.node.is_leader)
        with pytest.raises(NoLeader, match="does not have a leader"):
            await leader.node.propose(b"word")
        for process in others:
            await process.start()
        await group.put(b"again")


async def test_follower_without_quorum_reports_no_leader(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(RaftNode, "hand_over", lambda _node: asyncio.sleep(0))  # as if it were killed
    async with cluster(tmp_path, 3) as group:
        leader = await group.leader()
        follower, left = (each for each in group.managers if each is not leader)
        await until(lambda: left.node.leader == leader.member)
        await asyncio.gather(leader.stop(), follower.stop())
        await until(lambda: left.node.leader is None)
        with pytest.raises(NoLeader):
            await left.node.propose(b"word")
        assert (await left.node.status()).leader_id is None


async def test_stopped_leader_transfers_leadership(tmp_path: Path) -> None:
    async with cluster(tmp_path, 3, Tuning(election_min_s=60, election_max_s=120, fallback_s=60)) as group:
        leader = await group.leader()
        stopped = leader.node
        await leader.stop()
        assert stopped.leader in [each.member for each in group.managers if each is not leader]
        await group.put(b"after")


async def test_a_manager_comes_back_at_another_address(tmp_path: Path) -> None:
    async with cluster(tmp_path, 3) as group:
        mover = next(each for each in group.managers if each is not group.leaders()[0])
        await mover.stop()
        await group.put(b"while away")
        mover.port, mover.raft_port = free_port(), free_port()
        await mover.start()
        leader = await group.leader()
        await until(lambda: mover.machine.lines == leader.machine.lines)
        await until(lambda: all(each.node.members[mover.node_id] == mover.member for each in group.managers))


async def test_a_manager_far_behind_gets_a_snapshot(tmp_path: Path) -> None:
    async with cluster(tmp_path, 3, Tuning(log_entries=20)) as group:
        leader = await group.leader()
        late = next(each for each in group.managers if each is not leader)
        await late.stop()
        for number in range(100):
            await group.put(b"%d" % number)
        await late.start()
        await until(lambda: late.machine.lines == leader.machine.lines)
        assert late.machine.restored > 0
        joiner = group.new()
        await joiner.join(leader)
        await until(lambda: joiner.machine.lines == leader.machine.lines)
        assert set(joiner.node.members) == {each.node_id for each in group.managers}


async def test_removed_manager_is_refused(tmp_path: Path) -> None:
    async with cluster(tmp_path, 3) as group:
        leader = await group.leader()
        gone = next(each for each in group.managers if each is not leader)
        async with gone.channel(leader.member) as channel:
            await raft_pb2_grpc.RaftStub(channel).Leave(raft_pb2.RaftLeaveRequest(node_id=gone.node_id))
        assert set(leader.node.members) == {each.node_id for each in group.managers if each is not gone}
        await gone.stop()  # its own next connection would replace the one below, which has its identity
        assert await last_welcome(gone, leader) == raft_pb2.RaftWelcome(refused=True)
        with pytest.raises(NotFound):
            await leader.node.remove_member(gone.node_id)
        with pytest.raises(NotLeader):
            await leader.node.remove_member(leader.node_id)
        await group.put(b"after")


async def test_removed_manager_does_not_disrupt_leader_with_election(tmp_path: Path) -> None:
    async with cluster(tmp_path, 3) as group:
        leader = await group.leader()
        gone = next(each for each in group.managers if each is not leader)
        await until(lambda: gone.node.reachable(leader.node_id))
        await leader.node.remove_member(gone.node_id)
        await until(lambda: not gone.node.reachable(leader.node_id))
        term, engine = leader.node._engine._raft.term, gone.node._engine
        await until(lambda: engine._election._pre_vote_term is not None)
        await group.put(b"after")
        assert (leader.node._engine._raft.term, engine._raft.term) == (term, term)


async def test_non_members_and_workers_are_refused(tmp_path: Path) -> None:
    async with cluster(tmp_path, 1) as group:
        leader = await group.leader()
        non_member = Manager(name_of(8), certificate(group.root, name_of(8)), tmp_path)
        worker = Manager(name_of(9), certificate(group.root, name_of(9), CallerRole.WORKER), tmp_path)
        assert await last_welcome(non_member, leader) == raft_pb2.RaftWelcome(refused=True)
        assert await last_welcome(worker, leader) is None
        assert leader.refused["PERMISSION_DENIED"] == 2
        async with non_member.channel(leader.member) as channel:
            for_another = raft_pb2.RaftJoinRequest(
                member=message_of(Member(name_of(7), "127.0.0.1:1", "127.0.0.1:2"))
            )
            with pytest.raises(grpc.aio.AioRpcError, match="can only add or remove itself"):
                await raft_pb2_grpc.RaftStub(channel).Join(for_another)


async def test_member_that_sends_invalid_message_is_disconnected(tmp_path: Path) -> None:
    async with cluster(tmp_path, 2) as group:
        leader = await group.leader()
        other = next(each for each in group.managers if each is not leader)

        async def send_invalid() -> None:
            """Send an invalid message. Retry if the member's real connection replaced this one first."""
            assert await last_welcome(other, leader, raft_pb2.RaftMessage(term=9)) == raft_pb2.RaftWelcome()
            if not leader.refused["INVALID_ARGUMENT"]:
                raise TimeoutError

        await retry(send_invalid, TimeoutError)
        assert leader.refused["INVALID_ARGUMENT"] == 1
        await group.put(b"after")


async def test_a_joiner_that_cannot_be_reached_is_not_added(tmp_path: Path) -> None:
    async with cluster(tmp_path, 1) as group:
        leader = await group.leader()
        joiner = Manager(name_of(2), certificate(group.root, name_of(2)), tmp_path)
        with pytest.raises(FailedPrecondition, match="cannot reach"):
            await leader.node.admit(joiner.member)
        assert set(leader.node.members) == {leader.node_id}
        await group.put(b"after")


async def test_concurrent_joins_both_succeed(tmp_path: Path) -> None:
    async with cluster(tmp_path, 1) as group:
        leader = await group.leader()
        joiners = [group.new(), group.new()]
        await asyncio.gather(*(each.join(leader) for each in joiners))
        await until(lambda: all(len(each.node.members) == 3 for each in group.managers))
        await group.put(b"after")


async def test_start_fails_with_wrong_key_encryption_key(tmp_path: Path) -> None:
    async with cluster(tmp_path, 1) as group:
        only = group.managers[0]
        await only.stop()
        with pytest.raises(FailedPrecondition, match="does not open"):
            await RaftNode.start(
                wire=Wire(only.member, PeerSecurity(lambda: only.credentials, judge=trust_all), Counter()),
                directory=only.directory,
                kek=SecretBytes(b"w" * 32),
                machine=Lines(),
                dial=lambda member: node_channel(only.credentials, member.address),
                on_leadership=lambda _leads: None,
                on_notice=ignore,
                servicer=RaftService(admit_all),
            )


async def test_state_machine_failure_stops_manager(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    async with cluster(tmp_path, 1, Tuning(log_entries=5)) as group:
        only = group.managers[0]

        def broken() -> None:
            raise MemoryError

        monkeypatch.setattr(only.machine, "freeze", broken)
        outcomes = await asyncio.gather(
            *(only.node.propose(b"%d" % number, 1.0) for number in range(20)), return_exceptions=True
        )
        assert outcomes
        with pytest.raises(MemoryError):
            await asyncio.wait_for(asyncio.shield(only.node.failed), TIMEOUT_S)
        assert not only.node.is_leader


async def test_a_manager_that_was_away_follows_a_leader_that_joined_meanwhile(tmp_path: Path) -> None:
    """The manager's log does not contain the new leader, so it learns of it from the members it knows."""
    async with cluster(tmp_path, 3) as group:
        first = await group.leader()
        away = next(each for each in group.managers if each is not first)
        await away.stop()
        joined = group.new()
        await joined.join(first)

        async def hand_over() -> None:
            """Transfer leadership to the new member. Another may win if not all are connected to it yet."""
            if await (await group.leader()).node.transfer(joined.node_id) != joined.node_id:
                raise Unavailable("another manager leads")

        await retry(hand_over, SwarmnetError)
        await until(lambda: joined.node.is_leader)
        await joined.node.propose(b"word")
        await away.start()
        await until(lambda: away.machine.lines == [b"word"])
        assert away.node.leader == joined.member
        assert set(away.node.members) == {each.node_id for each in group.managers}
