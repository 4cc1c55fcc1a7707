"""Messages between managers: one TLS connection per direction and peer, at a port of its own.

Raft wants messages in order, none twice, none from before a reconnection; losing some is fine. So a
connection that breaks takes what was queued for it along, and a peer's newer connection ends its older one.
"""

from __future__ import annotations

import asyncio
import os
import ssl
import time
from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from itertools import chain
from typing import Final, Protocol

import structlog
from google.protobuf.message import DecodeError

from swarmnet.api.v1 import raft_pb2 as raft
from swarmnet.core.compat.version import CURRENT, UNKNOWN, requested_version
from swarmnet.core.errors import FailedPrecondition
from swarmnet.core.store.events import DUPLICATE, OUTDATED
from swarmnet.manager.raft.cloned_managers import ClonedManagers
from swarmnet.manager.raft.guard import Message
from swarmnet.manager.raft.member import Member, from_messages, member_of, message_of, to_proto
from swarmnet.manager.raft.storage.directory import Storage
from swarmnet.manager.raft.thread import RaftThread
from swarmnet.manager.raft.transport import codec
from swarmnet.manager.raft.transport.connection import Connection
from swarmnet.manager.raft.transport.link import CONNECT_S, Absence, Link, batches, unreachable
from swarmnet.manager.raft.transport.listener import Listener
from swarmnet.manager.raft.transport.trust import Trust, check_trust

log = structlog.get_logger()

_NOWHERE: Final[Mapping[str, Sequence[Member]]] = {}
_STRANGERS: Final = 64
"""Managers with a connection that has not said hello yet; those of more are closed."""


class Security(Protocol):
    """Mutual TLS among the managers of one swarm."""

    def client(self) -> ssl.SSLContext:
        """A context for one connection. The caller must check that the peer is the manager it expects."""

    def server(self) -> ssl.SSLContext: ...
    def manager_of(self, certificate: bytes) -> str | None:
        """The node id of a certificate (DER) that TLS has checked, if it is a manager's of this swarm."""

    def judge(self, certificate: bytes, established: bool) -> Trust:
        """Check the key of a manager's certificate, as trust.Judge."""


class Events(Protocol):
    """What the wire tells, on its thread."""

    def received(self, node_id: str, term: int, message: Message) -> None: ...
    def paused(self) -> None:
        """What came in at once was all told: it is time to act on it."""

    def connected(self, node_id: str) -> None: ...
    def disconnected(self, node_id: str, *, refused: bool) -> None:
        """`refused`: that manager says that this one is no member."""

    def doubled(self, rival: str) -> None:
        """A manager listens to another host, at that address, which is this manager, too."""

    def noticed(self, node_id: str, action: str, address: str) -> None:
        """Something that operators should hear of (core.events), once."""

    def met(self, stranger: Member) -> None:
        """One of this swarm's managers takes this one for a member, and is none here."""

    def announced(self, member: Member) -> None:
        """A member says where it is now."""

    def heard_of(self, members: Sequence[Member]) -> None:
        """A member says where others may be."""


class Wire:
    """All connections of this manager's Raft. All but `open`, `close` and `check` is for its thread."""

    def __init__(self, me: Member, security: Security, refused: Counter[str]) -> None:
        self.thread = RaftThread()
        self.me = me
        self._security = security
        self._refused = refused
        self._events: Events | None = None
        self._listener: Listener | None = None
        self._open: set[Connection] = set()
        self._all_closed = asyncio.Event()
        self._all_closed.set()
        self._strangers: dict[str, Connection] = {}
        """One for each manager: who was removed has a certificate still, and must not keep the others out."""
        self._managers: Mapping[str, Member] = {}
        self._elsewhere: Mapping[str, Sequence[Member]] = {}
        self._sessions: dict[str, Connection] = {}
        self._links: dict[str, Link] = {}
        self._parting: set[asyncio.Task[None]] = set()
        self._closing = False
        self._speaker = os.urandom(16)
        self._recalls = False
        self._hellos: dict[str, raft.RaftHello] = {}
        """What each manager said of itself last, when it was let in."""
        self._speakers: dict[str, bytes] = {}
        """Who was each manager before the one that is it now."""
        self._cloned_managers = ClonedManagers()
        self._versions: dict[str, int] = {}
        self.min_version = UNKNOWN
        """The cluster version: managers below it are refused. May be set from any thread."""

    # On the event loop

    async def open(self, address: str) -> None:
        """Listen at host:port. Whoever connects is told to come back until there are `events`."""
        self.thread.start()
        try:
            await self.thread.call(self._listen(address))
        except OSError as error:
            await self.thread.stop()
            raise FailedPrecondition(
                f"cannot listen at {address}: {error.strerror}",
                hint="Another process may use it, or it is not an address of this host.",
            ) from error

    async def check(self, member: Member) -> None:
        """FailedPrecondition unless that manager answers at its address."""
        await self.thread.call(self._connect_once(member))

    async def close(self) -> None:
        if self.thread.running:
            await self.thread.call(self._close())
            await self.thread.stop()

    # On the thread

    def attach(self, events: Events) -> None:
        self._events = events

    def speak_for(self, storage: Storage) -> None:
        """Say in each RaftHello how this manager stands to that directory."""

        def changed() -> None:
            self._recalls = storage.copied
            for link in self._links.values():
                link.send([raft.RaftBatch(hello=self._hello()).SerializeToString()])

        storage.on_change = changed
        changed()

    def move(self, me: Member) -> None:
        """This manager is elsewhere now: all are told, once the next `set_managers` has opened new links."""
        self.me = me
        while self._links:
            self._part_with(self._links.popitem()[1])

    def set_managers(
        self, managers: Mapping[str, Member], elsewhere: Mapping[str, Sequence[Member]] = _NOWHERE
    ) -> None:
        """Speak with these managers, members and presumed members, and with nobody else. `elsewhere` has
        their other possible addresses. Does nothing once this closes: nobody would end a new connection."""
        if self._closing:
            return
        self._managers, self._elsewhere = managers, elsewhere
        peers = {
            node_id: (member, *elsewhere.get(node_id, ()))
            for node_id, member in managers.items()
            if node_id != self.me.node_id
        }
        for node_id, link in list(self._links.items()):
            if node_id not in peers or not link.goes_on(peers[node_id]):
                self._part_with(self._links.pop(node_id))
        for node_id, places in peers.items():
            if node_id not in self._links:
                assert self._events is not None
                self._links[node_id] = Link(
                    places, self._hello, self._security.client, self._events, self._security.judge
                )
        for node_id, session in list(self._sessions.items()):
            if node_id not in managers:
                self._dismiss(session, node_id)

    def send(self, messages: Iterable[tuple[str, raft.RaftMessage]]) -> None:
        """Messages for a peer without a connection are dropped."""
        for_each: dict[str, list[raft.RaftMessage]] = {}
        for node_id, message in messages:
            for_each.setdefault(node_id, []).append(message)
        encoded: list[bytes] = []
        encoded_for: list[raft.RaftMessage] | None = None
        for node_id, mine in for_each.items():
            if (link := self._links.get(node_id)) is None or not link.connected:
                continue
            if mine != encoded_for:
                encoded, encoded_for = list(batches(mine)), mine
            link.send(encoded)

    def is_connected(self, node_id: str) -> bool:
        """May be called from any thread."""
        link = self._links.get(node_id)
        return link is not None and link.connected and not self._is_too_old(node_id)

    def version_of(self, node_id: str) -> int | None:
        """Return the version in that manager's last hello, or None if there was none. Any thread."""
        return self._versions.get(node_id)

    def _is_too_old(self, node_id: str) -> bool:
        reported = self._versions.get(node_id)
        return reported is not None and requested_version(reported) < self.min_version

    def is_listed(self, node_id: str) -> bool:
        """Report whether that manager is connected in both directions, and has shown a listed key. Any
        thread."""
        session = self._sessions.get(node_id)
        return session is not None and session.listed and self.is_connected(node_id)

    def absence(self, node_id: str) -> Absence:
        """Why it is not connected; from any thread."""
        link = self._links.get(node_id)
        return Absence.UNKNOWN if link is None or link.connected else link.absence

    def double(self, node_id: str) -> str:
        """The address of another host with the same manager's identity, which is refused; empty without one.
        Any thread."""
        return self._cloned_managers.of(node_id, time.monotonic())

    def _hello(self) -> raft.RaftHello:
        return raft.RaftHello(
            member=message_of(self.me),
            speaker=self._speaker,
            recalls=self._recalls,
            known=self._known(),
            cluster_version=CURRENT,
        )

    def _known(self) -> list[raft.RaftMember]:
        return to_proto([*self._managers.values(), *chain.from_iterable(self._elsewhere.values())])

    async def _listen(self, address: str) -> None:
        self._listener = Listener(address, self, self._security.server, self._refused)

    async def _connect_once(self, member: Member) -> None:
        try:
            await Link.reach(member, self._security.client())
        except (OSError, TimeoutError) as error:
            raise unreachable(
                member.raft_address, str(error) or f"no answer within {CONNECT_S:g} s"
            ) from error

    def _part_with(self, link: Link) -> None:
        link.close()
        self._parting.add(ending := asyncio.get_running_loop().create_task(link.ended()))
        ending.add_done_callback(self._parting.discard)

    async def _close(self) -> None:
        self._closing = True
        if self._listener is not None:
            await self._listener.close()
        while self._links:
            self._part_with(self._links.popitem()[1])
        for connection in self._open:
            connection.abort("this manager is stopping")
        await asyncio.gather(*self._parting)
        await self._all_closed.wait()

    # Incoming connections (connection.Handler)

    def opened(self, connection: Connection) -> None:
        self._open.add(connection)
        self._all_closed.clear()
        node_id = self._security.manager_of(connection.peer_certificate)
        if node_id is None:
            self._refuse(connection, "PERMISSION_DENIED", "not a manager of this swarm")
            return
        if not self._check_trust(connection):
            return
        if (older := self._strangers.pop(node_id, None)) is not None:
            older.abort("a newer connection took its place")
        if len(self._strangers) >= _STRANGERS:
            self._refuse(connection, "RESOURCE_EXHAUSTED", "too many connections at once")
        else:
            connection.peer_id = node_id
            self._strangers[node_id] = connection

    def frame(self, connection: Connection, raw: bytes) -> None:
        node_id = connection.peer_id
        if not connection.listed and not self._check_trust(connection):
            return
        try:
            if self._strangers.get(node_id) is connection:
                del self._strangers[node_id]
                self._greet(connection, node_id, raft.RaftHello.FromString(raw))
            else:
                self._take(connection, node_id, raft.RaftBatch.FromString(raw))
        except (DecodeError, ValueError) as error:
            self._refused["INVALID_ARGUMENT"] += 1
            log.warning("a manager sent a malformed message", node=node_id, error=str(error))
            raise ValueError(f"malformed: {error}") from error

    def paused(self, connection: Connection) -> None:
        if self._events is not None:
            self._events.paused()

    def closed(self, connection: Connection, why: str) -> None:
        self._open.discard(connection)
        if not self._open:
            self._all_closed.set()
        if self._strangers.get(connection.peer_id) is connection:
            del self._strangers[connection.peer_id]
        for node_id, session in list(self._sessions.items()):
            if session is connection:
                del self._sessions[node_id]

    def _greet(self, connection: Connection, node_id: str, hello: raft.RaftHello) -> None:
        if self._events is None:
            connection.write(raft.RaftWelcome(wait=True))
            connection.end("this manager is not part of a swarm yet")
            return
        if node_id not in self._managers:
            self._dismiss(connection, node_id)
            if hello.member.node_id == node_id:
                self._events.met(member_of(hello.member))
            return
        if rival := self._rival_of(node_id, hello):
            self._refused["FAILED_PRECONDITION"] += 1
            connection.write(raft.RaftWelcome(refused=True, rival=rival))
            connection.end(f"manager {node_id} is another host, at {rival}")
            self._tell_of_double(node_id, hello.member.raft_address)
            return
        if not self._admit_version(connection, node_id, hello.cluster_version):
            return
        before, self._hellos[node_id] = self._hellos.get(node_id), hello
        if before is not None and before.speaker != hello.speaker:
            self._speakers[node_id] = before.speaker
        if hello.recalls and not (before is not None and before.recalls):
            self._events.noticed(node_id, OUTDATED, hello.member.raft_address)
        if (older := self._sessions.pop(node_id, None)) is not None:
            older.abort("a newer connection took its place")
        self._sessions[node_id] = connection
        connection.write(raft.RaftWelcome(known=self._known()))
        member = member_of(hello.member)
        is_news = before is None or before.member != hello.member  # else links would be doubted for ever
        is_elsewhere = is_news and member.node_id == node_id and member != self._managers[node_id]
        if (link := self._links.get(node_id)) is not None:
            link.doubted = is_elsewhere
            link.hurry()
        if is_elsewhere:
            self._events.announced(member)
        self._events.heard_of(from_messages(hello.known))

    def _admit_version(self, connection: Connection, node_id: str, version: int) -> bool:
        """Record the manager's version. Close the connection and return False if the version is too low."""
        was_too_old = self._is_too_old(node_id)
        self._versions[node_id] = version
        if not self._is_too_old(node_id):
            return True
        if not was_too_old:
            log.warning("refused a manager below the cluster version", node=node_id)
        self._refused["FAILED_PRECONDITION"] += 1
        connection.write(raft.RaftWelcome(wait=True))  # `refused` would mean that it was removed
        connection.end(f"manager {node_id} is below the cluster version")
        return False

    def _rival_of(self, node_id: str, hello: raft.RaftHello) -> str:
        """Where that manager is instead, if two hosts have its directory, of which one is a copy: the one
        that is connected counts. Of others the older one does (rollback_detection.py)."""
        known = self._hellos.get(node_id)
        if known is None or known.speaker == hello.speaker or not hello.speaker:
            return ""
        comes_back = hello.speaker == self._speakers.get(node_id)  # no process does that beside its successor
        is_double = node_id in self._sessions and (known.member != hello.member or comes_back)
        return known.member.raft_address if is_double else ""

    def _tell_of_double(self, node_id: str, address: str) -> None:
        """To operators, and to the host that counts."""
        self._note_double(node_id, address)
        if (link := self._links.get(node_id)) is not None:
            hello = self._hello()
            hello.double = address
            link.send([raft.RaftBatch(hello=hello).SerializeToString()])

    def _note_double(self, node_id: str, address: str) -> None:
        if self._events is not None and self._cloned_managers.note(node_id, address, time.monotonic()):
            log.warning("another host says that it is this manager, and is refused", node=node_id, at=address)
            self._events.noticed(node_id, DUPLICATE, address)

    def _take(self, connection: Connection, node_id: str, batch: raft.RaftBatch) -> None:
        """A batch counts as a whole, or not at all; only the newest connection is listened to."""
        decoded = [(message.term, codec.decode(message)) for message in batch.messages]
        if self._sessions.get(node_id) is not connection or self._events is None:
            return
        if batch.HasField("hello"):
            if batch.hello.double:
                self._note_double(self.me.node_id, batch.hello.double)
            elif batch.hello.recalls and not self._hellos[node_id].recalls:
                self._events.noticed(node_id, OUTDATED, batch.hello.member.raft_address)
            self._hellos[node_id] = batch.hello
        for term, message in decoded:
            self._events.received(node_id, term, message)

    def _check_trust(self, connection: Connection) -> bool:
        if not (trusted := check_trust(connection, self._security.judge)):
            self._refused["UNAUTHENTICATED"] += 1
        return trusted

    def _dismiss(self, connection: Connection, node_id: str) -> None:
        self._refused["PERMISSION_DENIED"] += 1
        self._sessions.pop(node_id, None)
        connection.write(raft.RaftWelcome(refused=True))
        connection.end(f"manager {node_id} is not a member of this swarm")

    def _refuse(self, connection: Connection, reason: str, why: str) -> None:
        self._refused[reason] += 1
        connection.abort(why)
