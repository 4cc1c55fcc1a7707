"""ZooKeeper as a cluster store, by kazoo, whose threads hand their answers over to the event loop.

A key is a znode; those without data are only folders. A version is the transaction of the last change, which
never comes again, also for a key that was deleted and made anew. The one lease of a client is its session,
which kazoo keeps by itself.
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
    Seen,
    check_size,
    slow,
    unanswered,
    unreachable,
)

_UNANSWERED: Final = (ConnectionLoss, OperationTimeoutError, SessionExpiredError, TimeoutError)
_OTHERWISE: Final = (BadVersionError, NodeExistsError, NoNodeError)
"""Answers about what is there; every other one is that the question was refused."""
_HOW_ARE_YOU: Final = b"srvr"
_ROWS_PER_S: Final = 20_000
"""What is new in a folder is known by all names in it: the more there are, the more seldom they are read."""
_AT_ONCE: Final = 200
"""Questions that are under way when everything is read."""


class ZooKeeper:
    def __init__(self, address: StoreAddress) -> None:
        self._address = address
        self._client: Any = None
        self._opening = asyncio.Lock()
        self._lost: set[Callable[[], None]] = set()
        """Functions that are called when the connection breaks."""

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
            elif lease and present[1].ephemeralOwner != int(lease):  # an older session of ours has it
                await self._change("delete_async", path, version=present[1].version)
                return await self.put(key, value, expect=ABSENT, lease=lease)
            else:
                stat = await self._change("set_async", path, value, version=present[1].version)
        except _Otherwise:
            return None
        return int(stat.mzxid)

    async def delete(self, key: str, *, expect: int) -> bool:
        present = await self._read(key)
        if present is None or present[0].version != expect:
            return False
        try:
            await self._change("delete_async", f"/{key}", version=present[1].version)
        except _Otherwise:
            return False
        return True

    async def watch(self, prefix: str) -> AsyncGenerator[Seen]:
        """Each watch of ZooKeeper tells once: what it was about is then read again, with a new one."""
        loop = asyncio.get_running_loop()
        changed: asyncio.Queue[Any] = asyncio.Queue()

        def note(event: Any) -> None:
            loop.call_soon_threadsafe(changed.put_nowait, event)

        def lost() -> None:
            loop.call_soon_threadsafe(changed.put_nowait, None)

        root = prefix.rstrip("/")
        self._lost.add(lost)
        try:
            await self._call("ensure_path_async", f"/{root}")
            known: dict[str, Entry] = {}
            await self._visit(root, known, note)
            yield Seen(whole=True, entries=dict(known))
            while None not in (events := await _together(changed, len(known) / _ROWS_PER_S)):
                now: dict[str, Entry] = {}
                for event in events:
                    visit = self._visit_below if event.type == EventType.CHILD else self._visit
                    await visit(event.path[1:], now, note, known)
                gone = dict.fromkeys({each.path[1:] for each in events} & known.keys() - now.keys())
                known = {key: row for key, row in known.items() if key not in gone} | now
                if gone or now:
                    yield Seen(whole=False, entries={**gone, **now})
            raise unreachable(str(self._address), "the connection broke")
        finally:
            self._lost.discard(lost)

    async def grant(self, ttl_s: float) -> str:
        del ttl_s  # the session's, which is as long
        client = await self._open()
        return str(client.client_id[0])

    async def keep(self, lease: str) -> bool:
        client = await self._open()
        return client.client_id is not None and str(client.client_id[0]) == lease

    async def close(self) -> None:
        """The session ends with it."""
        client, self._client = self._client, None
        if client is not None:
            await asyncio.to_thread(_drop, client)

    async def _visit(
        self, key: str, entries: dict[str, Entry], note: Callable[[Any], None] | None, known: Any = ()
    ) -> None:
        """Put it and all below it into `entries`, but for what is `known` below it."""
        rows = await self._read(key, note)
        if rows is None:
            return
        if rows[0].value:
            entries[key] = rows[0]
        else:
            await self._visit_below(key, entries, note, known)

    async def _visit_below(
        self, key: str, entries: dict[str, Entry], note: Callable[[Any], None] | None, known: Any = ()
    ) -> None:
        try:
            children = await self._call("get_children_async", f"/{key}", watch=note)
        except NoNodeError:
            return
        below = [f"{key}/{name}" for name in children if f"{key}/{name}" not in known]
        for at in range(0, len(below), _AT_ONCE):
            some = below[at : at + _AT_ONCE]
            await asyncio.gather(*(self._visit(each, entries, note, known) for each in some))

    async def _read(self, key: str, note: Callable[[Any], None] | None = None) -> tuple[Entry, Any] | None:
        try:
            value, stat = await self._call("get_async", f"/{key}", watch=note)
        except NoNodeError:
            return None
        return Entry(value, stat.mzxid), stat

    async def _change(self, what: str, *args: Any, **options: Any) -> Any:
        """OutcomeUnknown if nobody knows whether it was done."""
        try:
            return await self._call(what, *args, changes=True, **options)
        except _OTHERWISE as error:
            raise _Otherwise from error

    async def _call(self, what: str, *args: Any, changes: bool = False, **options: Any) -> Any:
        client = await self._open()
        loop = asyncio.get_running_loop()
        answer: asyncio.Future[Any] = loop.create_future()

        def done(result: Any) -> None:
            if not answer.done():
                if result.exception is not None:
                    answer.set_exception(result.exception)
                else:
                    answer.set_result(result.value)

        getattr(client, what)(*args, **options).rawlink(lambda r: loop.call_soon_threadsafe(done, r))
        try:
            async with asyncio.timeout(CALL_S):
                return await answer
        except _UNANSWERED as error:
            if not client.connected:
                self._give_up(client)
            if changes:
                raise unanswered(str(self._address)) from None
            if isinstance(error, TimeoutError):
                raise slow(str(self._address), CALL_S) from None
            raise unreachable(str(self._address), type(error).__name__) from None
        except _OTHERWISE:
            raise
        except KazooException as error:
            raise unreachable(str(self._address), type(error).__name__) from None

    async def _open(self) -> Any:
        async with self._opening:
            if self._client is None:
                if reason := await connect_error(
                    self._address, _HOW_ARE_YOU, CALL_S
                ):  # kazoo keeps it to itself
                    raise unreachable(str(self._address), reason)
                client = self._make()
                try:
                    await asyncio.to_thread(client.start, CALL_S)
                except (KazooTimeoutError, KazooException, OSError) as error:
                    await asyncio.to_thread(_drop, client)
                    raise unreachable(str(self._address), str(error) or type(error).__name__) from None
                client.add_listener(self._listen)
                self._client = client
            return self._client

    def _give_up(self, client: Any) -> None:
        """Begin anew with the next question. Each client tells what it has seen last, and a server that was
        restarted without its data turns away those that have seen more."""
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

    def _listen(self, state: str) -> None:
        """Called on one of kazoo's threads."""
        if state != "CONNECTED":
            for each in list(self._lost):
                each()


async def _together(queue: asyncio.Queue[Any], pause_s: float) -> list[Any]:
    """The next one, and those that follow within the pause."""
    items = [await queue.get()]
    await asyncio.sleep(pause_s)
    while not queue.empty():
        items.append(queue.get_nowait())
    return items


class _Otherwise(Exception):
    """It is not as it was expected to be."""


def _drop(client: Any) -> None:
    client.stop()
    client.close()
