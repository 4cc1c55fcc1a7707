"""Which worker's host was put back to an earlier moment, with its disk or its memory: it knows less of itself
than this manager has heard from it since it leads.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Final

from swarmnet.api.v1 import dispatcher_pb2 as dispatcher

_AHEAD: Final = 1000
"""Changes that a worker's ledger may have had before it hears that it was put back."""


@dataclass(slots=True)
class _Moment:
    """`spoken`: messages in that `life` of the worker's process; `ledger`: changes in all of its lives;
    `session`: the newest one."""

    session: object = None
    life: bytes = b""
    spoken: int = 0
    ledger: int = 0


class RestoredWorkers:
    def __init__(self) -> None:
        self._latest: dict[str, _Moment] = {}

    def begin(self) -> None:
        """Called when this manager comes to lead: others have heard more."""
        self._latest.clear()

    def forget(self, node_id: str) -> None:
        """There is no such node any more."""
        self._latest.pop(node_id, None)

    def meet(self, node_id: str, session: object, hello: dispatcher.Hello) -> int:
        """Returns 0; or, if the worker was put back, the number from which on its ledger has to count. The
        worker hears that in each session until it does so: this one may fail before anything came of it."""
        if not hello.life:
            return 0  # 0.1.0 workers omit this field
        latest = self._latest.setdefault(node_id, _Moment())
        was_put_back = hello.ledger < latest.ledger or (
            hello.life == latest.life and hello.spoken < latest.spoken
        )
        latest.session, latest.life, latest.spoken = session, hello.life, hello.spoken
        latest.ledger = max(latest.ledger, hello.ledger) + (_AHEAD if was_put_back else 0)
        return latest.ledger if was_put_back else 0

    def heard(self, node_id: str, session: object, message: dispatcher.WorkerMessage) -> None:
        """Called for each message of a session but the hello. What is still under way in an older session
        counts with the hello of the newest."""
        latest = self._latest.get(node_id)
        if latest is not None and latest.session is session:
            latest.spoken += 1
            latest.ledger = max(latest.ledger, message.keys.ledger)
