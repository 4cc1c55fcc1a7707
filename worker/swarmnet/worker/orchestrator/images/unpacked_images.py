"""Unpacked images, which all tasks of an image share: unpacked once, kept while somebody needs them.

KEY/rootfs     whole; KEY is what oci.py makes of the image's layers
.new-RANDOM    being unpacked; .old-RANDOM: being removed. One that an earlier worker left is removed
"""

from __future__ import annotations

import asyncio
import os
import secrets
import shutil
from collections.abc import Callable, Collection
from pathlib import Path
from typing import Final

from swarmnet.host.files import sync_folder
from swarmnet.worker.orchestrator.images.oci import Contents
from swarmnet.worker.orchestrator.images.unpacking import ROOT
from swarmnet.worker.orchestrator.process.programs import program
from swarmnet.worker.orchestrator.sharing import Shared
from swarmnet.worker.threads import Threads

_LONGEST_REASON: Final = 1000


class UnpackedImages:
    def __init__(self, folder: Path, threads: Threads) -> None:
        self._folder = folder
        self._threads = threads
        self._held: dict[str, str] = {}
        """What tasks need, by their ids."""
        self._attempts: set[str] = set()
        self._shared: Shared[str] = Shared()
        self._moving = asyncio.Lock()
        """Held while it is decided what is needed, and the rest gets out of the way."""

    def hold(self, task_id: str, root: Path) -> None:
        """A task of an earlier worker is on these files; nothing, if they are none of these."""
        if root.is_relative_to(self._folder):
            self._held[task_id] = root.relative_to(self._folder).parts[0]

    def release(self, task_id: str) -> None:
        self._held.pop(task_id, None)

    def root(self, contents: Contents) -> Path:
        """The folder with the image's files, once they are unpacked."""
        return self._folder / contents.key / ROOT

    async def provide(self, task_id: str, layout: Path, contents: Contents) -> Path:
        """The root file system, held for the task. ValueError with the reason if it cannot be made."""
        target = self._folder / contents.key
        self._held[task_id] = contents.key
        async with self._moving:
            there = await self._threads.run(target.is_dir)
        if not there:
            await self._shared.make(contents.key, lambda: self._unpack(layout, target, contents))
        return target / ROOT

    async def _unpack(self, layout: Path, target: Path, contents: Contents) -> None:
        attempt = self._folder / f".new-{secrets.token_hex(8)}"
        self._attempts.add(attempt.name)
        words = (word for layer in contents.layers for word in layer)
        try:
            await _run(
                [
                    *program("swarmnet.worker.orchestrator.images.unpacking"),
                    str(layout),
                    str(attempt),
                    str(target),
                    *words,
                ]
            )
        finally:
            self._attempts.discard(attempt.name)
            await self._threads.run(shutil.rmtree, attempt, ignore_errors=True)

    async def sweep(self, wanted: Callable[[], Collection[str]]) -> None:
        """Remove what neither a task needs nor `wanted` names, which is asked on a thread."""
        async with self._moving:
            keys = await self._threads.run(wanted)
            there = await self._threads.run(self._names)
            gone = set(there) - {*keys, *self._held.values(), *self._attempts}
            moved = await self._threads.run(self._take_away, gone) if gone else []
        for each in moved:
            await self._threads.run(shutil.rmtree, each, ignore_errors=True)

    def _names(self) -> list[str]:
        return os.listdir(self._folder) if self._folder.is_dir() else []

    def _take_away(self, names: Collection[str]) -> list[Path]:
        """Under other names at first: a tree that is half removed must not be taken for a whole one."""
        moved = [self._folder / f".old-{secrets.token_hex(8)}" for _ in names]
        for name, path in zip(names, moved, strict=True):
            (self._folder / name).rename(path)
        sync_folder(self._folder)
        return moved


async def _run(command: list[str]) -> None:
    """ValueError with what it said last, if it fails."""
    process = await asyncio.create_subprocess_exec(
        *command, stdin=asyncio.subprocess.DEVNULL, stderr=asyncio.subprocess.PIPE
    )
    try:
        _, said = await process.communicate()
    finally:
        if process.returncode is None:
            process.kill()
            await process.wait()
    if process.returncode:
        reason = said.decode(errors="replace").strip()[-_LONGEST_REASON:]
        raise ValueError(reason or f"unpacking it ended with {process.returncode}")
