"""Group commit: combines the transactions of many worker sessions into one Raft command."""

import asyncio
from collections import deque
from collections.abc import Callable
from typing import Any, NamedTuple, TypeVar, cast

from swarmnet.core.store.state import Transaction
from swarmnet.manager.dispatcher.session import copy_error
from swarmnet.manager.loops.loop import BATCH, BATCH_BYTES
from swarmnet.manager.store import Store

T = TypeVar("T")


class _Failed(NamedTuple):
    error: Exception


class _Waiting(NamedTuple):
    decide: Callable[[Transaction], Any]
    size_bytes: int
    answer: asyncio.Future[Any]


class GroupCommit:
    """Collects transactions while a commit is in flight, and commits them together. Use it only on the event
    loop.
    """

    def __init__(self, store: Store) -> None:
        self._store = store
        self._waiting: deque[_Waiting] = deque()
        self._committing: asyncio.Task[None] | None = None

    async def transact(self, decide: Callable[[Transaction], T], size_bytes: int) -> T:
        """Run `decide` like Store.transact, as part of a shared command. `size_bytes` estimates its changes.

        A transaction that changes nothing, or raises, returns without waiting. `decide` must not write before
        it raises.
        """
        alone = Transaction(self._store.state)
        result = decide(alone)
        if not alone.changed:
            return result
        answer: asyncio.Future[Any] = asyncio.get_running_loop().create_future()
        self._waiting.append(_Waiting(decide, size_bytes, answer))
        if self._committing is None:
            self._committing = asyncio.create_task(self._commit_all())
        return cast("T", await answer)

    async def _commit_all(self) -> None:
        try:
            while self._waiting:
                await self._commit(self._take_batch())
        finally:
            self._committing = None

    def _take_batch(self) -> list[_Waiting]:
        """Dequeue as many waiting transactions as fit into one Raft command, and at least one."""
        taken, size = [self._waiting.popleft()], 0
        while self._waiting and len(taken) < BATCH:
            size += taken[-1].size_bytes
            if size + self._waiting[0].size_bytes > BATCH_BYTES:
                break
            taken.append(self._waiting.popleft())
        return taken

    async def _commit(self, decisions: list[_Waiting]) -> None:
        try:
            outcomes = await self._store.transact(lambda transaction: _decide(decisions, transaction))
        except Exception as error:
            outcomes = [_Failed(error) for _ in decisions]
        for waiting, outcome in zip(decisions, outcomes, strict=True):
            if waiting.answer.done():  # the caller was cancelled
                continue
            if isinstance(outcome, _Failed):
                waiting.answer.set_exception(copy_error(outcome.error))
            else:
                waiting.answer.set_result(outcome)


def _decide(decisions: list[_Waiting], transaction: Transaction) -> list[object]:
    """Run each waiting function in the shared transaction, and return the result or error of each."""
    outcomes: list[object] = []
    for waiting in decisions:
        try:
            outcomes.append(None if waiting.answer.done() else waiting.decide(transaction))
        except Exception as error:
            outcomes.append(_Failed(error))
    return outcomes
