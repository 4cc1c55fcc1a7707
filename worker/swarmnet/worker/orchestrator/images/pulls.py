"""Pulls of images into the worker's store. Tasks that need the same image share one download."""

import asyncio
import random
import shutil
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from swarmnet.api.v1.types_pb2 import RegistryAuth
from swarmnet.core.compat import wording
from swarmnet.core.errors import FailedPrecondition
from swarmnet.core.orchestrator.image_names import pinned, pulled_folder_of
from swarmnet.core.orchestrator.registries import registry_of
from swarmnet.host.registry import jobs, settings
from swarmnet.host.system import disk
from swarmnet.host.system.files import make_folder, sync_folder
from swarmnet.worker.orchestrator.images.leftovers import BLOBS, temporary_folder
from swarmnet.worker.orchestrator.images.stored_names import record_name
from swarmnet.worker.orchestrator.single_flight import SingleFlight
from swarmnet.worker.system.threads import Threads, run_to_end

_MAX_CONCURRENT: Final = 4
_FIRST_PAUSE_S: Final = 2.0
_MAX_PAUSE_S: Final = 300.0
_MAX_WAIT_S: Final = 10.0
"""The longest pause that a task waits for. Otherwise it is rejected, so that another node can try."""


@dataclass(frozen=True, slots=True, order=True)
class _Pause:
    until: float = 0.0
    length_s: float = 0.0
    reason: str = ""


class Backoff:
    """The pauses after failed pulls, which outlast the tasks that asked for them.

    A failure pauses its image, and Retry-After the whole registry, but only for the same credentials.
    """

    def __init__(self) -> None:
        self._pauses: dict[tuple[str, bytes], _Pause] = {}

    def wait_s(self, name: str, auth: bytes, now: float) -> float:
        """Return the time to wait before a pull. Raise FailedPrecondition if it is too long."""
        self._pauses = {key: each for key, each in self._pauses.items() if now < each.until + _MAX_PAUSE_S}
        pause = max(self._pauses.get((each, auth), _Pause()) for each in (name, f"{registry_of(name)}/"))
        if (left_s := pause.until - now) > _MAX_WAIT_S:
            raise FailedPrecondition(f"{pause.reason}; this node can try again in {left_s:.0f} s")
        return max(left_s, 0)

    def record(self, name: str, auth: bytes, now: float, error: FailedPrecondition) -> None:
        if isinstance(error, jobs.RegistryDown):
            if asked_s := error.retry_after_s:
                self._pauses[f"{registry_of(name)}/", auth] = _Pause(now + asked_s, asked_s, error.message)
        elif disk.is_full(error):
            return  # the store makes room and tries again at once
        last_s = self._pauses.get((name, auth), _Pause()).length_s
        length_s = min(2 * last_s or _FIRST_PAUSE_S, _MAX_PAUSE_S)
        self._pauses[name, auth] = _Pause(
            now + length_s * random.SystemRandom().uniform(0.8, 1), length_s, error.message
        )


class Pulls:
    def __init__(self, store: Path, threads: Threads) -> None:
        self._store, self._threads = store, threads
        self._shared: SingleFlight[tuple[str, bytes]] = SingleFlight()
        self._listeners: list[tuple[str, Callable[[str], None]]] = []
        self._slots = asyncio.Semaphore(_MAX_CONCURRENT)
        self._backoff = Backoff()

    async def pull(self, name: str, auth: bytes, progress: Callable[[str], None]) -> None:
        """Download an image into the store, or raise FailedPrecondition. `auth` is a RegistryAuth."""
        self._listeners.append((name, progress))
        try:
            await self._shared.make((name, auth), lambda: self._pull(name, auth))
        except (FailedPrecondition, ValueError) as error:
            raise FailedPrecondition(f"cannot pull image {name.partition('@')[0]}: {error}") from error
        finally:
            self._listeners.remove((name, progress))

    async def _pull(self, name: str, auth: bytes) -> None:
        def report(line: str) -> None:
            match line.split():
                case ["received", received, total] if received.isdecimal() and total.isdecimal():
                    text = f"{wording.TASK_PULLING}: {int(received) / 1e6:.1f}/{int(total) / 1e6:.1f} MB"
                    for wanted, progress in self._listeners:
                        if wanted == name:
                            progress(text)

        pulled_folder_of(name, "")  # refuse an invalid name before it becomes part of a URL
        settings.sources_of(name)  # a forbidden registry needs no pause
        now = asyncio.get_running_loop().time
        layout = temporary_folder(self._store)
        async with self._slots:
            await asyncio.sleep(self._backoff.wait_s(name, auth, now()))
            try:
                await self._threads.run(make_folder, layout)
                command = ["swarmnet.worker.orchestrator.images.pulling", str(layout)]
                digest = await jobs.run(command, name, RegistryAuth.FromString(auth), report)
                target = self._store / pulled_folder_of(name, digest)
                await self._threads.run(record_name, layout, target, pinned(name, digest))
                await run_to_end(self._threads.run(_install, layout, target))
            except FailedPrecondition as error:
                self._backoff.record(name, auth, now(), error)
                raise
            finally:
                await self._threads.run(shutil.rmtree, layout, ignore_errors=True)


def _install(layout: Path, target: Path) -> None:
    try:
        layout.rename(target)
    except OSError:
        if not target.is_dir():  # otherwise another pull has installed the same digest
            raise
    sync_folder(target.parent)
    for blob in target.glob("blobs/sha256/*"):  # removing the image must free them
        (target.parent / BLOBS / blob.name).unlink(missing_ok=True)
