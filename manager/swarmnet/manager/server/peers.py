"""Raft's view of the managers, and the gRPC channel to the leader."""

import asyncio
from collections.abc import Callable
from typing import Final

import grpc.aio

from swarmnet.client.pipe import Pipe
from swarmnet.core.errors import NoLeader, Unavailable
from swarmnet.host.node.channel import node_channel
from swarmnet.host.node.identity import Identity
from swarmnet.manager.raft.member import Member
from swarmnet.manager.raft.node import RaftNode

_GRACE_S: Final = 1.0
_UNTIL_ITS_CALLS_END_S: Final = 10 * 365 * 86400.0
"""Effectively unlimited: a forwarded worker session lasts as long as the leader does."""


class Peers:
    """The swarm's managers and the connection to the leader. Before `attach` there are no members."""

    def __init__(self, node_id: str, credentials: Callable[[], Identity]) -> None:
        self._node_id = node_id
        self._credentials = credentials
        self._raft: RaftNode | None = None
        self._channel: grpc.aio.Channel | None = None
        self._channel_for: tuple[Member, Identity] | None = None
        self._pipe: Pipe | None = None
        self._closing: dict[asyncio.Task[None], float] = {}
        """The tasks that close replaced channels and pipes, each with its grace period."""

    def attach(self, raft: RaftNode) -> None:
        self._raft = raft

    def raft(self) -> RaftNode:
        """Return the Raft node. Raise Unavailable if it has not started yet."""
        if self._raft is None:
            raise Unavailable("this manager is still starting", hint="Try again in a moment.")
        return self._raft

    def dial(self, member: Member) -> grpc.aio.Channel:
        """Open a channel to a manager, which verifies its node id."""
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
        """Return the last known host:port of every manager's API."""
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
        """Return the channel to the leader, or None if this manager leads or no leader is known.

        The channel is reused until the leader or this manager's certificate changes.
        """
        leader = self.leader()
        if leader is None or leader.node_id == self._node_id:
            return None
        wanted = (leader, self._credentials())
        if self._channel is None or self._channel_for != wanted:
            renewed = self._channel_for is not None and self._channel_for[0] == leader
            self._drop_channel(_UNTIL_ITS_CALLS_END_S if renewed else _GRACE_S)
            self._channel, self._channel_for = self.dial(leader), wanted
        return self._channel

    def leader_pipe(self) -> Pipe:
        """Return the pipeline stream for calls to the leader. Raise NoLeader if there is no
        channel to one."""
        if (channel := self.leader_channel()) is None:
            raise NoLeader
        if self._pipe is None or self._pipe.ended is not None:
            self._pipe = Pipe(channel)
        return self._pipe

    def on_became_leader(self) -> None:
        """Close the channel to the former leader."""
        self._drop_channel(_GRACE_S)

    def drop_outdated_channel(self) -> None:
        """End the forwarded calls if another manager leads now, or if a disk fault hides who does."""
        if self._channel_for is not None:
            is_replaced = self.leader_id() not in ("", self._channel_for[0].node_id)
            if is_replaced or self.raft().disk.fault:
                self._drop_channel(_GRACE_S)

    def _drop_channel(self, grace_s: float) -> None:
        """Close the leader's channel in the background, giving its calls `grace_s` to finish.

        The grace period cannot be shortened later: gRPC never closes a channel whose `close` was cancelled.
        """
        closings = [self._channel.close(grace_s)] if self._channel is not None else []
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
