"""Confirms that workers are alive now. Heartbeats reveal a lost host too late to protect a quorum."""

import math
from collections.abc import Callable, Iterable, Mapping
from typing import Final

from swarmnet.api.v1.dispatcher_pb2 import Question
from swarmnet.manager.dispatcher.session import WorkerSession

_FRESH_S: Final = 1.0
_OVERDUE_S: Final = 3.0


class RollCall:
    def __init__(self, sessions: Mapping[str, WorkerSession], monotonic: Callable[[], float]) -> None:
        self._sessions, self._monotonic = sessions, monotonic
        self._heard_at: dict[str, float] = {}
        self._asked_at: dict[str, float] = {}
        self._awaited_since: dict[str, float] = {}

    def record_contact(self, node_id: str) -> None:
        self._heard_at[node_id] = self._monotonic()
        self._awaited_since.pop(node_id, None)

    def forget(self, node_id: str) -> None:
        for each in (self._heard_at, self._asked_at, self._awaited_since):
            each.pop(node_id, None)

    def missing(self, node_ids: Iterable[str]) -> dict[str, bool]:
        """Ask the workers for a message. Return those not heard just now, with whether each is overdue."""
        now, missing = self._monotonic(), {}
        for id_ in node_ids:
            # Also those just heard, or workers with different delays might never be fresh together.
            if id_ in self._sessions and now >= self._asked_at.get(id_, -math.inf) + _FRESH_S / 2:
                self._asked_at[id_] = now
                self._sessions[id_].ask(Question())  # every release refuses an empty one at once
            if now >= self._heard_at.get(id_, -math.inf) + _FRESH_S:
                missing[id_] = now >= self._awaited_since.setdefault(id_, now) + _OVERDUE_S
        return missing
