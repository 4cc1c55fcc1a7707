"""The worker's end of its one stream to the managers.

Whatever manager it leads to, the newest assignment comes down and this node's newest reports go up. When it
breaks, another manager is tried at once; tasks and traffic never notice.

What goes up, hello, reports as they change, answers and heartbeats, has an end of its own for each stream
(`Outgoing`). gRPC goes on asking for messages after a manager has ended the stream, and would be given the
answers and notices that are for the next one.
"""

from __future__ import annotations

import asyncio
import random
import secrets
from collections import deque
from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine, Iterable, Iterator, Mapping
from contextlib import aclosing, suppress
from dataclasses import dataclass, field
from typing import Any, Final, TypeAlias

import grpc
import grpc.aio
import structlog

from swarmnet.api.v1 import dispatcher_pb2 as dispatcher
from swarmnet.api.v1 import dispatcher_pb2_grpc
from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.compat.version import CURRENT
from swarmnet.core.errors import InvalidArgument, SwarmnetError, Unavailable
from swarmnet.core.identity.session_proof import proof_message
from swarmnet.core.limits import HEARTBEAT_PERIOD_S, MAX_NODE_QUERIES
from swarmnet.core.network.keys.key_chain import Opener
from swarmnet.host.aio.reachability import Port, probe_addresses
from swarmnet.host.aio.streams import preserve_status
from swarmnet.host.node.channel import translate_rpc_error, unreachable
from swarmnet.worker.session.addresses import Managers

log = structlog.get_logger()

ANSWER_TIMEOUT_S: Final = 10.0
"""The limit for the time from Hello to a manager's first word; an election may be going on. It doubles each
time that it is over: if all of a crowd began anew so soon, busy managers would do nothing but let them in."""
LONGEST_ANSWER_S: Final = 160.0
"""What that limit grows to, and the one for the first assignment once a manager has taken the stream."""
FIRST_PAUSE_S: Final = 0.05
LONGEST_PAUSE_S: Final = 2.0
_SHORT_S: Final = 1.0
"""A stream that broke sooner counts as one that failed, so that nothing can make this a busy loop."""
_LEAVE_TIMEOUT_S: Final = 3.0
_MOVED: Final = (
    "If all managers have moved: `swarmnet swarm reconnect ADDRESS` on this host, with one of theirs"
)

Answering: TypeAlias = Callable[[dispatcher.Question], Coroutine[Any, Any, dispatcher.Answer]]
_KEPT_NOTICES: Final = 64


async def unexplained(address: str, error: Unavailable) -> SwarmnetError:
    del address
    return error


class Session:
    """`connect` opens a channel to an address, `hello` describes this node as it is then.

    `answer` looks up what is asked of it; `explain` may know more of why there was no stream to an address.
    `sign` signs with the key that the hello names.
    """

    def __init__(
        self,
        managers: Managers,
        connect: Callable[[str], grpc.aio.Channel],
        hello: Callable[[], dispatcher.Hello],
        assigned: Callable[[dispatcher.Assignment], None],
        rng: random.Random,
        *,
        answer: Answering,
        explain: Callable[[str, Unavailable], Awaitable[SwarmnetError]] = unexplained,
        sign: Callable[[bytes], bytes] = lambda message: b"",
    ) -> None:
        self._managers = managers
        self._explain = explain
        self._sign = sign
        self._connect = connect
        self._hello = hello
        self._assigned = assigned
        self._rng = rng
        self._answer = answer
        self._news = News()
        self._life = secrets.token_bytes(8)
        self._stream: Outgoing | None = None
        self._limit: asyncio.Timeout | None = None
        self._patience_s = ANSWER_TIMEOUT_S
        self._hurry = asyncio.Event()
        """Neither a pause nor a stream is to be waited for."""
        self._done = asyncio.Event()
        self._connected = ""
        self._failures: dict[str, SwarmnetError] = {}
        """Why there was no stream the last time, by the manager's address."""
        self.established = asyncio.Event()
        """Set from the first assignment on."""
        self.decided = asyncio.Event()
        """Set from then on, too, and once trying again cannot help."""

    @property
    def manager_id(self) -> str:
        """The manager that the stream leads to, or its address if nobody has said whose that is; empty while
        there is no stream."""
        return self._managers.node_id_at(self._connected) or self._connected

    @property
    def refusal(self) -> SwarmnetError | None:
        """What a manager said instead of an assignment."""
        return next((each for each in self._failures.values() if not isinstance(each, Unavailable)), None)

    @property
    def last_error(self) -> str:
        """Why there is no stream: what a manager said counts more than that others cannot be reached."""
        all_ = self._failures.values()
        said = next((each for each in all_ if type(each) is not Unavailable), None)  # NoLeader, for one
        if (shown := self.refusal or said) is not None:
            return shown.message
        return next((f"{each.message}. {_MOVED}" for each in all_), "")

    @property
    def address(self) -> str:
        """The address of the manager that the stream leads to; empty while there is none."""
        return self._connected

    def report(self, statuses: Mapping[str, dispatcher.TaskStatus], keys: dispatcher.KeyReport) -> None:
        """The whole of it, by task id; what the managers have not heard yet is sent."""
        self._news.statuses, self._news.keys = dict(statuses), keys
        self._tell()

    def describe(self, capabilities: types.NodeCapabilities) -> None:
        """What this node can do has changed."""
        capabilities.cluster_version = CURRENT
        self._news.capabilities = capabilities
        self._tell()

    def notice(self, notices: Iterable[dispatcher.NodeNotice]) -> None:
        """Tell the managers what operators should know of; the oldest are dropped if nobody can be told."""
        self._news.notices.extend(notices)
        self._tell()

    async def run(self) -> dispatcher.Removed | None:
        """Returns when the managers say that this node is removed, or when `leave` was called."""
        try:
            return await self._run()
        finally:
            self._done.set()

    def renew(self) -> None:
        """Open another stream at once, with another hello: this host has another address, or managers do."""
        self._hurry.set()
        if self._limit is not None:
            self._limit.reschedule(asyncio.get_running_loop().time())

    async def leave(self) -> bool:
        """Tell the managers. False: none could be reached, and they find out by themselves."""
        was_connected = bool(self._connected)
        self._news.leaving = True
        self._hurry.set()
        self._tell()
        try:
            async with asyncio.timeout(_LEAVE_TIMEOUT_S):
                await self._done.wait()
        except TimeoutError:
            return False
        return was_connected

    def _tell(self) -> None:
        if self._stream is not None:
            self._stream.wake()

    async def _run(self) -> dispatcher.Removed | None:
        """Tries the managers in rounds: each one once, then a pause. After a stream that lasted, a round
        begins at once."""
        last, pause_s = "", FIRST_PAUSE_S
        while not self._news.leaving:
            places = {each.address: each for each in self._managers.order(last)}
            self._failures = {address: each for address, each in self._failures.items() if address in places}
            ports: set[Port] = set()
            async with aclosing(probe_addresses(places)) as round_:
                async for last, port in round_:
                    ports.add(port)
                    began = asyncio.get_running_loop().time()
                    removed = await self._try(places[last], port)
                    if removed is not None or self._news.leaving:
                        return removed
                    lasted_s = asyncio.get_running_loop().time() - began if self._connected else 0.0
                    self._connected = ""
                    if lasted_s > _SHORT_S:
                        pause_s = FIRST_PAUSE_S
                        break
                else:
                    if Port.WORTH_TRYING not in ports:  # whoever listens next is still reading its state
                        self._patience_s = max(self._patience_s, 2 * ANSWER_TIMEOUT_S)
                    await self._pause(pause_s)
                    pause_s = min(2 * pause_s, LONGEST_PAUSE_S)
        return None

    async def _try(self, place: dispatcher.ManagerAddress, port: Port) -> dispatcher.Removed | None:
        """Opens one stream there, unless nobody listens. None: it broke, or there was none."""
        if port is not Port.WORTH_TRYING:  # a channel and its TLS would only find the same, at a high price
            self._log_failure(place.address, unreachable(place.address, port))
            return None
        try:
            return await self._visit(place)
        except SwarmnetError as error:
            is_expected = bool(place.node_id)  # where one was before, another swarm's may be by now
            if isinstance(error, Unavailable) and is_expected and not self._connected:
                error = await self._explain(place.address, error)
            self._log_failure(place.address, error)
            return None

    async def _pause(self, longest_s: float) -> None:
        """Longer each time, and not the same for every worker of a swarm that lost its managers."""
        try:
            async with asyncio.timeout(longest_s * self._rng.uniform(0.5, 1)):
                await self._hurry.wait()
        except TimeoutError:
            return
        self._hurry.clear()

    async def _visit(self, place: dispatcher.ManagerAddress) -> dispatcher.Removed | None:
        """Keeps one stream until it breaks. None: the manager ended it."""
        self._hurry.clear()
        async with self._connect(place.address) as channel:
            opener, stream = Opener(secrets.token_bytes(32)), Outgoing(self._news, self._answer)
            hello = self._hello()
            hello.key_offer, hello.proof = opener.public, self._sign(proof_message(opener.public))
            hello.capabilities.cluster_version = CURRENT
            hello.life, hello.spoken = self._life, self._news.spoken
            call = preserve_status(
                dispatcher_pb2_grpc.DispatcherStub(channel).Session(stream.messages(hello))
            )
            self._stream, limit_s = stream, self._patience_s
            try:
                async with asyncio.timeout(limit_s) as self._limit:
                    await call.initial_metadata()
                    self._allow(limit_s := LONGEST_ANSWER_S)
                    async for message in call:
                        self._allow(None)
                        if message.HasField("removed"):
                            return message.removed
                        if message.HasField("question"):
                            stream.inquiries.ask(message.question)
                        elif message.HasField("blob"):
                            opener.take(message.blob)
                        else:
                            self._take(place, opener.opened(message.assignment))
            except TimeoutError:
                if self._hurry.is_set():
                    return None
                self._patience_s = min(2 * self._patience_s, LONGEST_ANSWER_S)
                raise Unavailable(f"{place.address} gave no assignment in {limit_s:g} s") from None
            except grpc.aio.AioRpcError as error:
                raise translate_rpc_error(error, place.address) from None
            finally:
                self._stream = self._limit = None
                stream.end()
                call.cancel()
        return None

    def _allow(self, wait_s: float | None) -> None:
        """Gives the stream so much time from now on, unless it is to end at once."""
        if self._limit is not None and not self._hurry.is_set():
            self._limit.reschedule(None if wait_s is None else asyncio.get_running_loop().time() + wait_s)

    def _take(self, place: dispatcher.ManagerAddress, assignment: dispatcher.Assignment) -> None:
        if not self._connected:
            log.info("session established", manager=place.address)
            self._connected, self._patience_s = place.address, ANSWER_TIMEOUT_S
            self._failures.clear()
        if assignment.heartbeat_period_ms:
            self._news.heartbeat_s = assignment.heartbeat_period_ms / 1000
        if self._stream is not None:
            self._stream.accept()
        self._assigned(assignment)
        self.established.set()
        self.decided.set()

    def _log_failure(self, address: str, error: SwarmnetError) -> None:
        before = self._failures.pop(address, None)
        if before is None or error.message != before.message:
            log.warning("no session", manager=address, error=error.message)
        self._failures = {address: error, **self._failures}
        if isinstance(error, InvalidArgument):  # for as long as this node is as it is
            self.decided.set()


@dataclass(slots=True)
class News:
    """What this node has to say, whichever manager hears it. `heartbeat_s` is what the last one asked for."""

    statuses: Mapping[str, dispatcher.TaskStatus] = field(default_factory=dict)
    keys: dispatcher.KeyReport | None = None
    capabilities: types.NodeCapabilities | None = None
    notices: deque[dispatcher.NodeNotice] = field(default_factory=lambda: deque(maxlen=_KEPT_NOTICES))
    heartbeat_s: float = HEARTBEAT_PERIOD_S
    leaving: bool = False
    spoken: int = 0
    """Messages so far, without hellos."""


class Outgoing:
    """`messages` is what the stream sends, until `end`."""

    def __init__(self, news: News, answer: Answering) -> None:
        self._news = news
        self._wake = asyncio.Event()
        self._ended = asyncio.Event()
        self._told = _Told()
        self._accepted = False
        self.inquiries = _Inquiries(answer, self.wake)

    def wake(self) -> None:
        """There is something to say, or something is due earlier."""
        self._wake.set()

    def accept(self) -> None:
        """The manager has given an assignment: it takes notices, and may want heartbeats more often."""
        self._accepted = True
        self.wake()

    def end(self) -> None:
        """The stream is over: nothing is taken for it any more."""
        self._ended.set()
        self.inquiries.forget()
        self.wake()

    async def messages(self, hello: dispatcher.Hello) -> AsyncIterator[dispatcher.WorkerMessage]:
        """Hello, then what is new, and a heartbeat whenever nothing else was said for a period.

        The period counts from the last message, so that whatever else wakes this cannot put a heartbeat off.
        """
        clock = asyncio.get_running_loop().time
        self._told.capabilities = hello.capabilities
        yield dispatcher.WorkerMessage(hello=hello)
        sent_at = clock()
        while not self._ended.is_set() and not self._news.leaving:
            self._wake.clear()
            for message in self._unheard():
                self._news.spoken += 1
                yield message
                sent_at = clock()
                if self._ended.is_set():
                    return
            if clock() >= sent_at + self._news.heartbeat_s:
                self._news.spoken += 1
                yield dispatcher.WorkerMessage(heartbeat=dispatcher.Heartbeat())
                sent_at = clock()
            with suppress(TimeoutError):
                async with asyncio.timeout_at(sent_at + self._news.heartbeat_s):
                    await self._wake.wait()
        if not self._ended.is_set():
            yield dispatcher.WorkerMessage(leave=dispatcher.Leave())

    def _unheard(self) -> Iterator[dispatcher.WorkerMessage]:
        """What this manager has not been told yet."""
        news, known = self._news, self._told
        changed = [
            status for task_id, status in news.statuses.items() if known.statuses.get(task_id) != status
        ]
        known.statuses = news.statuses
        if changed:
            yield dispatcher.WorkerMessage(tasks=dispatcher.TaskReport(statuses=changed))
        if news.keys is not None and news.keys != known.keys:
            known.keys = news.keys
            yield dispatcher.WorkerMessage(keys=known.keys)
        if news.capabilities is not None and news.capabilities != known.capabilities:
            known.capabilities = news.capabilities
            yield dispatcher.WorkerMessage(capabilities=known.capabilities)
        for answer in self.inquiries.answers():
            yield dispatcher.WorkerMessage(answer=answer)
        if news.notices and self._accepted:
            telling = list(news.notices)
            yield dispatcher.WorkerMessage(notices=dispatcher.NodeNotices(notices=telling))
            for notice in telling:  # only now they are on their way; else the next stream has them
                with suppress(ValueError):  # dropped meanwhile for newer ones
                    news.notices.remove(notice)


@dataclass(slots=True)
class _Told:
    """What the manager of one stream knows of this node."""

    capabilities: types.NodeCapabilities | None = None
    statuses: Mapping[str, dispatcher.TaskStatus] = field(default_factory=dict)
    keys: dispatcher.KeyReport | None = None


class _Inquiries:
    """What the manager of one stream asked, while it is looked up, and the answers that are ready."""

    def __init__(self, answer: Answering, wake: Callable[[], None]) -> None:
        self._answer, self._wake = answer, wake
        self._under_way: set[asyncio.Task[dispatcher.Answer]] = set()
        self._ready: list[dispatcher.Answer] = []

    def ask(self, question: dispatcher.Question) -> None:
        if len(self._under_way) >= MAX_NODE_QUERIES:
            self._ready.append(
                dispatcher.Answer(id=question.id, error="this node has questions enough to answer")
            )
            self._wake()
            return
        job = asyncio.create_task(self._answer(question))
        self._under_way.add(job)
        job.add_done_callback(self._done)

    def answers(self) -> list[dispatcher.Answer]:
        """The answers that are ready; each one is returned once."""
        ready, self._ready = self._ready, []
        return ready

    def forget(self) -> None:
        """Nobody waits for the answers any more."""
        for job in self._under_way:
            job.cancel()
        self._ready.clear()

    def _done(self, job: asyncio.Task[dispatcher.Answer]) -> None:
        self._under_way.discard(job)
        if not job.cancelled():
            self._ready.append(job.result())
            self._wake()
