"""The SWIM member list and the rumors that update it."""

from collections.abc import Iterator
from enum import IntEnum
from typing import NamedTuple

from swarmnet.core.network.gossip.digests import hash_version
from swarmnet.core.network.gossip.suspicion import Suspicion
from swarmnet.core.network.gossip.wire_ids import handle, handle_number


class State(IntEnum):
    """A member's SWIM state. At the same incarnation, a higher value overrides a lower one."""

    ALIVE = 1
    SUSPECT = 2
    DEAD = 3
    LEFT = 4


class Rumor(NamedTuple):
    """A SWIM membership update: the state of one member at one incarnation.

    `address` is IP:port. `suspected_by` is a node id, or empty. `boot` is the random 32-bit id of the
    member's current process, and `meta` is its metadata. `voucher` holds the member's public keys, signed by
    the managers. `signature` is the member's signature over its latest announcement (signatures.py).
    """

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
        """Return a copy of this rumor with another state, and with `by` as the suspecting node."""
        return self._replace(state=state, suspected_by=by)


class Member:
    """A member other than this node.

    `since` is when its state or incarnation last changed. `reachable` means alive or suspect. `to` is its
    handle and boot id, to which messages for it are bound.
    """

    __slots__ = ("node_id", "reachable", "rumor", "since", "suspicion", "to")

    def __init__(self, rumor: Rumor, since: float) -> None:
        self.node_id = rumor.node_id
        self.since = since
        self.suspicion: Suspicion | None = None
        self.update(rumor)

    def update(self, rumor: Rumor) -> None:
        """Replace the member's latest rumor and the fields derived from it."""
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
    """The SWIM member list without this node. Dead and departed members stay until they are forgotten."""

    def __init__(self) -> None:
        self._members: dict[str, Member] = {}
        self.get = self._members.get
        self._reachable: list[Member] | None = None
        self.digest = 0
        """A digest of the ids and incarnations of all reachable members."""

    def __iter__(self) -> Iterator[Member]:
        return iter(self._members.values())

    def __len__(self) -> int:
        return len(self._members)

    def knows(self, node_id: str) -> bool:
        return node_id in self._members

    def put(self, rumor: Rumor, now: float) -> Member:
        """Add or update a member from a SWIM membership update, and return the member.

        A running suspicion timer is kept only if the member stays suspect at the same incarnation.
        """
        member = self._members.get(rumor.node_id)
        if member is None:
            member = self._members[rumor.node_id] = Member(rumor, now)
            self._reachable = None
            self._toggle_digest(member)
            return member
        self._toggle_digest(member)
        if member.reachable != (rumor.state < State.DEAD):
            self._reachable = None
        if (rumor.state, rumor.incarnation) != (member.state, member.rumor.incarnation):
            member.since = now
        if rumor.state is not State.SUSPECT or rumor.incarnation != member.rumor.incarnation:
            member.suspicion = None
        member.update(rumor)
        self._toggle_digest(member)
        return member

    def reachable(self) -> list[Member]:
        """Return the alive and suspect members. The list is cached: do not modify it."""
        if self._reachable is None:
            self._reachable = [member for member in self if member.reachable]
        return self._reachable

    def dead(self) -> Iterator[Member]:
        """Return the members that are dead, excluding those that left."""
        if len(self.reachable()) == len(self):
            return iter(())
        return (member for member in self if member.state is State.DEAD)

    def gone(self, node_id: str) -> bool:
        """Report whether the node is dead, has left or is unknown.

        Deltas from such a node are dropped, so that they do not circulate among members that have forgotten
        it.
        """
        member = self._members.get(node_id)
        return member is None or not member.reachable

    def suspicion(self, node_id: str) -> Suspicion | None:
        member = self._members.get(node_id)
        return member.suspicion if member is not None else None

    def forget_gone(self, before: float) -> list[str]:
        """Remove the members that died or left before the given time, and return their ids."""
        expired = [m.node_id for m in self if not m.reachable and m.since < before]
        for node_id in expired:
            del self._members[node_id]
        return expired

    def _toggle_digest(self, member: Member) -> None:
        """XOR a reachable member into or out of the membership digest. Call before and after changing it."""
        if member.reachable:
            self.digest ^= hash_version(handle_number(member.node_id), member.rumor.incarnation)
