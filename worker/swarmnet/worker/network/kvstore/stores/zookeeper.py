"""The ZooKeeper client, using kazoo, whose threads pass their results to the event loop.

A key is a znode; znodes without data are only directories. A version is the id of the last modifying
transaction, which never repeats, even if the key is deleted and recreated. A client's only lease is its
session, which kazoo renews automatically, and which each connection takes over from the one before.

ZooKeeper has no list of users: each znode's ACL holds the digest of a password. A host authenticates with all
lines of its password file, and gives the znodes to the first.
"""

import asyncio
import logging
import re
import socket
from collections.abc import AsyncGenerator, Awaitable, Callable, Container, Mapping, Sequence
from contextlib import suppress
from functools import partial
from pathlib import PurePosixPath
from typing import Any, Final

import structlog
from kazoo.client import KazooClient
from kazoo.exceptions import (
    AuthFailedError,
    BadVersionError,
    ConnectionLoss,
    KazooException,
    NoAuthError,
    NodeExistsError,
    NoNodeError,
    OperationTimeoutError,
    SessionExpiredError,
    SessionMovedError,
)
from kazoo.handlers.threading import SequentialThreadingHandler
from kazoo.protocol.states import EventType, KazooState
from kazoo.security import ACL, make_digest_acl

from swarmnet.core.errors import InvalidArgument, SwarmnetError, Unavailable
from swarmnet.core.text import hostport
from swarmnet.worker.network.kvstore.stores import refusals
from swarmnet.worker.network.kvstore.stores.address import StoreAddress
from swarmnet.worker.network.kvstore.stores.connection import Connection, Connector
from swarmnet.worker.network.kvstore.stores.credentials import Credentials
from swarmnet.worker.network.kvstore.stores.probe import Server
from swarmnet.worker.network.kvstore.stores.store import (
    ABSENT,
    CALL_TIMEOUT_S,
    Entry,
    WatchUpdate,
    check_size,
    member_ports,
    outcome_unknown,
)

log = structlog.get_logger()
_kazoo_log: Final = logging.getLogger("swarmnet.kazoo")
_kazoo_log.setLevel(
    logging.ERROR
)  # kazoo's debug lines contain passwords, and its warnings repeat our errors

_UNANSWERED: Final = (ConnectionLoss, OperationTimeoutError, SessionExpiredError, SessionMovedError)
_PRECONDITION_ERRORS: Final = (BadVersionError, NodeExistsError, NoNodeError)
"""The errors that mean a failed precondition. All others mean that the request was rejected."""
_ROWS_PER_S: Final = 20_000
"""The rate limit of a watch. Finding a new child takes a full listing, so a larger store is read less often.
"""
_MAX_CONCURRENT: Final = 200
"""The limit on concurrent reads during a scan."""

Watcher = Callable[[Any], None]


class ZooKeeper:
    """A KeyValueStore on ZooKeeper."""

    def __init__(self, address: StoreAddress) -> None:
        self._address = address
        self._connector = Connector(address, self._resume)
        self._last: _Session | None = None

    async def get(self, key: str) -> Entry | None:
        found = await (await self._connector.current()).read_fresh(key)
        return found[0] if found is not None else None

    async def scan(self, prefix: str) -> Mapping[str, Entry]:
        session = await self._connector.current()
        session.catch_up()
        entries: dict[str, Entry] = {}
        await session.visit(prefix.rstrip("/"), entries)
        return entries

    async def put(self, key: str, value: bytes, *, expect: int, lease: str = "") -> int | None:
        check_size(self._address.kind, key, value)
        session = await self._connector.current()
        if lease and lease != session.lease:
            return None
        with suppress(*_PRECONDITION_ERRORS):
            if expect == ABSENT:
                return await session.create(key, value, ephemeral=bool(lease))
            if (stat := await session.stat_at(key, expect)) is None:
                return None
            if lease and stat.ephemeralOwner != int(lease):  # an older session of this host owns it
                await session.call("delete", key, version=stat.version, changes=True)
                return await session.create(key, value, ephemeral=True)
            return int((await session.call("set", key, value, version=stat.version, changes=True)).mzxid)
        return None

    async def delete(self, key: str, *, expect: int) -> bool:
        session = await self._connector.current()
        if (stat := await session.stat_at(key, expect)) is not None:
            with suppress(*_PRECONDITION_ERRORS):
                await session.call("delete", key, version=stat.version, changes=True)
                return True
        return False

    async def watch(self, prefix: str) -> AsyncGenerator[WatchUpdate]:
        """Yield all entries and then their changes. ZooKeeper's watches fire once, so each read sets a new
        one.
        """
        session, root = await self._connector.current(), prefix.rstrip("/")
        changed: asyncio.Queue[Any] = asyncio.Queue()

        def on_event(event: Any) -> None:
            if event.path is not None:  # otherwise the connection has ended
                session.call_in_loop(changed.put_nowait, event)

        with session.checked(partial(session.check, root)):
            session.catch_up()
            await session.replace_old_passwords(root)
            known: dict[str, Entry] = {}
            await session.visit_root(root, known, on_event)
            yield WatchUpdate(whole=True, entries=dict(known))
            while True:
                async with session.request(wait_s=None):
                    events = await _next_batch(changed, len(known) / _ROWS_PER_S)
                # Forget these first: a listing must not skip a key that was deleted and has just returned.
                stale = [key for each in events if known.pop(key := each.path[1:], None) is not None]
                now: dict[str, Entry] = {}
                for event in events:
                    if event.type == EventType.CHILD:
                        await session.visit_below(event.path[1:], now, on_event, known)
                    else:
                        visit = session.visit_root if event.path[1:] == root else session.visit
                        await visit(event.path[1:], now, on_event, known)
                known |= now
                if stale or now:
                    yield WatchUpdate(whole=False, entries={**dict.fromkeys(stale), **now})

    async def grant(self, ttl_s: float) -> str:
        del ttl_s  # the session timeout has the same value
        return (await self._connector.current()).lease

    async def keep(self, lease: str) -> bool:
        return (await self._connector.current()).lease == lease

    async def members(self) -> set[str]:
        session = await self._connector.current()
        with suppress(NoNodeError, NoAuthError):
            config, _ = await session.call("get", "zookeeper/config", optional=True)
            return ensemble((config or b"").decode(errors="replace"), session.server.port)
        return set()

    async def close(self) -> None:
        """Close the connection, which ends the session and its lease."""
        await self._connector.close()
        self._last = None

    def _resume(self, address: StoreAddress, server: Server, credentials: Credentials) -> _Session:
        self._last = _Session(address, server, credentials, self._last.id if self._last is not None else None)
        return self._last


class _Session(Connection):
    """A kazoo client that connects once. It continues the session `id`, unless that has expired."""

    def __init__(
        self, address: StoreAddress, server: Server, credentials: Credentials, id_: tuple[int, bytes] | None
    ) -> None:
        super().__init__(address, server, credentials)
        self.id = id_
        self._loop = asyncio.get_running_loop()
        self._connected = asyncio.Event()
        self._socket: socket.socket | None = None
        self._attempts = 1 if id_ is None else 2  # kazoo connects again if the session has expired
        passwords = [each.reveal().decode() for each in credentials.passwords]
        self._acls = [make_digest_acl(address.user, each, all=True) for each in passwords]
        handler = SequentialThreadingHandler()
        handler.create_connection = self._connect
        self._client = KazooClient(
            hostport.join(server.ip, server.port),
            timeout=address.ttl_s,
            client_id=id_,
            handler=handler,
            auth_data=[("digest", f"{address.user}:{each}") for each in passwords],
            default_acl=self._acls[:1],
            logger=_kazoo_log,
        )
        self._client.add_listener(self._on_state_change)

    @property
    def lease(self) -> str:
        assert self.id is not None
        return str(self.id[0])

    async def start(self) -> None:
        self._client.start_async()
        await self._connected.wait()

    async def stop(self, *, final: bool) -> None:
        self._attempts = 0
        if not final:
            self._cut()  # before kazoo can tell the server to end the session
        giving_up = self._loop.call_later(CALL_TIMEOUT_S, self._cut)
        await asyncio.to_thread(_drop, self._client)
        giving_up.cancel()

    def catch_up(self) -> None:
        """Make the next reads fresh. The server holds them back until it has all of the leader's changes."""
        if self.failure is None:
            self._client.sync_async("/")

    async def read_fresh(self, key: str) -> tuple[Entry, Any] | None:
        self.catch_up()
        return await self._read(key)

    async def stat_at(self, key: str, version: int) -> Any:
        """Return the znode's metadata if it is at `version`, and otherwise None."""
        found = await self.read_fresh(key)
        return found[1] if found is not None and found[0].version == version else None

    async def create(self, key: str, value: bytes, *, ephemeral: bool = False) -> int:
        """Create a znode and its missing parents, even while someone deletes those. Return its version."""
        while True:
            with suppress(NoNodeError):
                _, stat = await self.call(
                    "create", key, value, ephemeral=ephemeral, include_data=True, changes=True
                )
                return int(stat.mzxid)
            with suppress(NodeExistsError):
                await self.create(key.rpartition("/")[0], b"")

    async def visit_root(
        self, key: str, entries: dict[str, Entry], watcher: Watcher, known: Container[str] = ()
    ) -> None:
        """Visit a key that may not exist. No parent is watched, so `exists` must report its creation."""
        if await self.call("exists", key, watch=watcher) is not None:
            await self.visit(key, entries, watcher, known)

    async def visit(
        self, key: str, entries: dict[str, Entry], watcher: Watcher | None = None, known: Container[str] = ()
    ) -> None:
        """Read the key and its descendants into `entries`, skipping descendants that are in `known`."""
        found = await self._read(key, watcher)
        if found is None:
            return
        if found[0].value:
            entries[key] = found[0]
        else:
            await self.visit_below(key, entries, watcher, known)

    async def visit_below(
        self, key: str, entries: dict[str, Entry], watcher: Watcher | None, known: Container[str]
    ) -> None:
        below = [each for each in await self._children(key, watcher) if each not in known]
        await _in_batches(below, lambda each: self.visit(each, entries, watcher, known))

    async def check(self, root: str) -> None:
        """Check that the server has a leader, and that the passwords are current: it would never say so."""
        await self.read_fresh(root)
        if (file := self.address.password_file) is not None:
            with suppress(InvalidArgument):  # a half-written file must not end a connection that works
                if await asyncio.to_thread(file.load) != self.credentials.passwords:
                    self.discard(Unavailable(f"reconnecting to the cluster store: {file.path} has changed"))

    async def replace_old_passwords(self, root: str) -> None:
        """Give the first password what the others may do on `root`, its descendants and its parents."""
        if len(self._acls) < 2:
            return

        async def replace_below(key: str) -> None:
            if await self._replace_in_acl(key):
                await _in_batches(await self._children(key), replace_below)

        for parent in PurePosixPath(root).parents[:-1]:
            with suppress(NoAuthError):  # the operator's own znode
                await self._replace_in_acl(str(parent), optional=True)
        await replace_below(root)
        log.info("cluster store keys belong to the first password", file=self.address.password_path)

    async def call(
        self, method: str, key: str, *args: Any, changes: bool = False, optional: bool = False, **options: Any
    ) -> Any:
        """Call a kazoo method. Failed preconditions, and denials if `optional`, raise kazoo's errors."""
        answer: asyncio.Future[Any] = self._loop.create_future()

        def done(result: Any) -> None:
            if not answer.done():
                answer.set_result(result)

        async with self.request(changes=changes):
            try:
                sent = getattr(self._client, f"{method}_async")(f"/{key}", *args, **options)
                sent.rawlink(partial(self.call_in_loop, done))
                return (await answer).get()
            except KazooException as error:
                if isinstance(error, _PRECONDITION_ERRORS) or (optional and isinstance(error, NoAuthError)):
                    raise
                raise self._error_of(error, changes=changes) from None

    def call_in_loop(self, callback: Callable[..., object], *args: object) -> None:
        """Pass a result from one of kazoo's threads to the event loop."""
        with suppress(RuntimeError):  # the loop is closed
            self._loop.call_soon_threadsafe(callback, *args)

    async def _replace_in_acl(self, key: str, *, optional: bool = False) -> bool:
        """Replace the other passwords in one znode's ACL. Report whether it has children."""
        new, old = self._acls[0].id, [each.id for each in self._acls[1:]]
        with suppress(NoNodeError):
            acls, stat = await self.call("get_acls", key, optional=optional)
            wanted = [ACL(each.perms, new) if each.id in old else each for each in acls]
            if wanted != acls:
                await self.call("set_acls", key, wanted, optional=optional)
            return bool(stat.numChildren)
        return False

    async def _read(self, key: str, watcher: Watcher | None = None) -> tuple[Entry, Any] | None:
        try:
            value, stat = await self.call("get", key, watch=watcher)
        except NoNodeError:
            return None
        return Entry(value, stat.mzxid), stat

    async def _children(self, key: str, watcher: Watcher | None = None) -> list[str]:
        try:
            return [f"{key}/{name}" for name in await self.call("get_children", key, watch=watcher)]
        except NoNodeError:
            return []

    def _error_of(self, error: Exception, *, changes: bool) -> SwarmnetError:
        address = self.address
        if isinstance(error, NoAuthError | AuthFailedError):
            if not address.user:
                return refusals.no_credentials(address)
            return refusals.denied(
                address,
                f"the user {address.user} has another password, or lacks a permission",
                f"Put the other hosts' passwords into {address.password_path}, and check that the "
                f"ACL of /{address.prefix} lets this user create znodes.",
            )
        if not isinstance(error, _UNANSWERED):
            return self.broken(type(error).__name__)
        return outcome_unknown(str(address)) if changes else self.broken("the connection broke")

    def _connect(self, **_: object) -> socket.socket:
        """Open kazoo's socket, on its thread. Its own way trusts the system's CAs, and never gives up."""
        if self._attempts <= 0:
            self.call_in_loop(self.discard, self.broken("the server closed the connection"))
            raise ConnectionAbortedError
        self._attempts -= 1
        opened = socket.create_connection((self.server.ip, self.server.port), CALL_TIMEOUT_S)
        opened.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        if (tls := self.credentials.tls) is not None:
            opened = tls.context.wrap_socket(opened, server_hostname=self.server.host)
        self._socket = opened
        if self.failure is not None:  # too late: it would take the session away from the next connection
            self._cut()
        return opened

    def _cut(self) -> None:
        if self._socket is not None:
            with suppress(OSError):  # an SSLSocket's own method would leave it sending plaintext
                socket.socket.shutdown(self._socket, socket.SHUT_RDWR)

    def _on_state_change(self, state: str) -> None:
        """Follow the connection's state, on kazoo's thread."""
        self._attempts = 0
        if state == KazooState.CONNECTED:
            self.id = self._client.client_id
            self.call_in_loop(self._connected.set)
        else:
            self.call_in_loop(self.discard, self.broken("the connection broke"))


def ensemble(config: str, client_port: int) -> set[str]:
    """Return each HOST:PORT in ZooKeeper's configuration, and `client_port`: it omits the ports for TLS.

    A line is `server.N=HOST:PORT:PORT[|HOST:PORT:PORT...][:ROLE][;[HOST:]PORT]`.
    """
    found = set()
    for line in re.findall(r"^server\.\d+=(\S+)", config, re.MULTILINE):
        among_servers, _, for_clients = line.partition(";")
        addresses = [each if ":" in each else f"0.0.0.0:{each}" for each in for_clients.split(";")]
        for host, *ports in re.findall(r"(\[.*?\]|[^:|]+):(\d+):(\d+)", among_servers):
            addresses += (f"{host}:{each}" for each in ports)
        found |= member_ports(addresses, client_port)
    return found


async def _in_batches(keys: Sequence[str], act: Callable[[str], Awaitable[None]]) -> None:
    for at in range(0, len(keys), _MAX_CONCURRENT):
        await asyncio.gather(*map(act, keys[at : at + _MAX_CONCURRENT]))


async def _next_batch(queue: asyncio.Queue[Any], pause_s: float) -> list[Any]:
    """Return the next item of the queue together with those that arrive within `pause_s`."""
    items = [await queue.get()]
    await asyncio.sleep(pause_s)
    while not queue.empty():
        items.append(queue.get_nowait())
    return items


def _drop(client: Any) -> None:
    client.stop()
    client.close()
