"""Pulls of images into the worker's store. Tasks that need the same image share one download."""

from __future__ import annotations

import asyncio
import shutil
from collections.abc import Callable
from pathlib import Path
from typing import Final

from swarmnet.api.v1.types_pb2 import RegistryAuth
from swarmnet.core.errors import FailedPrecondition
from swarmnet.core.orchestrator.image_names import pulled_folder_of
from swarmnet.core.orchestrator.task_display import PULLING
from swarmnet.host.registry import jobs
from swarmnet.host.system.files import make_folder, sync_folder
from swarmnet.worker.orchestrator.images.loading import temporary_folder
from swarmnet.worker.orchestrator.single_flight import SingleFlight
from swarmnet.worker.threads import Threads

_MAX_CONCURRENT: Final = 4


class Pulls:
    def __init__(self, store: Path, threads: Threads) -> None:
        self._store, self._threads = store, threads
        self._shared: SingleFlight[tuple[str, bytes]] = SingleFlight()
        self._listeners: list[tuple[str, Callable[[str], None]]] = []
        self._slots = asyncio.Semaphore(_MAX_CONCURRENT)

    async def pull(self, name: str, auth: bytes, progress: Callable[[str], None]) -> None:
        """Download an image into the store, or raise FailedPrecondition. `auth` is a RegistryAuth."""
        self._listeners.append((name, progress))
        try:
            await self._shared.make((name, auth), lambda: self._pull(name, RegistryAuth.FromString(auth)))
        except (FailedPrecondition, ValueError) as error:
            raise FailedPrecondition(f"cannot pull image {name.partition('@')[0]}: {error}") from None
        finally:
            self._listeners.remove((name, progress))

    async def _pull(self, name: str, auth: RegistryAuth) -> None:
        def report(line: str) -> None:
            for wanted, progress in self._listeners:
                if wanted == name and line.startswith(PULLING):
                    progress(line)

        pulled_folder_of(name, "")  # refuse an invalid name before it becomes part of a URL
        layout = temporary_folder(self._store)
        async with self._slots:
            try:
                await self._threads.run(make_folder, layout)
                command = ["swarmnet.worker.orchestrator.images.pulling", str(layout)]
                digest = await jobs.run(command, name, auth, report)
                await self._threads.run(_install, layout, self._store / pulled_folder_of(name, digest))
            finally:
                await self._threads.run(shutil.rmtree, layout, ignore_errors=True)


def _install(layout: Path, target: Path) -> None:
    try:
        layout.rename(target)
    except OSError:
        if not target.is_dir():  # otherwise another pull has installed the same digest
            raise
    sync_folder(target.parent)
