"""The cache of unpacked images. An image is unpacked once and shared by all its tasks.

      KEY/rootfs     a complete root file system; KEY is `oci.Contents.key`
      .new-RANDOM    being unpacked
      .old-RANDOM    being deleted

Temporary directories left by a previous worker process are deleted.
"""

from __future__ import annotations

import asyncio
import os
import secrets
import shutil
from collections.abc import Callable, Collection
from pathlib import Path
from typing import Final

from swarmnet.host.system.files import sync_folder
from swarmnet.worker.orchestrator.images.oci import Contents
from swarmnet.worker.orchestrator.images.unpacking import ROOT
from swarmnet.worker.orchestrator.process.programs import program
from swarmnet.worker.orchestrator.single_flight import SingleFlight
from swarmnet.worker.threads import Threads

_MAX_REASON_CHARS: Final = 1000


class UnpackedImages:
    def __init__(self, folder: Path, threads: Threads) -> None:
        self._folder = folder
        self._threads = threads
        self._held: dict[str, str] = {}
        """The key of the image that each task uses, by task id."""
        self._attempts: set[str] = set()
        self._shared: SingleFlight[str] = SingleFlight()
        self._sweep_lock = asyncio.Lock()
        """The lock that keeps `sweep` from removing an image while `provide` checks for it."""

    def hold(self, task_id: str, root: Path) -> None:
        """Reserve the unpacked image at `root` for an adopted task. Ignore a root outside this cache."""
        if root.is_relative_to(self._folder):
            self._held[task_id] = root.relative_to(self._folder).parts[0]

    def release(self, task_id: str) -> None:
        self._held.pop(task_id, None)

    def root(self, contents: Contents) -> Path:
        """Return the path that the image's root file system has once it is unpacked."""
        return self._folder / contents.key / ROOT

    async def provide(self, task_id: str, layout: Path, contents: Contents) -> Path:
        """Unpack the image if needed, reserve it for the task and return its root file system.

        Raise ValueError if unpacking fails.
        """
        target = self._folder / contents.key
        self._held[task_id] = contents.key
        async with self._sweep_lock:
            present = await self._threads.run(target.is_dir)
        if not present:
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
        """Delete the unpacked images that no task uses and `wanted`, called on a thread, does not list."""
        async with self._sweep_lock:
            keys = await self._threads.run(wanted)
            present = await self._threads.run(self._names)
            unused = set(present) - {*keys, *self._held.values(), *self._attempts}
            moved = await self._threads.run(self._mark_removed, unused) if unused else []
        for each in moved:
            await self._threads.run(shutil.rmtree, each, ignore_errors=True)

    def _names(self) -> list[str]:
        return os.listdir(self._folder) if self._folder.is_dir() else []

    def _mark_removed(self, names: Collection[str]) -> list[Path]:
        """Rename directories before deletion, so that a half-deleted tree never looks complete."""
        moved = [self._folder / f".old-{secrets.token_hex(8)}" for _ in names]
        for name, path in zip(names, moved, strict=True):
            (self._folder / name).rename(path)
        sync_folder(self._folder)
        return moved


async def _run(command: list[str]) -> None:
    """Run the unpacking subprocess. Raise ValueError with the end of its stderr if it fails."""
    process = await asyncio.create_subprocess_exec(
        *command, stdin=asyncio.subprocess.DEVNULL, stderr=asyncio.subprocess.PIPE
    )
    try:
        _, errors = await process.communicate()
    finally:
        if process.returncode is None:
            process.kill()
            await process.wait()
    if process.returncode:
        reason = errors.decode(errors="replace").strip()[-_MAX_REASON_CHARS:]
        raise ValueError(reason or f"unpacking exited with status {process.returncode}")
