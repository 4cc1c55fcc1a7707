"""Addresses of managers: as each one announces itself, as the state has them, and as others report them.

None of it has to be true for long, and certificates show who is really at an address. So nothing here is
believed more than that it is worth a try, and of each manager several addresses are kept.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Final

from swarmnet.manager.raft.member import Member

MAX_REPORTED: Final = 8
"""The number of addresses kept per manager, besides those from the log, the state and its own messages."""
_MAX_MANAGERS: Final = 64
_MAX_ADDRESS: Final = 300


class KnownAddresses:
    """The candidate addresses of each manager: self-announced, from the state, or reported by others. Pure.

    Any of them may be outdated, and certificates prove who is really at an address, so each is merely worth a
    try. A `logged` argument is a member as the log has it, with its addresses at the time it joined.
    """

    def __init__(self, me: Member, reported: Iterable[Member] = ()) -> None:
        self._me = me
        self._announced: dict[str, Member] = {me.node_id: me}
        self._in_state: dict[str, str] = {}
        self._reported: dict[str, tuple[Member, ...]] = {}
        self.hear(reported)

    def say(self, member: Member) -> None:
        """Record the address at which a manager has proved its identity."""
        if (before := self._announced.get(member.node_id)) not in (None, member):
            self._remember(before)
        self._announced[member.node_id] = member

    def agree(self, addresses: Mapping[str, str]) -> None:
        """Set the managers' API addresses (host:port by node ID) from the replicated state."""
        self._in_state = dict(addresses)

    def hear(self, members: Iterable[Member]) -> bool:
        """Add addresses that others report. Return True if any was new."""
        before = self._reported
        self._reported = dict(before)
        for member in members:
            is_known = member.node_id == self._me.node_id or self._announced.get(member.node_id) == member
            if not is_known and len(member.address) + len(member.raft_address) <= _MAX_ADDRESS:
                self._remember(member)
        return self._reported != before

    def best(self, logged: Member) -> Member:
        """Return the manager's most likely address: from its own message, else the state, else the log."""
        return self._announced.get(logged.node_id) or self._from_state(logged)

    def others(self, logged: Member) -> tuple[Member, ...]:
        """Return the manager's other addresses, the most likely first."""
        addresses = dict.fromkeys((self._from_state(logged), *self._reported.get(logged.node_id, ()), logged))
        addresses.pop(self.best(logged), None)
        return tuple(addresses)

    def _from_state(self, logged: Member) -> Member:
        if (address := self._in_state.get(logged.node_id, logged.address)) == logged.address:
            return logged
        return logged.seen_at(address)

    def _remember(self, member: Member) -> None:
        known = self._reported.pop(member.node_id, ())
        if member not in known:
            known = (member, *known)[:MAX_REPORTED]
        self._reported[member.node_id] = known
        if len(self._reported) > _MAX_MANAGERS:
            del self._reported[next(iter(self._reported))]
