"""The key-value store as one host knows it: watched, remembered, and put right when it has lost something.

    watch breaks         the picture stays as it was, and the watch begins anew until it stands
    store came back      with less than was known: whoever sees it puts back all that it remembers, the table
                         of networks last, so that nobody can be given an address or a subnet before that
    store was restored   keys of networks that are from before are not taken, but replaced by those in use
    store is another's   nothing is changed there, and an error says so

The memory is a file, so that a worker that starts while the store is away goes on all the same.
"""

from __future__ import annotations

import asyncio
import secrets
from collections.abc import Callable, Mapping
from contextlib import suppress
from pathlib import Path
from typing import Final

import structlog
from google.protobuf.message import DecodeError

from swarmnet.api.v1 import shared_pb2 as shared
from swarmnet.core.errors import Conflict, FailedPrecondition, ResourceExhausted, SwarmnetError
from swarmnet.core.ids import make_id
from swarmnet.core.network.kvstore.cache import NETWORKS, ROOT, Row, StoreCache
from swarmnet.host.system.files import replace_file
from swarmnet.worker.network.kvstore.stores.store import ABSENT, KeyValueStore, Seen

log = structlog.get_logger()

FOUNDING_S: Final = 2.0
"""A host that knows nothing leaves an empty store for so long to those that may remember what was in it."""
_FIRST_RETRY_S: Final = 0.1
_LONGEST_RETRY_S: Final = 5.0
_SWAPS: Final = 50
_SAVE_S: Final = 0.5
"""The memory is written at most so often, unless somebody needs it sooner."""

Change = Callable[[shared.SharedNetworks], shared.SharedNetworks | None]


class Registry:
    """`changed` is called when there is something new. `prefix`: the operator's, no slashes around it."""

    def __init__(self, store: KeyValueStore, prefix: str, memory: Path, changed: Callable[[], None]) -> None:
        self._store = store
        self._root = f"{prefix}/{ROOT}" if prefix else ROOT
        self._memory = memory
        self._changed = changed
        self.picture = StoreCache()
        self.host_id = ""
        self.connected = asyncio.Event()
        """Set while the picture is that of the store."""
        self.last_error = ""
        self.changed = asyncio.Event()
        """Set when the picture changes, and another one from then on: take it before you look."""
        self._loop = asyncio.get_running_loop()
        self._away_since, self._away_s = self._loop.time(), 0.0
        self._unsaved = asyncio.Event()
        self._saving = asyncio.Lock()

    def load(self) -> None:
        """Go on with what an earlier process knew; a host that is new gets its id."""
        remembered = _read_memory(self._memory)
        self.host_id = remembered.host_id or make_id(secrets.token_bytes(16))
        self.picture.see({key: (value, ABSENT) for key, value in remembered.entries.items()}, self.now())
        try:
            self._write(self._remembered())
        except OSError as error:
            log.warning("not kept for the next worker on this host", error=str(error))

    async def watch(self) -> None:
        """Keeps the picture of the store up to date. Never returns."""
        retry_s = _FIRST_RETRY_S
        while True:
            try:
                async for seen in self._store.watch(self._root):
                    await self._saw(seen)
                    retry_s = _FIRST_RETRY_S
            except SwarmnetError as error:
                if error.message != self.last_error:
                    log.warning("cluster store not watched", error=error.message)
                self.last_error = error.message
            if self.connected.is_set():
                self.connected.clear()
                self._away_since = self._loop.time()
                self._changed()
            await asyncio.sleep(retry_s)
            retry_s = min(2 * retry_s, _LONGEST_RETRY_S)

    async def remember(self) -> None:
        """Saves what is known whenever it has changed. Never returns."""
        while True:
            await self._unsaved.wait()
            try:
                await self.save()
                await asyncio.sleep(_SAVE_S)
            except ResourceExhausted as error:
                log.warning("not kept for the next worker on this host", error=error.message)
                await asyncio.sleep(_LONGEST_RETRY_S)

    async def save(self) -> None:
        """What is known now is known to the next process on this host. ResourceExhausted: it is not yet."""
        async with self._saving:
            if self._unsaved.is_set():
                self._unsaved.clear()
                try:
                    await asyncio.to_thread(self._write, self._remembered())
                except OSError as error:
                    self._unsaved.set()
                    raise ResourceExhausted(
                        f"cannot write {self._memory}: {error.strerror}",
                        hint="Free space there, and try again. Traffic goes on.",
                    ) from error

    def now(self) -> float:
        """The picture's clock: seconds, without those in which the store was away."""
        return (self._loop.time() if self.connected.is_set() else self._away_since) - self._away_s

    async def get(self, key: str) -> Row | None:
        return await self._store.get(self._root + key)

    async def put(self, key: str, value: bytes, *, expect: int, lease: str = "") -> bool:
        """Whether it was at that version, and is written; the picture has it then."""
        version = await self._store.put(self._root + key, value, expect=expect, lease=lease)
        if version is not None:
            self._learn(key, (value, version))
        return version is not None

    async def release(self, key: str) -> None:
        """Delete it, unless it is no longer what this host knows: it may be another's by now."""
        row = self.picture.rows.get(key)
        if row is None or not await self._store.delete(self._root + key, expect=row[1]):
            return
        if self.picture.rows.get(key) == row:  # else the watch was faster
            self._learn(key, None)

    async def delete(self, key: str) -> None:
        """Whatever it is now."""
        while (row := await self.get(key)) is not None:
            if await self._store.delete(self._root + key, expect=row[1]):
                break
        self._learn(key, None)

    async def give_up(self, key: str) -> None:
        """Delete it if the store can be reached; a lease of ours ends it otherwise."""
        with suppress(SwarmnetError):
            await self.delete(key)

    async def scan(self, prefix: str) -> Mapping[str, Row]:
        found = await self._store.scan(self._root + prefix)
        return {key.removeprefix(self._root): row for key, row in found.items()}

    async def look(self, prefix: str) -> StoreCache:
        """The part of the store below the prefix as it is now, without what makes no sense."""
        there = StoreCache()
        there.see(await self.scan(prefix), self.now())
        return there

    async def networks(self) -> shared.SharedNetworks:
        """The networks as they are in the store now."""
        return (await self._networks())[0]

    async def change_networks(self, change: Change) -> shared.SharedNetworks:
        """What `change` makes of them; None is nothing. It may be called several times. Conflict when others
        were always faster."""
        for _ in range(_SWAPS):
            networks, version = await self._networks()
            changed = change(networks)
            if changed is None:
                return networks
            if await self.put(NETWORKS, changed.SerializeToString(), expect=version):
                return changed
        raise Conflict("others change the networks all the time", hint="Try again.")

    async def _networks(self) -> tuple[shared.SharedNetworks, int]:
        """Put right first, if the store has lost something."""
        row = await self.get(NETWORKS)
        if self._lacks(row):
            await self._put_back(row)
            row = await self.get(NETWORKS)
        if row is None:
            raise FailedPrecondition(
                "the cluster store is empty, and about to be set up", hint="Try again in a few seconds."
            )
        return _parsed(row), row[1]

    async def _saw(self, seen: Seen) -> None:
        rows: dict[str, Row | None] = {key.removeprefix(self._root): row for key, row in seen.entries.items()}
        if seen.whole:
            if self._lacks(rows.get(NETWORKS)):
                await self._put_back(rows.get(NETWORKS))
                rows = dict(await self.scan(""))
            elif NETWORKS not in rows:
                await self._found()
                rows = dict(await self.scan(""))
            log.info("cluster store watched", keys=len(rows))
        else:
            rows = {key: row for key, row in rows.items() if not self._is_newer(key, row)}
        self.picture.see(rows, self.now(), whole=seen.whole)
        self.last_error = ""
        if not self.connected.is_set():
            self._away_s += self._loop.time() - self._away_since
            self.connected.set()
        self._notify()
        await self._bring_forward()

    async def _bring_forward(self) -> None:
        """Several hosts may do it at once, and the watch tells what became of it."""
        for key in tuple(self.picture.behind):
            value, version = self.picture.rows[key]
            log.warning("the cluster store has keys from before: those in use are put back", key=key)
            await self.put(key, value, expect=version)

    def _lacks(self, row: Row | None) -> bool:
        """Whether the store knows less than we do. FailedPrecondition if it has somebody else's networks."""
        known = self.picture.networks
        if not known.cluster_id or row is None:
            return bool(known.cluster_id)
        stored = _parsed(row)
        if stored.cluster_id != known.cluster_id:
            raise FailedPrecondition(
                "the cluster store has other networks than those that this host is on: it was emptied and "
                "set up anew, or --cluster-store names another one",
                hint="Traffic goes on. To give up the old networks, stop swarmnet-worker, remove "
                f"{self._memory} and start it again.",
            )
        return stored.revision < known.revision

    async def _put_back(self, row: Row | None) -> None:
        """What is missing there and known here. Several hosts may do it at once."""
        remembered = self.picture.lasting()
        log.warning("the cluster store has lost data: it is put back", keys=len(remembered))
        present = await self.scan("")
        for key, value in remembered.items():
            if key != NETWORKS and key not in present:
                await self._store.put(self._root + key, value, expect=ABSENT)
        version = row[1] if row is not None else ABSENT
        await self._store.put(self._root + NETWORKS, remembered[NETWORKS], expect=version)

    async def _found(self) -> None:
        """Set up a store that nobody has used, or that all who used it have forgotten."""
        await asyncio.sleep(FOUNDING_S)
        first = shared.SharedNetworks(cluster_id=make_id(secrets.token_bytes(16)), revision=1)
        if await self._store.put(self._root + NETWORKS, first.SerializeToString(), expect=ABSENT) is not None:
            log.info("cluster store set up", cluster=first.cluster_id)

    def _learn(self, key: str, row: Row | None) -> None:
        """Notes a change of our own before the watch tells it; what the watch has told since is newer."""
        if not self._is_newer(key, row):
            self.picture.see({key: row}, self.now())
            self._notify()

    def _is_newer(self, key: str, row: Row | None) -> bool:
        """What is known than what is told."""
        known = self.picture.rows.get(key)
        return row is not None and known is not None and known[1] > row[1]

    def _notify(self) -> None:
        self.changed.set()
        self.changed = asyncio.Event()
        self._unsaved.set()
        self._changed()

    def _remembered(self) -> bytes:
        memory = shared.SharedMemory(entries=self.picture.lasting(), host_id=self.host_id)
        return memory.SerializeToString()

    def _write(self, remembered: bytes) -> None:
        replace_file(self._memory, remembered, durable=False)


def _read_memory(path: Path) -> shared.SharedMemory:
    """Nothing if there is none, or a power cut has damaged it: no task has outlived that."""
    try:
        return shared.SharedMemory.FromString(path.read_bytes())
    except FileNotFoundError:
        pass
    except DecodeError:
        log.warning("what this host knew of the cluster store is damaged, and read anew", file=str(path))
    return shared.SharedMemory()


def _parsed(row: Row) -> shared.SharedNetworks:
    try:
        return shared.SharedNetworks.FromString(row[0])
    except DecodeError:
        raise FailedPrecondition(
            "the cluster store's networks cannot be read: somebody else wrote there",
            hint="Give swarmnet a prefix of its own: --cluster-store etcd://HOST:2379/PREFIX",
        ) from None
