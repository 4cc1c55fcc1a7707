"""The leader's control loop: run a plan function, commit its changes, then wait for a change or a timer.

A plan is a function of a transaction, the time and its own memory, which may be lost at any instant. It
returns when to run again. Its pending work is in a work queue (workqueue.py). If a pass does only part of the
work (see Batch), its own commit wakes the loop for the next pass.
"""

import asyncio
import math
import time
from collections.abc import Callable
from contextlib import suppress
from typing import Final, TypeAlias

import structlog
from google.protobuf.message import Message

from swarmnet.core.errors import NoLeader, NotLeader, OutcomeUnknown, ResourceExhausted
from swarmnet.core.limits import MAX_COMMAND_BYTES
from swarmnet.core.moment import Moment
from swarmnet.core.store.state import Object, Transaction
from swarmnet.manager.store import Store, Subscription

log = structlog.get_logger()

Plan: TypeAlias = Callable[[Transaction, float], "float | None"]
"""(transaction, now) -> the time of the next pass, None to wait for a change, or AGAIN. `now` is a Moment."""
AGAIN: Final = -math.inf
"""The result of a plan that has more queued work and must run again without waiting."""

BATCH: Final = 200
BATCH_BYTES: Final = MAX_COMMAND_BYTES // 4
"""The most that one pass changes, so that no command comes near MAX_COMMAND_BYTES."""
SERVICES_AT_ONCE: Final = 400
"""The most services in one pass with little work for each. A pass blocks the leader's event loop."""
_SHORTEST_WAIT_S: Final = 0.01
_LONGEST_WAIT_S: Final = 60.0
"""The longest delay of work that became due because the wall clock was stepped forward."""
_REST: Final = 2.0
_LONGEST_REST_S: Final = 0.1
"""After a pass, a loop pauses for twice its planning time. Bursts, such as a thousand acknowledgements, are
then handled in one pass, and other work can run.
"""
_FIRST_PAUSE_S: Final = 0.1
_LONGEST_PAUSE_S: Final = 5.0


class Batch:
    """The size limit of one control loop pass, in objects and bytes. The last object may exceed it."""

    def __init__(self, max_objects: int = BATCH) -> None:
        self._max_objects = max_objects
        self._objects = 0
        self._bytes = 0

    def add(self, changed: Message) -> None:
        self._objects += 1
        self._bytes += changed.ByteSize()

    @property
    def full(self) -> bool:
        return self._objects >= self._max_objects or self._bytes >= BATCH_BYTES

    def has_room_for(self, size_bytes: int) -> bool:
        return not self._objects or self._bytes + size_bytes < BATCH_BYTES


class Loop:
    """A control loop that runs `plan` when an object of `kinds` changes, on `wake`, and when it is due."""

    def __init__(
        self,
        name: str,
        store: Store,
        kinds: tuple[type[Object], ...],
        plan: Plan,
        clock: Callable[[], float] = time.time,
        *,
        steady: Callable[[], float] = time.monotonic,
    ) -> None:
        self.name = name
        self._store = store
        self._kinds = kinds
        self._plan = plan
        self._clock = clock
        self._steady = steady
        self._changes: Subscription | None = None
        self._now = Moment(0.0, 0.0)
        """The time of the last pass."""
        self._planning_s = 0.0

    def wake(self) -> None:
        """Request another pass soon. A loop that is not running ignores this, since it plans when
        it starts."""
        if self._changes is not None:
            self._changes.wake()

    async def run(self) -> None:
        """Run until this manager loses leadership. Log any other error and retry the pass."""
        pause_s, caught_up = _FIRST_PAUSE_S, False
        with self._store.subscribe(*self._kinds) as self._changes:
            while True:
                try:
                    if not caught_up:
                        await self._store.read_barrier()
                        caught_up = True
                    await self._store.turns.take()
                    due = await self._store.transact(self._run_plan)
                except NotLeader:
                    log.info("control loop ended", loop=self.name, reason="another manager leads")
                    return
                except Exception as error:
                    if isinstance(error, OutcomeUnknown | NoLeader):  # as after a stall of this host
                        log.warning("control loop waits for the quorum", loop=self.name, retry_in_s=pause_s)
                    elif isinstance(error, ResourceExhausted):
                        log.warning("control loop's change was refused", loop=self.name, error=error.message)
                    else:
                        log.exception("control loop pass failed", loop=self.name, retry_in_s=pause_s)
                    await asyncio.sleep(pause_s)
                    pause_s = min(2 * pause_s, _LONGEST_PAUSE_S)
                    continue
                pause_s = _FIRST_PAUSE_S
                await asyncio.sleep(min(_REST * self._planning_s, _LONGEST_REST_S))
                if due != AGAIN:
                    await self._wait(self._changes, due)

    def _run_plan(self, transaction: Transaction) -> float | None:
        began = time.perf_counter()
        self._now = Moment(self._clock(), self._steady())
        due = self._plan(transaction, self._now)
        self._planning_s = time.perf_counter() - began
        return due

    async def _wait(self, changes: Subscription, due: float | None) -> None:
        passed_s = self._steady() - self._now.steady
        left_s = _LONGEST_WAIT_S if due is None else due - self._now - passed_s
        with suppress(TimeoutError):
            async with asyncio.timeout(min(max(left_s, _SHORTEST_WAIT_S), _LONGEST_WAIT_S)):
                await changes.next()
