"""Archives of images on their way into this worker's store: portion by portion, in a process for each.

What comes in is never whole in memory, nor twice on the disk. Below the store `.loading-RANDOM` holds what
is no image yet; whoever loads can go away at any moment, and so can this worker.
"""

from __future__ import annotations

import asyncio
import json
import os
import secrets
import shutil
import time
from collections.abc import Awaitable, Callable
from contextlib import suppress
from pathlib import Path
from typing import Final

from swarmnet.api.v1.images_pb2 import ImageLoad, ImagePortion
from swarmnet.core.errors import FailedPrecondition, InUse, ResourceExhausted, SwarmnetError
from swarmnet.host.files import make_folder
from swarmnet.worker.orchestrator.process.programs import program
from swarmnet.worker.threads import Threads

PORTION_BYTES: Final = 1 << 20
_PREFIX: Final = ".loading-"
_AT_ONCE: Final = 4
_TIMEOUT_S: Final = 3.5
"""How long an answer waits for the disk, twice at most: whoever asks through the managers has
QUESTION_TIMEOUT_S."""
_SILENCE_S: Final = 60.0
"""A load of which nothing more is heard is given up, one that is over is forgotten."""
_LEFT_OVER_S: Final = 3600.0
"""Several workers may share a store: what none has touched for so long, nobody loads any more."""
_LONGEST_REASON: Final = 1000

Put = Callable[[Path, str], None]
"""A whole layout into the store, under that name."""


class Loads:
    """`done` is called when there are other images."""

    def __init__(self, store: Path, put: Put, threads: Threads, done: Callable[[], Awaitable[None]]) -> None:
        self._store, self._put, self._threads, self._done = store, put, threads, done
        self._loads: dict[str, _Load] = {}

    async def take(self, portion: ImagePortion) -> ImageLoad:
        """How far the load is. Whatever goes wrong with it is in the answer."""
        try:
            load = self._loads.get(portion.load_id) or await self._begin(portion)
            progress = await load.take(portion)
        except (SwarmnetError, OSError) as error:
            return ImageLoad(error=str(error))
        if progress.done:
            await self._done()
        return progress

    async def _begin(self, portion: ImagePortion) -> _Load:
        if portion.offset:
            raise FailedPrecondition("the load was interrupted: load it again")
        if sum(1 for each in self._loads.values() if not each.is_over) >= _AT_ONCE:
            raise ResourceExhausted(f"{_AT_ONCE} other images are being loaded", hint="Try again later.")
        load = self._loads[portion.load_id] = _Load(self._store, self._put, self._threads)
        load.watcher = asyncio.create_task(self._watch(portion.load_id, load))
        try:
            await load.begin(portion.name, portion.origin)
        except BaseException:
            await self._forget(portion.load_id)
            raise
        return load

    async def _watch(self, load_id: str, load: _Load) -> None:
        left_s = _SILENCE_S
        while left_s > 0:
            await asyncio.sleep(left_s)
            left_s = load.heard_at + _SILENCE_S - time.monotonic()
        del self._loads[load_id]
        await load.end()

    async def _forget(self, load_id: str) -> None:
        load = self._loads.pop(load_id)
        if load.watcher is not None:
            load.watcher.cancel()
        await load.end()

    async def close(self) -> None:
        for load_id in list(self._loads):
            await self._forget(load_id)


def remove_left_over(store: Path) -> None:
    """Removes what loads left that ended with their worker. Blocks."""
    for folder in store.glob(f"{_PREFIX}*"):
        with suppress(FileNotFoundError):  # whoever loads has removed it
            if folder.stat().st_mtime + _LEFT_OVER_S < time.time():
                shutil.rmtree(folder, ignore_errors=True)


class _Load:
    def __init__(self, store: Path, put: Put, threads: Threads) -> None:
        self._store, self._put, self._threads = store, put, threads
        self._folder = store / f"{_PREFIX}{secrets.token_hex(8)}"
        self._process: asyncio.subprocess.Process | None = None
        self._turn = asyncio.Lock()
        self._step: asyncio.Task[None] | None = None
        """Writing what was received, or at the end making images of it."""
        self._state = ImageLoad()
        self._ending = False
        self.heard_at = time.monotonic()
        self.watcher: asyncio.Task[None] | None = None

    @property
    def is_over(self) -> bool:
        return self._state.done or bool(self._state.error)

    async def begin(self, name: str, origin: str) -> None:
        """OSError if the store cannot be written to."""
        await self._threads.run(make_folder, self._folder)
        self._process = await asyncio.create_subprocess_exec(
            *program("swarmnet.worker.orchestrator.images.importing"),
            str(self._folder),
            name,
            origin,
            stdin=asyncio.subprocess.PIPE,
            stdout=asyncio.subprocess.PIPE,
            stderr=asyncio.subprocess.PIPE,
        )

    async def take(self, portion: ImagePortion) -> ImageLoad:
        """At most one portion waits for the disk: a further one is taken when that has been written."""
        self.heard_at = time.monotonic()
        async with self._turn:
            if await self._settled() and not self.is_over:
                self._accept(portion)
            if portion.last:
                await self._settled()
            return self._state

    def _accept(self, portion: ImagePortion) -> None:
        if portion.offset > self._state.received:
            self._state.error = "a portion is missing: load it again"
            return
        if data := portion.data[self._state.received - portion.offset :]:
            self._state.received += len(data)
            self._step = asyncio.create_task(self._write(data))
        elif portion.last and not self._ending:
            self._ending = True
            self._step = asyncio.create_task(self._finish())

    async def _settled(self) -> bool:
        """Whether the step is over, after some patience."""
        if self._step is not None:
            await asyncio.wait({self._step}, timeout=_TIMEOUT_S)
        return self._step is None or self._step.done()

    async def _write(self, data: bytes) -> None:
        assert self._process is not None, "it has begun"
        assert self._process.stdin is not None, "it was asked for"
        try:
            self._process.stdin.write(data)
            await self._process.stdin.drain()
            os.utime(self._folder)
        except OSError:  # the process has ended, and says why
            await self._finish()

    async def _finish(self) -> None:
        assert self._process is not None, "it has begun"
        output, said = await self._process.communicate(b"")  # which closes its stdin
        try:
            if self._process.returncode:
                reason = said.decode(errors="replace").strip()[-_LONGEST_REASON:]
                raise FailedPrecondition(reason or f"reading it ended with {self._process.returncode}")
            names = await self._threads.run(self._put_all, json.loads(output))
            self._state.names.extend(names)
            self._state.done = True
        except (OSError, InUse, FailedPrecondition) as error:
            self._state.error = str(error)
        finally:
            await self._threads.run(shutil.rmtree, self._folder, ignore_errors=True)

    def _put_all(self, made: dict[str, str]) -> list[str]:
        for name, folder in made.items():
            self._put(self._folder / folder, name)
        return list(made)

    async def end(self) -> None:
        """Whatever it was doing; what became an image stays."""
        if self._step is not None:
            self._step.cancel()
            await asyncio.wait({self._step})
        if self._process is not None and self._process.returncode is None:
            self._process.kill()
            await self._process.wait()
        await self._threads.run(shutil.rmtree, self._folder, ignore_errors=True)
