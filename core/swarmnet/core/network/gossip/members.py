"""Who is there, as this node knows it, and which of two rumors holds."""

from __future__ import annotations

from collections.abc import Iterator
from enum import IntEnum
from typing import NamedTuple

from swarmnet.core.network.gossip.digests import mark
from swarmnet.core.network.gossip.suspicion import Suspicion
from swarmnet.core.network.gossip.wire_ids import handle, handle_number


class State(IntEnum):
    """States of a member. At the same incarnation a later one overrides an earlier one."""

    ALIVE = 1
    SUSPECT = 2
    DEAD = 3
    LEFT = 4


GONE = (State.DEAD, State.LEFT)


class Rumor(NamedTuple):
    """What somebody says of a member. `address` is IP:port; `suspected_by` is a node id, or empty.
    `boot`: 32 bits, of the process that the member is now. `meta`: what it says of itself. `voucher`: the
    managers' of its keys; `signature`: its own, of what it said of itself last (signatures.py); both empty
    from 0.1.0 workers."""

    node_id: str
    address: str
    incarnation: int
    state: State
    suspected_by: str = ""
    boot: int = 0
    meta: bytes = b""
    voucher: bytes = b""
    signature: bytes = b""

    def in_state(self, state: State, *, by: str = "") -> Rumor:
        """A rumor about the same member in another state."""
        return self._replace(state=state, suspected_by=by)


class Member:
    """A member other than this node. `since`: when it came into its state; `reachable`: alive, or not yet
    given up; `to`: for whom messages are sealed."""

    __slots__ = ("node_id", "reachable", "rumor", "since", "suspicion", "to")

    def __init__(self, rumor: Rumor, since: float) -> None:
        self.node_id = rumor.node_id
        self.since = since
        self.suspicion: Suspicion | None = None
        self.become(rumor)

    def become(self, rumor: Rumor) -> None:
        """Replace what is known of the member."""
        self.rumor = rumor
        self.reachable = rumor.state < State.DEAD
        self.to = handle(rumor.node_id) + rumor.boot.to_bytes(4, "big")

    @property
    def address(self) -> str:
        return self.rumor.address

    @property
    def state(self) -> State:
        return self.rumor.state


class Members:
    """All other members, the dead ones included until they are forgotten."""

    def __init__(self) -> None:
        self._members: dict[str, Member] = {}
        self.get = self._members.get
        self._reachable: list[Member] | None = None
        self.digest = 0
        """A digest of the ids and incarnations of all living members."""

    def __iter__(self) -> Iterator[Member]:
        return iter(self._members.values())

    def __len__(self) -> int:
        return len(self._members)

    def knows(self, node_id: str) -> bool:
        return node_id in self._members

    def put(self, rumor: Rumor, now: float) -> Member:
        """What is known of a member from now on. A suspicion that runs goes on only at the same
        incarnation."""
        member = self._members.get(rumor.node_id)
        if member is None:
            member = self._members[rumor.node_id] = Member(rumor, now)
            self._reachable = None
            self._count(member)
            return member
        self._count(member)
        if member.reachable != (rumor.state < State.DEAD):
            self._reachable = None
        if (rumor.state, rumor.incarnation) != (member.state, member.rumor.incarnation):
            member.since = now
        if rumor.state is not State.SUSPECT or rumor.incarnation != member.rumor.incarnation:
            member.suspicion = None
        member.become(rumor)
        self._count(member)
        return member

    def reachable(self) -> list[Member]:
        """Not to be changed."""
        if self._reachable is None:
            self._reachable = [member for member in self if member.reachable]
        return self._reachable

    def dead(self) -> Iterator[Member]:
        """Members that failed."""
        if len(self.reachable()) == len(self):
            return iter(())
        return (member for member in self if member.state is State.DEAD)

    def gone(self, node_id: str) -> bool:
        """Dead, left, or not known at all: what such a node once said must not go round among those that have
        forgotten it."""
        member = self._members.get(node_id)
        return member is None or not member.reachable

    def suspicion(self, node_id: str) -> Suspicion | None:
        member = self._members.get(node_id)
        return member.suspicion if member is not None else None

    def forget_gone(self, before: float) -> list[str]:
        """Drop those that are dead or left since before that time; who that was."""
        lost = [m.node_id for m in self if not m.reachable and m.since < before]
        for node_id in lost:
            del self._members[node_id]
        return lost

    def _count(self, member: Member) -> None:
        """Into the digest, or out of it again."""
        if member.reachable:
            self.digest ^= mark(handle_number(member.node_id), member.rumor.incarnation)
