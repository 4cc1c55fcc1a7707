"""The one rule of all store clients: after any failure, discard the connection with all that waits on it.

The next call opens another, from the current credential files, to the next server that answers.
"""

import asyncio
from abc import ABC, abstractmethod
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from contextlib import asynccontextmanager, contextmanager, suppress
from copy import copy
from typing import Final, Generic, TypeVar

from swarmnet.core.errors import InvalidArgument, OutcomeUnknown, Unavailable
from swarmnet.worker.network.kvstore.stores.address import StoreAddress
from swarmnet.worker.network.kvstore.stores.credentials import Credentials
from swarmnet.worker.network.kvstore.stores.probe import Server, find_server
from swarmnet.worker.network.kvstore.stores.refusals import NO_RESTART
from swarmnet.worker.network.kvstore.stores.store import (
    CALL_TIMEOUT_S,
    outcome_unknown,
    timed_out,
    unreachable,
)

CHECK_S: Final = 2.0
"""How often a watch asks for a sign of life. With CALL_TIMEOUT_S, this must stay well below a lease."""


class Connection(ABC):
    """A connection to one server, with the credentials that were current when it opened."""

    def __init__(self, address: StoreAddress, server: Server, credentials: Credentials) -> None:
        self.address, self.server, self.credentials = address, server, credentials
        self.failure: Unavailable | None = None
        """Why the connection was discarded."""
        self.stopping: asyncio.Task[None] | None = None
        self._waits: set[asyncio.Timeout] = set()

    @abstractmethod
    async def start(self) -> None:
        """Prepare for requests, for example by logging in."""

    @abstractmethod
    async def stop(self, *, final: bool) -> None:
        """Free all resources. Unless `final`, leases must stay for the next connection."""

    def discard(self, failure: Unavailable, *, final: bool = False) -> Unavailable:
        """End the connection with its requests and watches. Return its first failure, which they raise."""
        if self.failure is None:
            self.failure = failure
            for wait in self._waits:
                if not wait.expired():
                    wait.reschedule(0)
            self.stopping = asyncio.create_task(self.stop(final=final))
        return self.failure

    def broken(self, why: str) -> Unavailable:
        return unreachable(str(self.address), why)

    @asynccontextmanager
    async def request(self, *, changes: bool = False, wait_s: float | None = 0) -> AsyncIterator[None]:
        """Limit a request to CALL_TIMEOUT_S plus `wait_s`, unless None. Discard the connection if it fails.

        Set `changes` for a write, whose outcome is unknown without an answer.
        """
        if self.failure is not None:
            raise copy(self.failure)
        try:
            async with asyncio.timeout(None if wait_s is None else CALL_TIMEOUT_S + wait_s) as wait:
                self._waits.add(wait)
                try:
                    yield
                finally:
                    self._waits.remove(wait)
        except TimeoutError:
            failure = self.discard(timed_out(str(self.address), CALL_TIMEOUT_S))
            raise (outcome_unknown(str(self.address)) if changes else copy(failure)) from None
        except OutcomeUnknown:
            self.discard(self.broken("it did not confirm a change"))
            raise
        except Unavailable as error:
            self.discard(error)
            raise

    @contextmanager
    def checked(self, check: Callable[[], Awaitable[object]]) -> Iterator[None]:
        """Make the request `check` every CHECK_S: to a watch, a dead server looks like a quiet store."""

        async def keep_checking() -> None:
            with suppress(Unavailable):  # which has discarded the connection
                while self.failure is None:
                    await asyncio.sleep(CHECK_S)
                    await check()

        checking = asyncio.create_task(keep_checking())
        try:
            yield
        finally:
            checking.cancel()


C = TypeVar("C", bound=Connection)


class Connector(Generic[C]):
    """Holds a client's one connection. Concurrent calls share an attempt to open it, and its error."""

    def __init__(self, address: StoreAddress, make: Callable[[StoreAddress, Server, Credentials], C]) -> None:
        self._address, self._make = address, make
        self._servers = list(address.servers)
        """In the order of preference: the one that was used last comes last."""
        self._connection: C | None = None
        self._opening: asyncio.Task[C] | None = None
        self._stopping: set[asyncio.Task[None]] = set()

    async def current(self) -> C:
        """Return the connection, after opening one if the last has failed."""
        if self._opening is None or self._opening.done():
            if self._connection is not None and self._connection.failure is None:
                return self._connection
            self._opening = asyncio.create_task(self._open())
            # Its callers may all have been cancelled, and asyncio logs an error that nobody has read.
            self._opening.add_done_callback(lambda done: done.cancelled() or done.exception())
        opening = self._opening
        await asyncio.wait({opening})
        if opening.cancelled():
            raise self._closed()
        return opening.result()

    async def close(self) -> None:
        if self._opening is not None:
            self._opening.cancel()
            await asyncio.wait({self._opening})
        self._retire(final=True)
        await asyncio.gather(*self._stopping)

    async def _open(self) -> C:
        self._retire(final=False)
        try:
            credentials = await asyncio.to_thread(self._address.load_credentials)
        except InvalidArgument as error:  # it may be half-written, so callers should retry
            raise Unavailable(error.message, hint=f"{error.hint} {NO_RESTART}") from None
        server = await find_server(self._address, self._servers, credentials.tls, CALL_TIMEOUT_S)
        self._servers.remove(server.name)
        self._servers.append(server.name)
        self._connection = connection = self._make(self._address, server, credentials)
        async with connection.request():
            await connection.start()
        return connection

    def _retire(self, *, final: bool) -> None:
        """Give up the connection. It stops in the background, so that a dead server delays no call."""
        connection, self._connection = self._connection, None
        if connection is not None:
            connection.discard(self._closed(), final=final)
            assert connection.stopping is not None
            self._stopping.add(connection.stopping)
            connection.stopping.add_done_callback(self._stopping.discard)

    def _closed(self) -> Unavailable:
        return unreachable(str(self._address), "this host has closed the connection")
