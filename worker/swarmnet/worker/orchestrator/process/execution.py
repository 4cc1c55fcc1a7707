"""Non-interactive commands in process tasks, with limits on their run time and output."""

from __future__ import annotations

import asyncio
import os
import signal
from collections.abc import Sequence
from contextlib import suppress
from typing import Final

from swarmnet.api.v1 import dispatcher_pb2 as dispatcher
from swarmnet.core.errors import DeadlineExceeded, FailedPrecondition
from swarmnet.core.limits import EXECUTION_BYTES, EXECUTION_TIMEOUT_S
from swarmnet.worker.orchestrator.process.programs import program
from swarmnet.worker.orchestrator.process.taskdir import TaskDirectory

_CHUNK: Final = 64 * 1024


async def run_in_process(task: TaskDirectory, command: Sequence[str]) -> dispatcher.Execution:
    """Run a command in a task to completion, and return its exit status and output.

    Raise FailedPrecondition if the task is not running. Kill the command and raise DeadlineExceeded if it
    runs too long.
    """
    process = await asyncio.create_subprocess_exec(
        *(
            *program("swarmnet.worker.orchestrator.shim.exec_in_task"),
            str(task.path),
            str(first_process(task)),
            *command,
        ),
        stdin=asyncio.subprocess.DEVNULL,
        stdout=asyncio.subprocess.PIPE,
        stderr=asyncio.subprocess.PIPE,
        start_new_session=True,
    )
    assert process.stdout is not None
    assert process.stderr is not None
    execution = dispatcher.Execution()
    try:
        async with asyncio.timeout(EXECUTION_TIMEOUT_S):
            written = await asyncio.gather(_read(process.stdout), _read(process.stderr))
            execution.exit_code = await process.wait()
    except TimeoutError:
        raise too_long() from None
    finally:
        with suppress(ProcessLookupError):
            os.killpg(process.pid, signal.SIGKILL)  # also kills its background processes
    (execution.out, truncated), (execution.err, err_truncated) = written
    execution.truncated = truncated or err_truncated
    return execution


def first_process(task: TaskDirectory) -> int:
    """Return the host pid of the task's init. Raise FailedPrecondition if the task is not running."""
    status = task.status()
    if status.state != "running" or not status.init or not task.is_alive():
        raise FailedPrecondition(
            "the task is not running", hint="Run `swarmnet service ps` to list running tasks."
        )
    return status.init


def too_long() -> DeadlineExceeded:
    return DeadlineExceeded(
        f"the command did not end within {EXECUTION_TIMEOUT_S:g} s",
        hint="Run it in the background with its output redirected to a file, then read the file.",
    )


async def _read(stream: asyncio.StreamReader) -> tuple[bytes, bool]:
    """Read to EOF. Return the first EXECUTION_BYTES, and whether the output was truncated."""
    output, truncated = bytearray(), False
    while data := await stream.read(_CHUNK):
        truncated |= len(output) + len(data) > EXECUTION_BYTES
        output += data[: EXECUTION_BYTES - len(output)]
    return bytes(output), truncated
