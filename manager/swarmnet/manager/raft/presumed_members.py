"""Presumed members: managers that a member lists, but that are not members according to the local log.

A manager that was offline does not know who joined meanwhile, and a former leader with an uncommitted removal
no longer counts the removed manager. That manager may now be the leader, and only its appends can repair the
local log. So peers answer a pre-vote request with their member list, and for a while the requester accepts
requests from everyone on it. Their replies and votes count only once the local log lists them. (Ongaro,
Consensus: Bridging Theory and Practice, 4.1: servers process requests from servers that are not in their
latest configuration.)
"""

from collections.abc import Iterable, Mapping
from typing import Final

from swarmnet.manager.raft.member import Member

_EXPIRY_S: Final = 10.0
"""A presumed member expires this long after its last introduction, since it may have been removed."""
_ACCEPTED_TYPES: Final = frozenset(("append_entries", "request_vote", "pre_vote_request", "probe"))


class PresumedMembers:
    """Managers that a Raft peer lists as members, accepted for a while even if the local log lacks them."""

    def __init__(self) -> None:
        self._presumed: dict[str, tuple[Member, float]] = {}

    def introduced(self, managers: Iterable[Member], now: float) -> None:
        """Accept Raft requests from the managers in a peer's member list for a limited time."""
        self._presumed |= {each.node_id: (each, now + _EXPIRY_S) for each in managers}

    def excluding(self, members: Mapping[str, Member], now: float) -> dict[str, Member]:
        """Return the temporarily accepted managers that have not expired and are not in `members`, by id."""
        if not self._presumed:
            return {}
        self._presumed = {node_id: entry for node_id, entry in self._presumed.items() if now < entry[1]}
        return {node_id: each for node_id, (each, _) in self._presumed.items() if node_id not in members}

    def accepts(self, node_id: str, kind: str, now: float) -> bool:
        """Report whether to accept a message of type `kind` from a manager that is not in the local member
        list.
        """
        return kind in _ACCEPTED_TYPES and node_id in self.excluding({}, now)
