"""Looks at what is behind a task's mounts on this host. core/orchestrator/storage.py judges the findings."""

import os
import stat
import time
from collections.abc import Awaitable, Callable
from contextlib import suppress
from pathlib import Path, PurePath
from typing import TypeAlias

from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.orchestrator.storage import (
    Backing,
    Kind,
    Verdict,
    accept_command,
    classify,
    declared_backing,
    may_be_shared,
    writable_mounts,
)
from swarmnet.worker.orchestrator.process.private import mount_table, unescape_path
from swarmnet.worker.orchestrator.process.volumes import has_files
from swarmnet.worker.orchestrator.task_spec import TaskSpec
from swarmnet.worker.system.threads import Threads

FindVolume: TypeAlias = Callable[[str, bool], Awaitable[Backing | None]]
"""Returns what a named volume is to a process or, with True, to a container. None: it does not exist."""


class StorageProbe:
    """Examines mounts. A hung file server or engine delays only the caller that asks about it."""

    def __init__(self, find_volume: FindVolume, is_container: Callable[[str], bool]) -> None:
        self._find_volume, self._is_container = find_volume, is_container
        self._threads = Threads()

    async def examine(self, task_id: str, mount: types.Mount) -> Verdict:
        """Return whose data a bind mount or a named volume of one of this node's tasks has."""
        return await self._classify(await self._backing(task_id, mount) or Backing(Kind.VOLUME))

    async def examine_engine_volume(self, name: str) -> Verdict:
        return await self._classify(await self._find_volume(name, True) or Backing(Kind.VOLUME))

    async def restart_obstacle(self, task: types.Task) -> str:
        """Return why a task's storage rules out a restart in place, or ""."""
        for mount in writable_mounts(task.spec):
            backing = await self._backing(task.meta.id, mount)
            if backing is None and task.spec.stateful:
                return f"its volume {mount.source} is gone"
            if backing is not None and may_be_shared((verdict := await self._classify(backing)).storage):
                return f"{mount.target} is on shared storage ({verdict.cause})"
        return ""

    async def missing_data(self, spec: TaskSpec) -> str:
        """Describe data that the managers expect a new task to find, and that is not here, or return ""."""
        for expected in spec.expected_data:
            mount = spec.service_spec.mounts[expected.mount]
            backing, choice = await self._backing(spec.task_id, mount), "without the data"
            if backing is None:
                problem = f"volume {mount.source} is not on this node"
            # Only if it is empty, because a file server has its export on its own disk.
            elif expected.mounted and await self._is_local(backing, _is_empty_directory):
                problem = f"nothing is mounted on {backing.path}, which is an empty local directory"
            elif expected.mounted_here and await self._is_local(backing, os.path.isdir):
                # Only the operator knows when a copy into the mount point is complete.
                problem = f"nothing is mounted on {backing.path}, which is a local directory with files"
                choice = "on the files that are there"
            elif expected.has_files and await self._threads.run(_lacks_files, Path(backing.path)):
                return f"{mount.source} has no files on this node, but had some on the slot's previous one"
            else:
                continue
            if not (spec.service_spec.stateful or expected.mounted_here):
                return problem
            command = accept_command(spec.name, mount.source, spec.node_id)
            return f"{problem}. Mount it. To start {choice}, run `{command}`"
        return ""

    async def content(self, source: str) -> types.Content.ValueType:
        """Return what the source of a bind mount holds now."""
        return await self._threads.run(_content, Path(source))

    async def oldest_change(self, name: str, *, docker: bool) -> float | None:
        """Return when the oldest entry of a named volume last changed, or None if it has none."""
        backing = await self._find_volume(name, docker)
        return await self._threads.run(_oldest_change, backing.path) if backing and backing.path else None

    async def _is_local(self, backing: Backing, test: Callable[[Path], bool]) -> bool:
        """Report whether a path is local, is no mount point, and passes a test that may block."""
        is_own = (await self._classify(backing)).storage == types.STORAGE_OWN
        return is_own and bool(backing.path) and await self._threads.run(test, Path(backing.path))

    async def _backing(self, task_id: str, mount: types.Mount) -> Backing | None:
        declared = declared_backing(mount)
        if mount.type == types.MOUNT_TYPE_BIND:
            return declared
        if declared.kind is Kind.VOLUME:
            return await self._find_volume(mount.source, self._is_container(task_id))
        # An engine ignores a mount's options if it has the volume already.
        return (self._is_container(task_id) and await self._find_volume(mount.source, True)) or declared

    async def _classify(self, backing: Backing) -> Verdict:
        if not backing.path:
            return classify(backing, {})
        return await self._threads.run(lambda: classify(_resolved(backing), _mounted_types()))


def _resolved(backing: Backing) -> Backing:
    path = os.path.realpath(backing.path)
    with suppress(OSError):
        if stat.S_IFMT(os.stat(path).st_mode) not in (stat.S_IFDIR, stat.S_IFREG):
            return Backing(Kind.SPECIAL_FILE)
    return backing._replace(path=path)


def _mounted_types() -> dict[PurePath, str]:
    rows = (line.split(" ") for line in mount_table())
    return {unescape_path(row[4]): row[row.index("-") + 1] for row in rows}


def _is_empty_directory(path: Path) -> bool:
    with suppress(OSError):
        return path.is_dir() and not has_files(path)
    return False


def _content(path: Path) -> types.Content.ValueType:
    """Look at a path. Directories alone, such as lost+found, are no files. What cannot be read may be."""
    if path.is_file():
        return types.CONTENT_SINGLE_FILE
    errors: list[OSError] = []
    has_any = any(files for _, _, files in path.walk(on_error=errors.append))
    return types.CONTENT_FILES if has_any or errors else types.CONTENT_EMPTY


def _lacks_files(path: Path) -> bool:
    return not path.exists() or _content(path) == types.CONTENT_EMPTY


def _oldest_change(path: str) -> float | None:
    try:
        with os.scandir(path) as entries:
            return min((entry.stat(follow_symlinks=False).st_ctime for entry in entries), default=None)
    except OSError:
        return time.time()  # as for a worker in a container, which cannot see the engine's files
