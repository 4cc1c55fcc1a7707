"""Addresses of managers: as each one announces itself, as the state has them, and as others report them.

None of it has to be true for long, and certificates show who is really at an address. So nothing here is
believed more than that it is worth a try, and of each manager several addresses are kept.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Final

from swarmnet.manager.raft.member import Member

MAX_PLACES: Final = 8
"""Addresses kept of one manager, besides those in the log, in the state and in its own messages."""
_MAX_MANAGERS: Final = 64
_MAX_ADDRESS: Final = 300


class KnownAddresses:
    """Pure. `logged` is always a manager as the log has it: where it was when it joined."""

    def __init__(self, me: Member, reported: Iterable[Member] = ()) -> None:
        self._me = me
        self._announced: dict[str, Member] = {me.node_id: me}
        self._agreed: dict[str, str] = {}
        self._reported: dict[str, tuple[Member, ...]] = {}
        self.hear(reported)

    def say(self, member: Member) -> None:
        """Called when a manager has proved its identity at an address."""
        if (before := self._announced.get(member.node_id)) not in (None, member):
            self._note(before)
        self._announced[member.node_id] = member

    def agree(self, addresses: Mapping[str, str]) -> None:
        """The managers' APIs (host:port) by node id, as the state has them."""
        self._agreed = dict(addresses)

    def hear(self, members: Iterable[Member]) -> bool:
        """Others tell of these; whether that was news."""
        before = self._reported
        self._reported = dict(before)
        for member in members:
            is_known = member.node_id == self._me.node_id or self._announced.get(member.node_id) == member
            if not is_known and len(member.address) + len(member.raft_address) <= _MAX_ADDRESS:
                self._note(member)
        return self._reported != before

    def best(self, logged: Member) -> Member:
        """The manager's address by its own message, by the state, or by the log."""
        return self._announced.get(logged.node_id) or self._by_the_state(logged)

    def others(self, logged: Member) -> tuple[Member, ...]:
        """Other addresses of the manager, the most probable first."""
        addresses = dict.fromkeys(
            (self._by_the_state(logged), *self._reported.get(logged.node_id, ()), logged)
        )
        addresses.pop(self.best(logged), None)
        return tuple(addresses)

    def _by_the_state(self, logged: Member) -> Member:
        if (address := self._agreed.get(logged.node_id, logged.address)) == logged.address:
            return logged
        return logged.seen_at(address)

    def _note(self, member: Member) -> None:
        known = self._reported.pop(member.node_id, ())
        if member not in known:
            known = (member, *known)[:MAX_PLACES]
        self._reported[member.node_id] = known
        if len(self._reported) > _MAX_MANAGERS:
            del self._reported[next(iter(self._reported))]
