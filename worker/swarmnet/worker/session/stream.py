"""The worker's end of its dispatcher stream: assignments come down, reports and heartbeats go up.

When the stream breaks, another manager is tried immediately. Tasks and traffic are unaffected.

Each stream has its own sender (`Outgoing`). gRPC keeps pulling messages after a manager has ended a stream,
and a shared sender would lose the answers and notices meant for the next stream.
"""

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
from swarmnet.core.compat.version import CURRENT, check_swarm_supported
from swarmnet.core.differences import changed_keys
from swarmnet.core.errors import InvalidArgument, SwarmnetError, Unavailable
from swarmnet.core.identity.session_proof import proof_message
from swarmnet.core.limits import HEARTBEAT_PERIOD_S, MAX_NODE_QUERIES
from swarmnet.core.network.keys.key_chain import Opener
from swarmnet.core.orchestrator.leader_contact import Connected, Contact, contact_after
from swarmnet.host.aio.jobs import Jobs
from swarmnet.host.aio.reachability import Port, probe_addresses
from swarmnet.host.aio.streams import preserve_status
from swarmnet.host.node.channel import translate_rpc_error, unreachable
from swarmnet.worker.session.addresses import KnownManagers

log = structlog.get_logger()

ANSWER_TIMEOUT_S: Final = 10.0
"""The initial timeout from Hello to a manager's first reply, long enough for an election.

It doubles at each expiry, so that a reconnect storm does not keep busy managers from making progress.
"""
LONGEST_ANSWER_S: Final = 160.0
"""The upper bound of that timeout, and the timeout for the first assignment on an accepted stream."""
FIRST_PAUSE_S: Final = 0.05
LONGEST_PAUSE_S: Final = 2.0
_SHORT_S: Final = 1.0
"""A stream that ends sooner counts as a failure, which prevents a busy reconnect loop."""
_PING: Final = "/swarmnet.Unimplemented/Ping"
"""A method that managers answer without authorizing it. A session outlives the certificate with which it
connected, so a real method could be delayed, refused and recorded as a security event."""
_LEAVE_TIMEOUT_S: Final = 3.0
_PATH_HINT: Final = (
    "Check that no firewall blocks its port. "
    "If all managers have moved, run `swarmnet swarm reconnect ADDRESS` on this host"
)
_CLOSED_HINT: Final = "The manager may be stopped or locked: run `swarmnet info` on its host"

Answering: TypeAlias = Callable[[dispatcher.Question], Coroutine[Any, Any, dispatcher.Answer]]
_PROGRESS_S: Final = 1.0
"""The time between reports that a query is still in progress."""
_MAX_NOTICES: Final = 64


class Session:
    """Keeps one dispatcher stream open to any manager.

    `connect` opens a channel to an address, `hello` builds the node's current Hello, and `sign` signs with
    the key named in it. `assigned` receives assignments, `answer` handles node queries, and `explain` may
    refine a connection error. `set_contact` learns the outcome of each attempt.
    """

    def __init__(
        self,
        managers: KnownManagers,
        connect: Callable[[str], grpc.aio.Channel],
        hello: Callable[[], dispatcher.Hello],
        assigned: Callable[[dispatcher.Assignment], None],
        rng: random.Random,
        *,
        answer: Answering,
        explain: Callable[[str, Unavailable], Awaitable[SwarmnetError]],
        sign: Callable[[bytes], bytes],
        set_contact: Callable[[Contact], None],
    ) -> None:
        self._set_contact = set_contact
        self._managers = managers
        self._explain = explain
        self._sign = sign
        self._connect = connect
        self._hello = hello
        self._assigned = assigned
        self._rng = rng
        self._answer = answer
        self._state = NodeState()
        self._life = secrets.token_bytes(8)
        self._stream: Outgoing | None = None
        self._channel: grpc.aio.Channel | None = None
        self._timeout: asyncio.Timeout | None = None
        self._answer_timeout_s = ANSWER_TIMEOUT_S
        self._interrupt = asyncio.Event()
        """Set to cut short the current stream or pause."""
        self._done = asyncio.Event()
        self._connected = ""
        self._failures: dict[str, SwarmnetError] = {}
        """The last connection error for each manager address."""
        self.established = asyncio.Event()
        """Set once the first assignment has arrived."""
        self.decided = asyncio.Event()
        """Set once the first assignment has arrived, or retrying cannot succeed."""

    @property
    def manager_id(self) -> str:
        """The connected manager's node id, or its address if the id is unknown; empty without a stream."""
        return self._managers.node_id_at(self._connected) or self._connected

    @property
    def refusal(self) -> SwarmnetError | None:
        """The error with which a manager refused the session, if one did."""
        return next((each for each in self._failures.values() if not isinstance(each, Unavailable)), None)

    @property
    def last_error(self) -> str:
        """The reason why no manager is connected, preferring a manager's own error to a network error."""
        all_ = self._failures.values()
        replied = next((each for each in all_ if type(each) is not Unavailable), None)  # such as NoLeader
        if (refusal := self.refusal) is not None:
            return ". ".join(filter(None, (refusal.message, refusal.hint)))
        if replied is not None:
            return replied.message
        if closed := next((each for each in all_ if each.details.get("port") == Port.CLOSED.name), None):
            return f"{closed.message}. {_CLOSED_HINT}. {_PATH_HINT}"
        return next((f"{each.message}. {_PATH_HINT}" for each in all_), "")

    @property
    def address(self) -> str:
        """The connected manager's address; empty without a stream."""
        return self._connected

    def report(self, statuses: Mapping[str, dispatcher.TaskStatus], keys: dispatcher.KeyReport) -> None:
        """Set the complete task statuses and key report. Only changes are sent to the manager."""
        self._state.statuses, self._state.keys = dict(statuses), keys
        self._wake_sender()

    def describe(self, capabilities: types.NodeCapabilities) -> None:
        """Set the node's capabilities, which are sent to the manager if they changed."""
        capabilities.cluster_version = CURRENT
        self._state.capabilities = capabilities
        self._wake_sender()

    def notice(self, notices: Iterable[dispatcher.NodeNotice]) -> None:
        """Queue node events to send to a manager. The oldest are dropped if too many are waiting.

        Those about paths are dropped without a session: they would arrive when the outage is over.
        """
        self._state.notices.extend(each for each in notices if self._connected or each.action != "path")
        self._wake_sender()

    async def run(self) -> dispatcher.Removed | None:
        """Keep a stream open. Return the managers' removal message, or None after `leave`."""
        try:
            return await self._run()
        finally:
            self._done.set()

    async def ping(self) -> None:
        """Wait for a round trip on the session's connection, or until a dead one has ended the session."""
        if not self._connected:
            return
        if self._channel is not None:
            check: grpc.aio.UnaryUnaryMultiCallable[bytes, bytes] = self._channel.unary_unary(_PING)
            if await check(b"", timeout=ANSWER_TIMEOUT_S).code() is grpc.StatusCode.UNIMPLEMENTED:
                return
        await asyncio.sleep(_SHORT_S)

    def renew(self) -> None:
        """Reconnect immediately with a new Hello, because this host's or the managers' addresses changed."""
        self._interrupt.set()
        if self._timeout is not None:
            self._timeout.reschedule(asyncio.get_running_loop().time())

    async def leave(self) -> bool:
        """Send Leave and end the session. Report whether a manager was connected to receive it."""
        was_connected = bool(self._connected)
        self._state.leaving = True
        self._interrupt.set()
        self._wake_sender()
        try:
            async with asyncio.timeout(_LEAVE_TIMEOUT_S):
                await self._done.wait()
        except TimeoutError:
            return False
        return was_connected

    def _wake_sender(self) -> None:
        if self._stream is not None:
            self._stream.wake()

    async def _run(self) -> dispatcher.Removed | None:
        """Connect to each manager in turn, with backoff between rounds that a long-lived stream resets.

        Return the managers' removal message, or None once this node leaves.
        """
        last, pause_s = "", FIRST_PAUSE_S
        while not self._state.leaving:
            managers = {each.address: each for each in self._managers.order(last)}
            self._failures = {
                address: each for address, each in self._failures.items() if address in managers
            }
            ports: set[Port] = set()
            async with aclosing(probe_addresses(managers)) as round_:
                async for last, port in round_:
                    ports.add(port)
                    began = asyncio.get_running_loop().time()
                    removed = await self._try_manager(managers[last], port)
                    if removed is not None or self._state.leaving:
                        return removed
                    lasted_s = asyncio.get_running_loop().time() - began if self._connected else 0.0
                    self._connected = ""
                    self._set_contact(contact_after(self._failures.values()))
                    if lasted_s > _SHORT_S:
                        pause_s = FIRST_PAUSE_S
                        break
                else:
                    # the next manager to listen will still be loading its state
                    if Port.WORTH_TRYING not in ports:
                        self._answer_timeout_s = max(self._answer_timeout_s, 2 * ANSWER_TIMEOUT_S)
                    await self._pause(pause_s)
                    pause_s = min(2 * pause_s, LONGEST_PAUSE_S)
        return None

    async def _try_manager(self, manager: dispatcher.ManagerAddress, port: Port) -> dispatcher.Removed | None:
        """Run one stream to a manager, if its port is open. Return None unless the node was removed."""
        if port is not Port.WORTH_TRYING:  # a TLS channel would fail in the same way, at a higher cost
            self._log_failure(
                manager.address, unreachable(manager.address, port).with_details(port=port.name)
            )
            return None
        try:
            return await self._run_stream(manager)
        except SwarmnetError as error:
            is_expected = bool(manager.node_id)  # a former address may belong to another swarm by now
            if isinstance(error, Unavailable) and is_expected and not self._connected:
                error = await self._explain(manager.address, error)
            self._log_failure(manager.address, error)
            return None

    async def _pause(self, longest_s: float) -> None:
        """Wait for the backoff time, with jitter so that workers do not reconnect in step."""
        try:
            async with asyncio.timeout(longest_s * self._rng.uniform(0.5, 1)):
                await self._interrupt.wait()
        except TimeoutError:
            return
        self._interrupt.clear()

    async def _run_stream(self, manager: dispatcher.ManagerAddress) -> dispatcher.Removed | None:
        """Open a stream and process it until it ends. Return None unless the node was removed."""
        self._interrupt.clear()
        async with self._connect(manager.address) as channel:
            opener, stream = Opener(secrets.token_bytes(32)), Outgoing(self._state, self._answer)
            hello = self._hello()
            hello.key_offer, hello.proof = opener.public, self._sign(proof_message(opener.public))
            hello.capabilities.cluster_version, hello.deltas = CURRENT, True
            hello.life, hello.spoken = self._life, self._state.spoken
            call = preserve_status(
                dispatcher_pb2_grpc.DispatcherStub(channel).Session(stream.messages(hello))
            )
            self._channel, self._stream, limit_s = channel, stream, self._answer_timeout_s
            try:
                async with asyncio.timeout(limit_s) as self._timeout:
                    await call.initial_metadata()
                    self._set_timeout(limit_s := LONGEST_ANSWER_S)
                    async for message in call:
                        self._set_timeout(None)
                        if message.HasField("removed"):
                            return message.removed
                        if message.HasField("question"):
                            stream.queries.ask(message.question)
                        elif message.HasField("blob"):
                            opener.take(message.blob)
                        else:
                            self._on_assignment(manager, opener.opened(message.assignment))
            except TimeoutError:
                if self._interrupt.is_set():
                    return None
                self._answer_timeout_s = min(2 * self._answer_timeout_s, LONGEST_ANSWER_S)
                raise Unavailable(f"{manager.address} gave no assignment in {limit_s:g} s") from None
            except grpc.aio.AioRpcError as error:
                raise translate_rpc_error(error, manager.address) from None
            finally:
                self._channel = self._stream = self._timeout = None
                stream.end()
                call.cancel()
        return None

    def _set_timeout(self, wait_s: float | None) -> None:
        """Time out the dispatcher stream in `wait_s` (None: never), unless it is already being closed."""
        if self._timeout is not None and not self._interrupt.is_set():
            self._timeout.reschedule(None if wait_s is None else asyncio.get_running_loop().time() + wait_s)

    def _on_assignment(self, manager: dispatcher.ManagerAddress, assignment: dispatcher.Assignment) -> None:
        check_swarm_supported(assignment.cluster_version)
        if not self._connected:
            log.info("session established", manager=manager.address)
            self._connected, self._answer_timeout_s = manager.address, ANSWER_TIMEOUT_S
            self._failures.clear()
            self._set_contact(Connected())
        if assignment.heartbeat_period_ms:
            self._state.heartbeat_s = assignment.heartbeat_period_ms / 1000
        if self._stream is not None:
            self._stream.accept()
        self._assigned(assignment)
        self.established.set()
        self.decided.set()

    def _log_failure(self, address: str, error: SwarmnetError) -> None:
        before = self._failures.pop(address, None)
        if before is None or error.message != before.message:
            log.warning("no session", manager=address, error=error.message, hint=error.hint)
        self._failures = {address: error, **self._failures}
        if isinstance(error, InvalidArgument):  # retrying cannot help until this node changes
            self.decided.set()


@dataclass(slots=True)
class NodeState:
    """The state that this worker reports to managers, kept across reconnects. Managers set `heartbeat_s`."""

    statuses: Mapping[str, dispatcher.TaskStatus] = field(default_factory=dict)
    keys: dispatcher.KeyReport | None = None
    capabilities: types.NodeCapabilities | None = None
    notices: deque[dispatcher.NodeNotice] = field(default_factory=lambda: deque(maxlen=_MAX_NOTICES))
    heartbeat_s: float = HEARTBEAT_PERIOD_S
    leaving: bool = False
    spoken: int = 0
    """The number of messages sent by this process, excluding Hellos."""


class Outgoing:
    """The worker's sending side of one dispatcher stream. `messages` yields until `end` is called."""

    def __init__(self, state: NodeState, answer: Answering) -> None:
        self._state = state
        self._wake = asyncio.Event()
        self._ended = asyncio.Event()
        self._sent = _Sent()
        self._accepted = False
        self.queries = _Queries(answer, self.wake)

    def wake(self) -> None:
        """Check again for messages to send and for the next heartbeat."""
        self._wake.set()

    def accept(self) -> None:
        """Record that the manager accepted the session: send queued events and apply its heartbeat period."""
        self._accepted = True
        self.wake()

    def end(self) -> None:
        """Stop sending, and cancel the queries in progress."""
        self._ended.set()
        self.queries.forget()
        self.wake()

    async def messages(self, hello: dispatcher.Hello) -> AsyncIterator[dispatcher.WorkerMessage]:
        """Yield Hello, then each change, and a heartbeat after each period without a message.

        The period counts from the last message sent, so that wake-ups cannot postpone a heartbeat.
        """
        clock = asyncio.get_running_loop().time
        self._sent.capabilities = hello.capabilities
        yield dispatcher.WorkerMessage(hello=hello)
        sent_at = clock()
        while not self._ended.is_set() and not self._state.leaving:
            self._wake.clear()
            for message in self._unsent():
                self._state.spoken += 1
                yield message
                sent_at = clock()
                if self._ended.is_set():
                    return
            if clock() >= sent_at + self._state.heartbeat_s:
                self._state.spoken += 1
                yield dispatcher.WorkerMessage(heartbeat=dispatcher.Heartbeat())
                sent_at = clock()
            with suppress(TimeoutError):
                async with asyncio.timeout_at(sent_at + self._state.heartbeat_s):
                    await self._wake.wait()
        if not self._ended.is_set():
            yield dispatcher.WorkerMessage(leave=dispatcher.Leave())

    def _unsent(self) -> Iterator[dispatcher.WorkerMessage]:
        """Yield the messages that bring this stream's manager up to date."""
        state, known = self._state, self._sent
        changed = [state.statuses[id_] for id_ in changed_keys(state.statuses, known.statuses)]
        known.statuses = state.statuses
        if changed:
            yield dispatcher.WorkerMessage(tasks=dispatcher.TaskReport(statuses=changed))
        if state.keys is not None and state.keys != known.keys:
            known.keys = state.keys
            yield dispatcher.WorkerMessage(keys=known.keys)
        if state.capabilities is not None and state.capabilities != known.capabilities:
            known.capabilities = state.capabilities
            yield dispatcher.WorkerMessage(capabilities=known.capabilities)
        for answer in self.queries.answers():
            yield dispatcher.WorkerMessage(answer=answer)
        if state.notices and self._accepted:
            batch = list(state.notices)
            yield dispatcher.WorkerMessage(notices=dispatcher.NodeNotices(notices=batch))
            for notice in batch:  # dequeued only once sent, so that the next stream can retry
                with suppress(ValueError):  # already displaced by newer ones
                    state.notices.remove(notice)


@dataclass(slots=True)
class _Sent:
    """The node state that was already sent on one dispatcher stream, so that only changes follow."""

    capabilities: types.NodeCapabilities | None = None
    statuses: Mapping[str, dispatcher.TaskStatus] = field(default_factory=dict)
    keys: dispatcher.KeyReport | None = None


class _Queries:
    """A manager's queries to this node on one stream: those in progress, and the answers ready to send."""

    def __init__(self, answer: Answering, wake: Callable[[], None]) -> None:
        self._answer, self._wake = answer, wake
        self._in_progress = Jobs()
        self._ready: list[dispatcher.Answer] = []

    def ask(self, question: dispatcher.Question) -> None:
        if len(self._in_progress) >= MAX_NODE_QUERIES:
            self._ready.append(
                dispatcher.Answer(id=question.id, error="this node has too many queries in progress")
            )
            self._wake()
            return
        self._in_progress.start(self._run(question))

    def answers(self) -> list[dispatcher.Answer]:
        """Remove and return the answers that are ready."""
        ready, self._ready = self._ready, []
        return ready

    def forget(self) -> None:
        """Cancel the manager's queries that are in progress, and discard the unsent answers."""
        self._in_progress.cancel_nowait()
        self._ready.clear()

    async def _run(self, question: dispatcher.Question) -> None:
        reporting = Jobs()
        if question.is_disk_work:
            reporting.start(self._report_progress(question.id))
        try:
            self._send(await self._answer(question))
        finally:
            reporting.cancel_nowait()

    async def _report_progress(self, question_id: int) -> None:
        while True:
            await asyncio.sleep(_PROGRESS_S)
            self._send(dispatcher.Answer(id=question_id, in_progress=True))

    def _send(self, answer: dispatcher.Answer) -> None:
        self._ready.append(answer)
        self._wake()
