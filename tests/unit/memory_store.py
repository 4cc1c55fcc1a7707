"""An in-memory key-value store for several clients, with injectable faults."""

import asyncio
from collections.abc import AsyncGenerator, Mapping
from itertools import count

from swarmnet.worker.network.kvstore.stores.store import (
    ABSENT,
    Entry,
    WatchUpdate,
    outcome_unknown,
    unreachable,
)


class MemoryStore:
    """A fake cluster store.

    `away` makes it unreachable. A write to a key that contains `slow` succeeds but raises OutcomeUnknown.
    `forget` empties it, `restore` loads a backup, `compact` breaks watches, and `expire` ends leases.
    """

    def __init__(self) -> None:
        self.rows: dict[str, Entry] = {}
        self.leases: dict[str, set[str]] = {}
        self.writes = self.refused_renewals = 0
        self.slow = "nothing"
        self.servers: set[str] = set()
        self._away = False
        self._version = count(1)
        self._numbers = count(1)
        self._watches: set[asyncio.Queue[WatchUpdate | None]] = set()

    @property
    def away(self) -> bool:
        return self._away

    @away.setter
    def away(self, value: bool) -> None:
        self._away = value
        if value:
            self.compact()

    def compact(self) -> None:
        for queue in self._watches:
            queue.put_nowait(None)

    def forget(self) -> None:
        """Simulate a server that restarts without its data."""
        self.rows.clear()
        self.leases.clear()
        self._version = count(1)
        self.compact()

    def delete_all(self) -> None:
        """Simulate a recursive delete in a running server, whose leases and watches go on."""
        gone = dict.fromkeys(self.rows)
        self.rows.clear()
        for keys in self.leases.values():
            keys.clear()
        self._notify_watches(gone)

    def restore(self, backup: Mapping[str, Entry]) -> None:
        """Simulate a server that restarts from a backup."""
        self.forget()
        self.rows.update(backup)
        self._version = count(1 + max(each.version for each in backup.values()))

    def expire(self) -> None:
        for lease in list(self.leases):
            self.end(lease)

    async def get(self, key: str) -> Entry | None:
        self._check()
        return self.rows.get(key)

    async def scan(self, prefix: str) -> Mapping[str, Entry]:
        self._check()
        return {key: row for key, row in self.rows.items() if key.startswith(prefix)}

    async def put(self, key: str, value: bytes, *, expect: int, lease: str = "") -> int | None:
        await asyncio.sleep(0)  # let other clients run between any two calls
        self._check()
        known = self.rows.get(key)
        if (known.version if known is not None else ABSENT) != expect or (lease and lease not in self.leases):
            return None
        self.writes += 1
        for keys in self.leases.values():
            keys.discard(key)
        if lease:
            self.leases[lease].add(key)
        row = self.rows[key] = Entry(value, next(self._version))
        self._notify_watches({key: row})
        if self.slow in key:
            raise outcome_unknown("memory")
        return row.version

    async def delete(self, key: str, *, expect: int) -> bool:
        self._check()
        known = self.rows.get(key)
        if known is None or known.version != expect:
            return False
        del self.rows[key]
        for keys in self.leases.values():
            keys.discard(key)
        self._notify_watches({key: None})
        return True

    async def watch(self, prefix: str) -> AsyncGenerator[WatchUpdate]:
        entries = await self.scan(prefix)
        queue: asyncio.Queue[WatchUpdate | None] = asyncio.Queue()
        self._watches.add(queue)
        try:
            yield WatchUpdate(whole=True, entries=entries)
            while (seen := await queue.get()) is not None:
                yield seen
            raise unreachable("memory", "the changes asked for are not kept")
        finally:
            self._watches.discard(queue)

    async def grant(self, ttl_s: float) -> str:
        self._check()
        lease = str(next(self._numbers))
        self.leases[lease] = set()
        return lease

    async def keep(self, lease: str) -> bool:
        self.refused_renewals += self.away
        self._check()
        return lease in self.leases

    async def members(self) -> set[str]:
        self._check()
        return self.servers

    async def close(self) -> None: ...

    def end(self, lease: str) -> None:
        gone = self.leases.pop(lease, set())
        for key in gone:
            del self.rows[key]
        self._notify_watches(dict.fromkeys(gone))

    def _notify_watches(self, entries: Mapping[str, Entry | None]) -> None:
        for queue in self._watches:
            queue.put_nowait(WatchUpdate(whole=False, entries=entries))

    def _check(self) -> None:
        if self.away:
            raise unreachable("memory", "it is away")
