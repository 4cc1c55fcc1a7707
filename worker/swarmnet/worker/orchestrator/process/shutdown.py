"""Orderly stop of all process tasks when the host shuts down: `swarmnet-worker --stop-tasks`.

swarmnet-shutdown.service runs this before the worker, the network and the file systems are stopped. The shims
are signalled directly, so no worker needs to run. A worker that does run keeps serving DNS and keys, but
starts no task and reports only the ends that the managers asked for: they might schedule replacements on
this host again. Before all this, that worker moves clients and tasks away (worker/swarm_mode/departure.py).
"""

import asyncio
import os
import signal
from contextlib import suppress
from pathlib import Path
from typing import Final

import structlog

from swarmnet.worker.orchestrator.process import shims, taskdir
from swarmnet.worker.orchestrator.process.taskdir import Status, TaskDirectory

log = structlog.get_logger()

_MARKER: Final = "shutting-down"
_POLL_S: Final = 0.01


def in_progress(state_dir: Path) -> bool:
    """Report whether the host is shutting down: `stop_tasks` has run since the worker started."""
    return (state_dir / _MARKER).exists()


def began_at(state_dir: Path) -> float | None:
    """Return the Unix time at which `stop_tasks` ran, or None if it has not since the last `clear`."""
    with suppress(OSError):
        return (state_dir / _MARKER).stat().st_mtime
    return None


def clear(state_dir: Path) -> None:
    """Remove the marker of a host shutdown, so that the worker starts tasks again."""
    with suppress(OSError):  # on a read-only disk, no task could start anyway
        if in_progress(state_dir):  # unlinking even a missing file waits for a stalled disk
            (state_dir / _MARKER).unlink()


async def stop_tasks(state_dir: Path) -> None:
    """Stop all tasks concurrently, each with its stop signal and grace period, and wait for them to end."""
    with suppress(OSError):  # a full or missing state directory must not keep tasks from stopping
        (state_dir / _MARKER).touch()
    seen: set[str] = set()
    # Repeated, because the worker may have been in the middle of starting a task.
    while tasks := [t for t in taskdir.directories(state_dir) if t.task_id not in seen and t.is_alive()]:
        seen.update(each.task_id for each in tasks)
        log.info("stopping tasks for host shutdown", count=len(tasks))
        await asyncio.gather(*map(_stop, tasks))


async def _stop(task: TaskDirectory) -> None:
    with suppress(OSError):
        task.mark_interrupted()
    try:
        async with asyncio.timeout(task.saved_spec().grace_s + shims.KILL_TIMEOUT_S):
            await _terminate(task)
    except TimeoutError:
        log.warning("task did not stop within its grace period; killing it", task=task.task_id)
        task.kill()


async def _terminate(task: TaskDirectory) -> None:
    while task.poll() == (True, Status()):  # noqa: ASYNC110 - a new shim has not written its pid yet
        await asyncio.sleep(_POLL_S)
    if (pidfd := shims.open_pidfd(task)) >= 0:
        try:
            shims.send_signal(pidfd, signal.SIGTERM)
            await shims.readable(pidfd)
        finally:
            os.close(pidfd)
