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
    """The highest counters seen from a worker, which decrease only if its host is restored from a snapshot.

    `spoken` counts the messages of the worker process with the id `life`, `ledger` counts the changes to its
    ledger of used ESP keys, and `session` is its newest session.
    """

    session: object = None
    life: bytes = b""
    spoken: int = 0
    ledger: int = 0


class RestoredWorkers:
    def __init__(self) -> None:
        self._latest: dict[str, _Progress] = {}

    def begin(self) -> None:
        """Forget all workers' counters on becoming the leader, as other leaders may have seen later ones."""
        self._latest.clear()

    def forget(self, node_id: str) -> None:
        """Drop the restore-detection counters of a removed node."""
        self._latest.pop(node_id, None)

    def check_counters(self, node_id: str, session: object, hello: dispatcher.Hello) -> int:
        """Detect from the counters in a worker's registration whether its host was restored from a snapshot.

        Return 0 if not, or else the change number from which its ledger of used ESP keys must continue. Every
        session returns that number until the worker has applied it, because a session may fail first.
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
        """Update the worker's restore-detection counters for a message, unless its session was replaced."""
        latest = self._latest.get(node_id)
        if latest is not None and latest.session is session:
            latest.spoken += 1
            latest.ledger = max(latest.ledger, message.keys.ledger)
