"""A manager's contact with the other managers: its own with the majority, and the leader's with each."""

import asyncio
import time
from collections.abc import Callable, Collection
from typing import Final, Protocol

from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.store.state import Transaction

_ELECTION_TIMEOUT_S: Final = 3.0
"""How long a manager may lack a leader before it counts as cut off."""
_DOWN_TIMEOUT_S: Final = 5.0
_POLL_S: Final = 0.5


class Managers(Protocol):
    def leader_id(self) -> str: ...
    def reachable(self, node_id: str) -> bool: ...
    def members(self) -> Collection[str]: ...


class Majority:
    """Whether this manager is with the majority. `on_lost` is called when that ends."""

    def __init__(self, managers: Managers, on_lost: Callable[[], None]) -> None:
        self._managers, self._on_lost = managers, on_lost
        self._polls_left = 0
        """The further polls without a leader that an election excuses. A stalled process counts none."""

    def is_reached(self) -> bool:
        return self._polls_left > 0 or self._hears_leader()

    async def run(self) -> None:
        while True:
            self._polls_left = (
                round(_ELECTION_TIMEOUT_S / _POLL_S) if self._hears_leader() else self._polls_left - 1
            )
            if self._polls_left == 0:
                self._on_lost()
            await asyncio.sleep(_POLL_S)

    def _hears_leader(self) -> bool:
        return bool(leader := self._managers.leader_id()) and self._managers.reachable(leader)


class ManagerStates:
    """The leader's control loop that records a manager's failure and return, so that they are events."""

    def __init__(self, managers: Managers, clock: Callable[[], float] = time.monotonic) -> None:
        self._managers, self._clock = managers, clock
        self._silent_since: dict[str, float] = {}

    def plan(self, transaction: Transaction, wall_now: float) -> float:
        now, members = self._clock(), self._managers.members()
        silent = [each for each in members if not self._managers.reachable(each)]
        self._silent_since = {each: self._silent_since.get(each, now) for each in silent}
        for id_ in members:
            if (node := transaction.peek(types.Node, id_)) is None or node.role != types.ROLE_MANAGER:
                continue
            is_down = node.state == types.NODE_STATE_DOWN
            if (is_down and id_ not in silent) or (
                not is_down and now - self._silent_since.get(id_, now) >= _DOWN_TIMEOUT_S
            ):
                changed = transaction.edit(node)
                changed.state = types.NODE_STATE_READY if is_down else types.NODE_STATE_DOWN
                transaction.put(changed)
        return wall_now + 2 * _POLL_S
