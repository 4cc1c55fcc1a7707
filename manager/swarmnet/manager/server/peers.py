"""The other managers as Raft sees them, and connections to them."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable
from typing import Final

import grpc.aio

from swarmnet.client.pipe import Pipe
from swarmnet.core.errors import NoLeader, Unavailable
from swarmnet.host.node.channel import node_channel
from swarmnet.host.node.identity import Identity
from swarmnet.manager.garbage_collection import CLOSED_CONNECTIONS
from swarmnet.manager.raft.member import Member
from swarmnet.manager.raft.node import RaftNode

_GRACE_S: Final = 1.0
_UNTIL_ITS_CALLS_END_S: Final = 10 * 365 * 86400.0
"""A worker's session lasts for as long as both ends do, and that leader leads."""


class Peers:
    """Before `attach` there is no leader and nobody is a member."""

    def __init__(self, node_id: str, credentials: Callable[[], Identity]) -> None:
        self._node_id = node_id
        self._credentials = credentials
        self._raft: RaftNode | None = None
        self._channel: grpc.aio.Channel | None = None
        self._channel_for: tuple[Member, Identity] | None = None
        self._opened_at = 0.0
        self._pipe: Pipe | None = None
        self._closing: dict[asyncio.Task[None], float] = {}
        """Former channels and pipes, and how long each waits for its calls."""

    def attach(self, raft: RaftNode) -> None:
        self._raft = raft

    def raft(self) -> RaftNode:
        """Unavailable before this manager is part of Raft."""
        if self._raft is None:
            raise Unavailable("this manager is just starting", hint="Ask again in a moment.")
        return self._raft

    def dial(self, member: Member) -> grpc.aio.Channel:
        """A channel that only this very node can answer."""
        return node_channel(self._credentials(), member.address, member.node_id)

    def leads(self) -> bool:
        return self._raft is not None and self._raft.is_leader

    def leader(self) -> Member | None:
        return self._raft.leader if self._raft is not None else None

    def leader_id(self) -> str:
        leader = self.leader()
        return leader.node_id if leader is not None else ""

    def members(self) -> dict[str, Member]:
        return dict(self._raft.members) if self._raft is not None else {}

    def addresses(self) -> list[str]:
        """host:port of every manager's API, where it was last seen."""
        return [each.address for each in self.members().values()]

    def is_member(self, node_id: str) -> bool:
        return node_id in self.members()

    def reachable(self, node_id: str) -> bool:
        if node_id == self._node_id:
            return True
        return self._raft is not None and self._raft.reachable(node_id)

    async def remove(self, node_id: str) -> None:
        if self._raft is None:
            raise NoLeader
        await self._raft.remove_member(node_id)

    def leader_channel(self) -> grpc.aio.Channel | None:
        """The channel to another manager that leads, or None. It is kept as long as the same manager leads
        and our certificate is the same."""
        leader = self.leader()
        if leader is None or leader.node_id == self._node_id:
            return None
        wanted = (leader, self._credentials())
        if self._channel is None or self._channel_for != wanted:
            renewed = self._channel_for is not None and self._channel_for[0] == leader
            self._drop_channel(_UNTIL_ITS_CALLS_END_S if renewed else _GRACE_S)
            self._channel, self._channel_for = self.dial(leader), wanted
            self._opened_at = time.monotonic()
        return self._channel

    def leader_pipe(self) -> Pipe:
        """The pipe for all calls that go to the leader, over its channel. NoLeader when there is none."""
        if (channel := self.leader_channel()) is None:
            raise NoLeader
        if self._pipe is None or self._pipe.ended is not None:
            self._pipe = Pipe(channel)
        return self._pipe

    def on_became_leader(self) -> None:
        """Nothing goes to the former leader any more."""
        self._drop_channel(_GRACE_S)

    def _drop_channel(self, grace_s: float) -> None:
        """The channel takes no new calls; those under way go on until they end, or for `grace_s`. This cannot
        be shortened later: gRPC never closes a channel whose `close` was cancelled."""
        closings = [_close(self._channel, grace_s, self._opened_at)] if self._channel is not None else []
        if self._pipe is not None:
            closings.append(self._pipe.close(grace_s))
        for task in map(asyncio.create_task, closings):
            self._closing[task] = grace_s
            task.add_done_callback(self._closing.pop)
        self._channel = self._pipe = None

    async def close(self) -> None:
        self._drop_channel(_GRACE_S)
        for task, grace_s in self._closing.items():
            if grace_s > _GRACE_S:
                task.cancel()
        await asyncio.gather(*self._closing, return_exceptions=True)


async def _close(channel: grpc.aio.Channel, grace_s: float, opened_at: float) -> None:
    await channel.close(grace_s)
    CLOSED_CONNECTIONS.note(time.monotonic() - opened_at, least_s=0.0)
