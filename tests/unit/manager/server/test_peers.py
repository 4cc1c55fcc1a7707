"""Channels to the leader stay open for their calls in progress, also across certificate renewals."""

import asyncio
from typing import Any

import pytest
from tests.unit.manager_listeners import AS_MANAGER, MANAGER, certificate

from swarmnet.host.node.identity import Identity
from swarmnet.manager.identity import CallerRole
from swarmnet.manager.raft.member import Member
from swarmnet.manager.server import peers as peers_module
from swarmnet.manager.server.peers import Peers

ME = "x" * 25
YEAR_S = 365 * 86400


class Channel:
    """A fake channel that closes once `idle` is set. As in gRPC, only the first `close` has an effect."""

    def __init__(self, identity: Identity) -> None:
        self.identity = identity
        self.graces: list[float] = []
        self.idle = asyncio.Event()
        self.closed = False

    async def close(self, grace_s: float) -> None:
        self.graces.append(grace_s)
        if len(self.graces) > 1:
            return
        await (self.idle.wait() if grace_s > YEAR_S else asyncio.sleep(0))
        self.closed = True


class Raft:
    is_leader = False
    members: dict[str, Member] = {}  # noqa: RUF012  never changed

    def __init__(self) -> None:
        self.leader = Member(MANAGER, "192.0.2.1:2377", "192.0.2.1:2374")


Made = tuple[Peers, Raft, list[Identity]]


@pytest.fixture
def made(monkeypatch: pytest.MonkeyPatch) -> Made:
    held, raft = [AS_MANAGER], Raft()
    monkeypatch.setattr(peers_module, "node_channel", lambda identity, address, name: Channel(identity))
    peers = Peers(ME, lambda: held[-1])
    peers.attach(raft)  # type: ignore[arg-type]
    return peers, raft, held


async def turns() -> None:
    for _ in range(5):
        await asyncio.sleep(0)


async def test_renewal_lets_old_calls_finish_and_new_calls_use_the_new_certificate(
    made: Made,
) -> None:
    peers: Any
    peers, _, held = made
    first = peers.leader_channel()
    assert peers.leader_channel() is first
    held.append(certificate(CallerRole.MANAGER, MANAGER))
    second = peers.leader_channel()
    assert second.identity is held[-1]
    await turns()
    assert first.graces[0] > YEAR_S
    assert not first.closed
    first.idle.set()
    await turns()
    assert first.closed
    await peers.close()
    assert second.graces == [1.0]
    assert len(first.graces) == 1


async def test_new_leader_closes_its_channel_to_the_former_one(made: Made) -> None:
    peers: Any = made[0]
    former = peers.leader_channel()
    peers.on_became_leader()
    await turns()
    assert former.closed
    assert peers.leader_channel() is not former, "in case it leads again"


async def test_every_channel_is_closed_however_fast_leaders_change(made: Made) -> None:
    peers: Any
    peers, raft, held = made
    channels = [peers.leader_channel()]
    held.append(certificate(CallerRole.MANAGER, MANAGER))
    channels.append(peers.leader_channel())
    for letter in "no":
        raft.leader = Member(letter * 25, "192.0.2.2:2377", "192.0.2.2:2374")
        channels.append(peers.leader_channel())
        await asyncio.sleep(0)
    channels[0].idle.set()  # a former leader ends its streams
    await turns()
    assert [each.closed for each in channels] == [True, True, True, False]
    assert [each.graces for each in channels[1:3]] == [[1.0], [1.0]]
    await peers.close()


async def test_close_does_not_wait_for_calls_from_before_a_renewal(made: Made) -> None:
    peers: Any
    peers, _, held = made
    peers.leader_channel()
    held.append(certificate(CallerRole.MANAGER, MANAGER))
    second = peers.leader_channel()
    await turns()
    await peers.close()
    assert second.closed
