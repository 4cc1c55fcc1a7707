"""The outgoing connection to one peer, with reconnection and a diagnosis of connection failures."""

import asyncio
import enum
import errno
import ssl
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import aclosing, suppress
from typing import Final, Protocol

import structlog
from google.protobuf.message import DecodeError

from swarmnet.api.v1 import raft_pb2 as raft
from swarmnet.core.errors import FailedPrecondition
from swarmnet.host.aio.reachability import Port, probe_addresses
from swarmnet.manager.raft.member import Member, from_messages, host_and_port
from swarmnet.manager.raft.storage.snapshot import MAX_SNAPSHOT_BYTES
from swarmnet.manager.raft.transport.connection import Connection
from swarmnet.manager.raft.transport.trust import Judge, check_trust

log = structlog.get_logger()

CONNECT_TIMEOUT_S: Final = 3.0
_RETRY_S: Final = (0.05, 1.0)
_BATCH_BYTES: Final = 2 * 1024 * 1024
"""The size of one frame. The message that reaches it is still added."""
_UNSENT_BYTES: Final = MAX_SNAPSHOT_BYTES + 64 * 1024 * 1024
"""The limit of unsent bytes to a peer: a whole snapshot and what is written meanwhile. Above it the
connection is closed, and the peer catches up later."""

LOCKED_ALERT: Final = bytes((21, 3, 3, 0, 2, 2, 49))
"""The reply of a locked manager to any connection: a fatal access_denied alert (RFC 8446, 5.1 and 6)."""
_LOCKED: Final = "TLSV1_ALERT_ACCESS_DENIED"
_NO_HOST: Final = (errno.EHOSTUNREACH, errno.ENETUNREACH, errno.EHOSTDOWN, errno.ETIMEDOUT)


def unreachable(address: str, reason: str) -> FailedPrecondition:
    """Return the error that refuses a joining manager which the leader cannot reach."""
    return FailedPrecondition(
        f"the leader cannot reach the new manager at {address}: {reason}",
        hint="Give it an address that other managers reach (--advertise-addr), and open its ports.",
    )


class LinkEvents(Protocol):
    """The callbacks of a `Link`."""

    def connected(self, node_id: str) -> None: ...
    def disconnected(self, node_id: str, *, refused: bool) -> None: ...
    def duplicate_found(self, address: str) -> None:
        """Handle a peer's report that it accepts another host, at `address`, as this manager."""

    def announced(self, member: Member) -> None: ...
    def addresses_reported(self, members: Sequence[Member]) -> None: ...


class Link:
    """The outgoing Raft connection to one other manager. It tries each of `addresses`, then sends `hello`.

    `connected` is True once the peer has answered the hello. `moved` is True once the peer has announced
    another address.
    """

    def __init__(
        self,
        addresses: Sequence[Member],
        hello: Callable[[], raft.RaftHello],
        context: Callable[[], ssl.SSLContext],
        events: LinkEvents,
        judge: Judge,
    ) -> None:
        self.member = addresses[0]
        self.connected = self.moved = False
        self.absence = Absence.UNKNOWN
        """The reason why the peer is not connected."""
        self._addresses = addresses
        self._hello = hello
        self._context = context
        self._events = events
        self._judge = judge
        self._connection: Connection | None = None
        self._answered: asyncio.Future[None] | None = None
        self._ended: asyncio.Future[str] | None = None
        self._refused = self._refusal_logged = False
        self._retry_now = asyncio.Event()
        self._task = asyncio.get_running_loop().create_task(
            self._run(), name=f"raft-link-{self.member.node_id}"
        )

    @staticmethod
    async def probe(member: Member, context: ssl.SSLContext) -> None:
        """Test a connection to the member. Raise OSError or TimeoutError unless it proves its identity."""
        connection = await _connect(member, context, _NullHandler())
        connection.abort("reached")

    def update_addresses(self, addresses: Sequence[Member]) -> bool:
        """Report whether this Raft connection can be kept now that the peer has these addresses.

        A connected link adopts the list, for use when it next reconnects.
        """
        if not self.connected:
            return addresses == self._addresses
        self._addresses = addresses
        return self.member == addresses[0] or (self.member in addresses and not self.moved)

    def send(self, frames: Iterable[bytes]) -> None:
        """Send encoded batches of Raft messages to the peer. Drop them if it is not connected."""
        if not self.connected or self._connection is None or not check_trust(self._connection, self._judge):
            return
        for each in frames:
            self._connection.write_raw(each)
        if self._connection.unsent_bytes > _UNSENT_BYTES:
            self._connection.abort("the peer is not reading")

    def retry_now(self) -> None:
        """Skip the reconnection delay, because the peer has just connected to this manager."""
        self._retry_now.set()

    def close(self) -> None:
        self._task.cancel()
        if self._connection is not None:
            self._connection.abort("closed here")
        if self.connected:
            self._down()

    async def ended(self) -> None:
        await asyncio.wait([self._task])
        if self._ended is not None and self._connection is not None:
            await self._ended

    # connection.Handler

    def opened(self, connection: Connection) -> None:
        self._connection = connection
        if check_trust(connection, self._judge):
            connection.write(self._hello())

    def frame(self, connection: Connection, raw: bytes) -> None:
        try:
            welcome = raft.RaftWelcome.FromString(raw)
        except DecodeError as error:
            raise ValueError("the Raft peer sent a malformed handshake reply (RaftWelcome)") from error
        self._refused = welcome.refused
        if welcome.rival:
            connection.end(f"the peer accepts another host as this manager, at {welcome.rival}")
            self._events.duplicate_found(welcome.rival)
        self._events.addresses_reported(from_messages(welcome.known))
        if welcome.refused or welcome.wait:
            connection.end(
                "the peer says this manager is not a member" if welcome.refused else "the peer is not ready"
            )
        elif self._answered is not None and not self._answered.done():
            self._answered.set_result(None)

    def read_finished(self, connection: Connection) -> None: ...

    def closed(self, connection: Connection, reason: str) -> None:
        self._connection = None
        if self._ended is not None and not self._ended.done():
            self._ended.set_result(reason)

    # Private methods

    async def _run(self) -> None:
        pause_s = _RETRY_S[0]
        while True:
            reason = await self._try_addresses()
            if self.connected:
                log.info("manager disconnected", node=self.member.node_id, reason=reason)
                self._down()
                pause_s = _RETRY_S[0]
            else:
                self._log_failure(reason)
            await self._pause(pause_s)
            pause_s = min(pause_s * 2, _RETRY_S[1])

    async def _pause(self, pause_s: float) -> None:
        self._retry_now.clear()
        with suppress(TimeoutError):
            async with asyncio.timeout(pause_s):
                await self._retry_now.wait()

    async def _try_addresses(self) -> str:
        """Try each address until one connects, and wait for that connection to end. Return the reason."""
        likeliest, *others = self._addresses
        if not others:
            return await self._try_address(likeliest)
        targets: dict[str, Member] = {}
        for each in self._addresses:
            targets.setdefault(each.raft_address, each)
        failures: dict[str, tuple[str, Absence, bool]] = {}
        async with aclosing(probe_addresses(targets)) as probes:
            async for address, port in probes:
                self.absence, reason = Absence.SILENT, str(port)
                if port is not Port.SILENT:
                    reason = await self._try_address(targets[address])
                if self.connected:
                    return reason
                failures[address] = reason, self.absence, self._refused
        # other addresses may have been reassigned
        reason, self.absence, self._refused = failures[likeliest.raft_address]
        return reason

    async def _try_address(self, target: Member) -> str:
        """Connect to one address and wait until the connection ends. Return the reason."""
        loop = asyncio.get_running_loop()
        self._answered, self._ended = loop.create_future(), loop.create_future()
        self._refused = False
        try:
            connection = await _connect(target, self._context(), self)
        except (OSError, TimeoutError) as error:
            self.absence = absence_of(error)
            return str(error) or f"no answer within {CONNECT_TIMEOUT_S} s"
        await asyncio.wait(
            (self._answered, self._ended), timeout=CONNECT_TIMEOUT_S, return_when=asyncio.FIRST_COMPLETED
        )
        if self._answered.done():
            self._up(target)
        elif not self._ended.done():
            connection.abort(f"no answer within {CONNECT_TIMEOUT_S} s")
        reason = await asyncio.shield(self._ended)
        self.absence = Absence.REFUSES if self._refused else Absence.UNKNOWN
        return reason

    def _log_failure(self, reason: str) -> None:
        """Log a failed attempt. Warn once about a rejection, which means that this manager was removed."""
        if (self._refused or self.absence is Absence.UNTRUSTED) and not self._refusal_logged:
            log.warning("refused by another manager", node=self.member.node_id, reason=reason)
            self._refusal_logged = True
        else:
            log.debug("cannot connect to manager", node=self.member.node_id, reason=reason)

    def _up(self, target: Member) -> None:
        has_moved, self.member = target != self.member, target
        self.connected, self._refusal_logged = True, False
        log.info("manager connected", node=self.member.node_id, address=self.member.raft_address)
        self._events.connected(self.member.node_id)
        if has_moved:
            self._events.announced(target)

    def _down(self) -> None:
        self.connected = False
        self._events.disconnected(self.member.node_id, refused=self._refused)


class _NullHandler:
    """A handler that ignores all events, for test connections."""

    def opened(self, connection: Connection) -> None: ...
    def frame(self, connection: Connection, raw: bytes) -> None: ...
    def read_finished(self, connection: Connection) -> None: ...
    def closed(self, connection: Connection, reason: str) -> None: ...


async def _connect(member: Member, context: ssl.SSLContext, handler: Link | _NullHandler) -> Connection:
    host, port = host_and_port(member.raft_address)
    async with asyncio.timeout(CONNECT_TIMEOUT_S):
        _, connection = await asyncio.get_running_loop().create_connection(
            lambda: Connection(handler), host, port, ssl=context, server_hostname=member.node_id
        )
    return connection


def batches(messages: Sequence[raft.RaftMessage]) -> Iterator[bytes]:
    """Yield the messages, in order, as encoded RaftBatches of limited size."""
    parts: list[bytes] = []
    size = 0
    for message in messages:
        batch = raft.RaftBatch()
        batch.messages.add().CopyFrom(message)  # `append` and `ByteSize` would each encode it once more
        parts.append(batch.SerializeToString())
        size += len(parts[-1])
        if size >= _BATCH_BYTES:
            yield b"".join(parts)
            parts, size = [], 0
    if parts:
        yield b"".join(parts)


class Absence(enum.IntEnum):
    """The reason why a peer is not connected. The values match RaftAbsence in the API."""

    UNKNOWN = 0
    SILENT = 1
    STOPPED = 2
    LOCKED = 3
    REFUSES = 4
    UNTRUSTED = 5


def absence_of(error: Exception) -> Absence:
    """Classify a connection error as a reason for the peer's absence."""
    if isinstance(error, ssl.SSLCertVerificationError):
        return Absence.UNTRUSTED
    if isinstance(error, ssl.SSLError):
        return Absence.LOCKED if error.reason == _LOCKED else Absence.UNKNOWN
    if isinstance(error, ConnectionRefusedError):
        return Absence.STOPPED
    if isinstance(error, TimeoutError) or (isinstance(error, OSError) and error.errno in _NO_HOST):
        return Absence.SILENT
    return Absence.UNKNOWN
