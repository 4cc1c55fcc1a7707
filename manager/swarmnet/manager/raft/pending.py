"""Futures for requests to the engine. Each has a timeout, because pysyncobj may never call back."""

import asyncio

from swarmnet.core.errors import NotLeader, OutcomeUnknown, SwarmnetError
from swarmnet.host.aio.deadlines import Deadlines

Answer = asyncio.Future[object]


class Pending:
    """The requests that await a result from the Raft engine. Event loop only."""

    def __init__(self) -> None:
        self._loop = asyncio.get_running_loop()
        self._deadlines: Deadlines[Answer] = Deadlines(_time_out)

    def expect(self, timeout_s: float) -> Answer:
        """Return a future for a Raft request's result, which fails with OutcomeUnknown after `timeout_s`."""
        answer: Answer = self._loop.create_future()
        self._deadlines.add(answer, timeout_s)
        return answer

    async def wait_for(self, answer: Answer) -> object:
        """Await the result of a Raft request's future from `expect`, and then cancel its timeout."""
        try:
            return await answer
        finally:
            self._deadlines.discard(answer)

    def fail_all(self, error: SwarmnetError) -> None:
        """Fail all requests that await a result from Raft with `error`."""
        for answer in self._deadlines.waiting():
            resolve(answer, error)


def resolve(answer: Answer, outcome: object) -> None:
    """Complete a future with a result, or fail it if `outcome` is an error. Do nothing if it is done."""
    if answer.done():
        return
    if isinstance(outcome, SwarmnetError):
        answer.set_exception(outcome)
    else:
        answer.set_result(outcome)


def resolve_read(answer: Answer, current: bool) -> None:
    """Complete a read barrier's future, or fail it with NotLeader if leadership was not confirmed."""
    error = (
        None if current else NotLeader("this manager is no longer the leader", hint="Retry on the new one.")
    )
    resolve(answer, error)


def _time_out(answer: Answer) -> None:
    unknown = OutcomeUnknown(
        "the managers did not agree in time; the change may still be made",
        hint="Check that a majority of the managers is up. Check the result before you repeat the change.",
    )
    resolve(answer, unknown)
