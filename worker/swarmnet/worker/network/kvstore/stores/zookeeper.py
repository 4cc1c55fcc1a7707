"""The ZooKeeper client, using kazoo, whose threads pass their results to the event loop.

A key is a znode; znodes without data are only directories. A version is the id of the last modifying
transaction, which never repeats, even if the key is deleted and recreated. A client's only lease is its
session, which kazoo renews automatically.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, Callable, Mapping
from typing import Any, Final

from kazoo.client import KazooClient
from kazoo.exceptions import (
    BadVersionError,
    ConnectionLoss,
    KazooException,
    NodeExistsError,
    NoNodeError,
    OperationTimeoutError,
    SessionExpiredError,
)
from kazoo.handlers.threading import KazooTimeoutError
from kazoo.protocol.states import EventType
from kazoo.security import make_digest_acl

from swarmnet.worker.network.kvstore.stores.address import StoreAddress
from swarmnet.worker.network.kvstore.stores.connect_errors import connect_error
from swarmnet.worker.network.kvstore.stores.store import (
    ABSENT,
    CALL_S,
    Entry,
    WatchUpdate,
    check_size,
    outcome_unknown,
    timed_out,
    unreachable,
)

_UNANSWERED: Final = (ConnectionLoss, OperationTimeoutError, SessionExpiredError, TimeoutError)
_PRECONDITION_ERRORS: Final = (BadVersionError, NodeExistsError, NoNodeError)
"""The errors that mean a failed precondition. All others mean that the request was rejected."""
_STATUS_COMMAND: Final = b"srvr"
_ROWS_PER_S: Final = 20_000
"""The rate limit of a watch. Finding a new child takes a full listing, so a larger store is read less often.
"""
_MAX_CONCURRENT: Final = 200
"""The limit on concurrent reads during a scan."""


class ZooKeeper:
    def __init__(self, address: StoreAddress) -> None:
        self._address = address
        self._client: Any = None
        self._opening = asyncio.Lock()
        self._lost: set[Callable[[], None]] = set()
        """Callbacks for a broken connection."""

    async def get(self, key: str) -> Entry | None:
        found = await self._read(key)
        return found[0] if found is not None else None

    async def scan(self, prefix: str) -> Mapping[str, Entry]:
        entries: dict[str, Entry] = {}
        await self._visit(prefix.rstrip("/"), entries, None)
        return entries

    async def put(self, key: str, value: bytes, *, expect: int, lease: str = "") -> int | None:
        check_size(self._address.kind, key, value)
        if lease and not await self.keep(lease):
            return None
        path, present = f"/{key}", None
        if expect != ABSENT and ((present := await self._read(key)) is None or present[0].version != expect):
            return None
        try:
            if present is None:
                _, stat = await self._change(
                    "create_async", path, value, ephemeral=bool(lease), makepath=True, include_data=True
                )
            elif lease and present[1].ephemeralOwner != int(lease):  # an older session of this host owns it
                await self._change("delete_async", path, version=present[1].version)
                return await self.put(key, value, expect=ABSENT, lease=lease)
            else:
                stat = await self._change("set_async", path, value, version=present[1].version)
        except _PreconditionFailed:
            return None
        return int(stat.mzxid)

    async def delete(self, key: str, *, expect: int) -> bool:
        present = await self._read(key)
        if present is None or present[0].version != expect:
            return False
        try:
            await self._change("delete_async", f"/{key}", version=present[1].version)
        except _PreconditionFailed:
            return False
        return True

    async def watch(self, prefix: str) -> AsyncGenerator[WatchUpdate]:
        """Yield all entries and then their changes. ZooKeeper's watches fire once, so each read sets a new
        one.
        """
        loop = asyncio.get_running_loop()
        changed: asyncio.Queue[Any] = asyncio.Queue()

        def on_event(event: Any) -> None:
            loop.call_soon_threadsafe(changed.put_nowait, event)

        def lost() -> None:
            loop.call_soon_threadsafe(changed.put_nowait, None)

        root = prefix.rstrip("/")
        self._lost.add(lost)
        try:
            await self._call("ensure_path_async", f"/{root}")
            known: dict[str, Entry] = {}
            await self._visit(root, known, on_event)
            yield WatchUpdate(whole=True, entries=dict(known))
            while None not in (events := await _next_batch(changed, len(known) / _ROWS_PER_S)):
                now: dict[str, Entry] = {}
                for event in events:
                    visit = self._visit_below if event.type == EventType.CHILD else self._visit
                    await visit(event.path[1:], now, on_event, known)
                gone = dict.fromkeys({each.path[1:] for each in events} & known.keys() - now.keys())
                known = {key: row for key, row in known.items() if key not in gone} | now
                if gone or now:
                    yield WatchUpdate(whole=False, entries={**gone, **now})
            raise unreachable(str(self._address), "the connection broke")
        finally:
            self._lost.discard(lost)

    async def grant(self, ttl_s: float) -> str:
        del ttl_s  # the session timeout has the same value
        client = await self._open()
        return str(client.client_id[0])

    async def keep(self, lease: str) -> bool:
        client = await self._open()
        return client.client_id is not None and str(client.client_id[0]) == lease

    async def close(self) -> None:
        """Close the connection, which ends the session and its lease."""
        client, self._client = self._client, None
        if client is not None:
            await asyncio.to_thread(_drop, client)

    async def _visit(
        self, key: str, entries: dict[str, Entry], on_event: Callable[[Any], None] | None, known: Any = ()
    ) -> None:
        """Read the key and its descendants into `entries`, skipping descendants that are in `known`."""
        rows = await self._read(key, on_event)
        if rows is None:
            return
        if rows[0].value:
            entries[key] = rows[0]
        else:
            await self._visit_below(key, entries, on_event, known)

    async def _visit_below(
        self, key: str, entries: dict[str, Entry], on_event: Callable[[Any], None] | None, known: Any = ()
    ) -> None:
        try:
            children = await self._call("get_children_async", f"/{key}", watch=on_event)
        except NoNodeError:
            return
        below = [f"{key}/{name}" for name in children if f"{key}/{name}" not in known]
        for at in range(0, len(below), _MAX_CONCURRENT):
            batch = below[at : at + _MAX_CONCURRENT]
            await asyncio.gather(*(self._visit(each, entries, on_event, known) for each in batch))

    async def _read(
        self, key: str, on_event: Callable[[Any], None] | None = None
    ) -> tuple[Entry, Any] | None:
        try:
            value, stat = await self._call("get_async", f"/{key}", watch=on_event)
        except NoNodeError:
            return None
        return Entry(value, stat.mzxid), stat

    async def _change(self, method: str, *args: Any, **options: Any) -> Any:
        """Call a kazoo write method. Raise OutcomeUnknown if it was sent but not confirmed."""
        try:
            return await self._call(method, *args, changes=True, **options)
        except _PRECONDITION_ERRORS as error:
            raise _PreconditionFailed from error

    async def _call(self, method: str, *args: Any, changes: bool = False, **options: Any) -> Any:
        client = await self._open()
        loop = asyncio.get_running_loop()
        answer: asyncio.Future[Any] = loop.create_future()

        def done(result: Any) -> None:
            if not answer.done():
                if result.exception is not None:
                    answer.set_exception(result.exception)
                else:
                    answer.set_result(result.value)

        getattr(client, method)(*args, **options).rawlink(lambda r: loop.call_soon_threadsafe(done, r))
        try:
            async with asyncio.timeout(CALL_S):
                return await answer
        except _UNANSWERED as error:
            if not client.connected:
                self._discard(client)
            if changes:
                raise outcome_unknown(str(self._address)) from None
            if isinstance(error, TimeoutError):
                raise timed_out(str(self._address), CALL_S) from None
            raise unreachable(str(self._address), type(error).__name__) from None
        except _PRECONDITION_ERRORS:
            raise
        except KazooException as error:
            raise unreachable(str(self._address), type(error).__name__) from None

    async def _open(self) -> Any:
        async with self._opening:
            if self._client is None:
                # kazoo does not report why a connection failed.
                if reason := await connect_error(self._address, _STATUS_COMMAND, CALL_S):
                    raise unreachable(str(self._address), reason)
                client = self._make()
                try:
                    await asyncio.to_thread(client.start, CALL_S)
                except (KazooTimeoutError, KazooException, OSError) as error:
                    await asyncio.to_thread(_drop, client)
                    raise unreachable(str(self._address), str(error) or type(error).__name__) from None
                client.add_listener(self._on_state_change)
                self._client = client
            return self._client

    def _discard(self, client: Any) -> None:
        """Discard the client, so that the next request starts a new session.

        A server that restarted without its data rejects clients that have seen later transactions.
        """
        if self._client is client:
            self._client = None
            asyncio.get_running_loop().run_in_executor(None, _drop, client)

    def _make(self) -> Any:
        address, tls = self._address, self._address.tls
        password = address.password.reveal().decode()
        given: dict[str, Any] = {}
        if address.user:
            given["auth_data"] = [("digest", f"{address.user}:{password}")]
            given["default_acl"] = [make_digest_acl(address.user, password, all=True)]
        if tls is not None:
            given |= {"use_ssl": True, "check_hostname": True, "ca": str(tls.root_file)}
            if tls.certificate_file is not None:
                given |= {"certfile": str(tls.certificate_file), "keyfile": str(tls.key_file)}
        return KazooClient(",".join(address.servers), timeout=address.ttl_s, **given)

    def _on_state_change(self, state: str) -> None:
        """Notify the watches of a broken connection. Runs on a kazoo thread."""
        if state != "CONNECTED":
            for each in list(self._lost):
                each()


async def _next_batch(queue: asyncio.Queue[Any], pause_s: float) -> list[Any]:
    """Return the next item of the queue together with those that arrive within `pause_s`."""
    items = [await queue.get()]
    await asyncio.sleep(pause_s)
    while not queue.empty():
        items.append(queue.get_nowait())
    return items


class _PreconditionFailed(Exception):
    """Raised when a znode's existence or version is not as a write expected."""


def _drop(client: Any) -> None:
    client.stop()
    client.close()
