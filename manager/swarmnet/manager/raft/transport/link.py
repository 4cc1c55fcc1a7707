"""The connection to one peer, opened again whenever it breaks; and why there is none, as far as it shows."""

from __future__ import annotations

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
from swarmnet.host.reachability import Port, in_reach
from swarmnet.manager.raft.member import Member, from_messages, host_and_port
from swarmnet.manager.raft.storage.snapshot import MAX_SNAPSHOT_BYTES
from swarmnet.manager.raft.transport.connection import Connection
from swarmnet.manager.raft.transport.trust import Judge, check_trust

log = structlog.get_logger()

CONNECT_S: Final = 3.0
_RETRY_S: Final = (0.05, 1.0)
_BATCH_BYTES: Final = 2 * 1024 * 1024
"""The size of one frame. The message that reaches it is still added."""
_UNSENT_BYTES: Final = MAX_SNAPSHOT_BYTES + 64 * 1024 * 1024
"""The limit of unsent bytes to a peer: a whole snapshot and what is written meanwhile. Above it the
connection is closed, and the peer catches up later."""
_NOT_BELIEVED: Final = "certificate verify failed"
"""How Python's ssl says that the other end has a certificate of a root unknown here."""

LOCKED_ALERT: Final = bytes((21, 3, 3, 0, 2, 2, 49))
"""What a locked manager says to whoever connects: a fatal alert, access_denied (RFC 8446, 5.1 and 6)."""
_LOCKED: Final = "TLSV1_ALERT_ACCESS_DENIED"
_NO_HOST: Final = (errno.EHOSTUNREACH, errno.ENETUNREACH, errno.EHOSTDOWN, errno.ETIMEDOUT)


def unreachable(address: str, why: str) -> FailedPrecondition:
    """The error for a joiner that is not there: it would count in majorities and be missing in them."""
    return FailedPrecondition(
        f"the leading manager cannot reach the new one at {address}: {why}",
        hint="Give it an address that other managers reach (--advertise-addr), and open its ports.",
    )


class LinkEvents(Protocol):
    """What a link tells."""

    def connected(self, node_id: str) -> None: ...
    def disconnected(self, node_id: str, *, refused: bool) -> None: ...
    def doubled(self, rival: str) -> None:
        """Called when the other manager listens to a second host with this manager's identity, at the address
        `rival`."""

    def announced(self, member: Member) -> None: ...
    def heard_of(self, members: Sequence[Member]) -> None: ...


class Link:
    """For messages from this manager to another one, which is at one of `addresses`; `hello` is sent first.

    `connected` once the other has said welcome; `doubted` since it says that it is elsewhere.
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
        self.connected = self.doubted = False
        self.absence = Absence.UNKNOWN
        """Why it is not connected."""
        self._addresses = addresses
        self._hello = hello
        self._context = context
        self._events = events
        self._judge = judge
        self._connection: Connection | None = None
        self._answered: asyncio.Future[None] | None = None
        self._ended: asyncio.Future[str] | None = None
        self._refused = self._refusal_logged = False
        self._seen = asyncio.Event()
        self._task = asyncio.get_running_loop().create_task(
            self._run(), name=f"raft-link-{self.member.node_id}"
        )

    @staticmethod
    async def reach(member: Member, context: ssl.SSLContext) -> None:
        """OSError or TimeoutError unless it answers there, and is who it is."""
        connection = await _connect(member, context, _Silent())
        connection.abort("reached")

    def goes_on(self, addresses: Sequence[Member]) -> bool:
        """Whether it need not be opened anew, now that these are the places to look at. A connection that
        stays may break later, and is then looked for there."""
        if not self.connected:
            return addresses == self._addresses
        self._addresses = addresses
        return self.member == addresses[0] or (self.member in addresses and not self.doubted)

    def send(self, frames: Iterable[bytes]) -> None:
        """Messages in `batches`."""
        if not self.connected or self._connection is None or not check_trust(self._connection, self._judge):
            return
        for each in frames:
            self._connection.write_raw(each)
        if self._connection.unsent_bytes > _UNSENT_BYTES:
            self._connection.abort("it takes nothing")

    def hurry(self) -> None:
        """Called when the other manager has just connected to this one, so it can be reached."""
        self._seen.set()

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
            raise ValueError("it talks nonsense") from error
        self._refused = welcome.refused
        if welcome.rival:
            connection.end(f"it listens to another host as this manager, at {welcome.rival}")
            self._events.doubled(welcome.rival)
        self._events.heard_of(from_messages(welcome.known))
        if welcome.refused or welcome.wait:
            connection.end("it says this manager is no member" if welcome.refused else "it is not ready")
        elif self._answered is not None and not self._answered.done():
            self._answered.set_result(None)

    def paused(self, connection: Connection) -> None: ...

    def closed(self, connection: Connection, why: str) -> None:
        self._connection = None
        if self._ended is not None and not self._ended.done():
            self._ended.set_result(why)

    # Inside

    async def _run(self) -> None:
        pause_s = _RETRY_S[0]
        while True:
            why = await self._round()
            if self.connected:
                log.info("manager disconnected", node=self.member.node_id, reason=why)
                self._down()
                pause_s = _RETRY_S[0]
            else:
                self._log_failure(why)
            await self._pause(pause_s)
            pause_s = min(pause_s * 2, _RETRY_S[1])

    async def _pause(self, pause_s: float) -> None:
        self._seen.clear()
        with suppress(TimeoutError):
            async with asyncio.timeout(pause_s):
                await self._seen.wait()

    async def _round(self) -> str:
        """Try each place, until there was a connection at one; says why it broke, or there was none."""
        likeliest, *others = self._addresses
        if not others:
            return await self._once(likeliest)
        places: dict[str, Member] = {}
        for each in self._addresses:
            places.setdefault(each.raft_address, each)
        failures: dict[str, tuple[str, Absence, bool]] = {}
        async with aclosing(in_reach(places)) as round_:
            async for address, port in round_:
                self.absence, why = Absence.SILENT, str(port)
                if port is not Port.SILENT:
                    why = await self._once(places[address])
                if self.connected:
                    return why
                failures[address] = why, self.absence, self._refused
        why, self.absence, self._refused = failures[likeliest.raft_address]  # others may be anybody's by now
        return why

    async def _once(self, place: Member) -> str:
        """Connect there, and wait until it breaks; says why it did."""
        loop = asyncio.get_running_loop()
        self._answered, self._ended = loop.create_future(), loop.create_future()
        self._refused = False
        try:
            connection = await _connect(place, self._context(), self)
        except (OSError, TimeoutError) as error:
            self.absence = absence_of(error)
            return str(error) or f"no answer within {CONNECT_S} s"
        await asyncio.wait(
            (self._answered, self._ended), timeout=CONNECT_S, return_when=asyncio.FIRST_COMPLETED
        )
        if self._answered.done():
            self._up(place)
        elif not self._ended.done():
            connection.abort(f"no answer within {CONNECT_S} s")
        why = await asyncio.shield(self._ended)
        self.absence = Absence.REFUSES if self._refused else Absence.UNKNOWN
        return why

    def _log_failure(self, why: str) -> None:
        """Being refused is for the operator: this manager was taken out while it was away."""
        if (self._refused or _NOT_BELIEVED in why) and not self._refusal_logged:
            log.warning("refused by another manager", node=self.member.node_id, reason=why)
            self._refusal_logged = True
        else:
            log.debug("manager not reached", node=self.member.node_id, reason=why)

    def _up(self, place: Member) -> None:
        is_elsewhere, self.member = place != self.member, place
        self.connected, self._refusal_logged = True, False
        log.info("manager connected", node=self.member.node_id, address=self.member.raft_address)
        self._events.connected(self.member.node_id)
        if is_elsewhere:
            self._events.announced(place)

    def _down(self) -> None:
        self.connected = False
        self._events.disconnected(self.member.node_id, refused=self._refused)


class _Silent:
    """A connection that is only tried."""

    def opened(self, connection: Connection) -> None: ...
    def frame(self, connection: Connection, raw: bytes) -> None: ...
    def paused(self, connection: Connection) -> None: ...
    def closed(self, connection: Connection, why: str) -> None: ...


async def _connect(member: Member, context: ssl.SSLContext, handler: Link | _Silent) -> Connection:
    host, port = host_and_port(member.raft_address)
    async with asyncio.timeout(CONNECT_S):
        _, connection = await asyncio.get_running_loop().create_connection(
            lambda: Connection(handler), host, port, ssl=context, server_hostname=member.node_id
        )
    return connection


def batches(messages: Sequence[raft.RaftMessage]) -> Iterator[bytes]:
    """The messages, in order, in encoded RaftBatches for `Link.send`."""
    batch, size = raft.RaftBatch(), 0
    for message in messages:
        batch.messages.append(message)
        size += message.ByteSize()
        if size >= _BATCH_BYTES:
            yield batch.SerializeToString()
            batch, size = raft.RaftBatch(), 0
    if batch.messages:
        yield batch.SerializeToString()


class Absence(enum.IntEnum):
    """The numbers are those of the API (RaftAbsence)."""

    UNKNOWN = 0
    SILENT = 1
    STOPPED = 2
    LOCKED = 3
    REFUSES = 4
    STRANGER = 5


def absence_of(error: Exception) -> Absence:
    """What a failed connection says of the other end."""
    if isinstance(error, ssl.SSLCertVerificationError):
        return Absence.STRANGER
    if isinstance(error, ssl.SSLError):
        return Absence.LOCKED if error.reason == _LOCKED else Absence.UNKNOWN
    if isinstance(error, ConnectionRefusedError):
        return Absence.STOPPED
    if isinstance(error, TimeoutError) or (isinstance(error, OSError) and error.errno in _NO_HOST):
        return Absence.SILENT
    return Absence.UNKNOWN
