"""Detects workers whose host was restored from a disk or memory snapshot.

Such a worker reports lower progress counters than the leader has already seen from it.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Final

from swarmnet.api.v1 import dispatcher_pb2 as dispatcher

_LEDGER_MARGIN: Final = 1000
"""A bound on the ledger changes that a restored worker makes before it learns of the restore."""


@dataclass(slots=True)
class _Progress:
    """A worker's highest counters: `spoken` counts messages of the process `life`, `ledger` counts ledger
    changes of all its processes, and `session` is its newest session.
    """

    session: object = None
    life: bytes = b""
    spoken: int = 0
    ledger: int = 0


class RestoredWorkers:
    def __init__(self) -> None:
        self._latest: dict[str, _Progress] = {}

    def begin(self) -> None:
        """Reset when this manager becomes the leader, since other leaders may have seen higher counters."""
        self._latest.clear()

    def forget(self, node_id: str) -> None:
        """Drop the counters of a removed node."""
        self._latest.pop(node_id, None)

    def check_counters(self, node_id: str, session: object, hello: dispatcher.Hello) -> int:
        """Check a worker's hello. Return 0, or for a restored host the value from which its ledger must
        continue.

        Every session returns that value until the worker has applied it, because a session may fail first.
        """
        if not hello.life:
            return 0  # 0.1.0 workers omit this field
        latest = self._latest.setdefault(node_id, _Progress())
        was_restored = hello.ledger < latest.ledger or (
            hello.life == latest.life and hello.spoken < latest.spoken
        )
        latest.session, latest.life, latest.spoken = session, hello.life, hello.spoken
        latest.ledger = max(latest.ledger, hello.ledger) + (_LEDGER_MARGIN if was_restored else 0)
        return latest.ledger if was_restored else 0

    def record_contact(self, node_id: str, session: object, message: dispatcher.WorkerMessage) -> None:
        """Count a message that follows the hello. Messages of older sessions are covered by the
        newest hello."""
        latest = self._latest.get(node_id)
        if latest is not None and latest.session is session:
            latest.spoken += 1
            latest.ledger = max(latest.ledger, message.keys.ledger)
