"""Commands that operators run inside of tasks, and what they wrote: for a short time, and not without end."""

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
    """FailedPrecondition if the task does not run; DeadlineExceeded for a command that was killed."""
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
            os.killpg(process.pid, signal.SIGKILL)  # it may have left something behind
    (execution.out, more), (execution.err, yet_more) = written
    execution.truncated = more or yet_more
    return execution


def first_process(task: TaskDirectory) -> int:
    """The pid of the task's first process. FailedPrecondition if the task does not run."""
    status = task.status()
    if status.state != "running" or not status.init or not task.is_alive():
        raise FailedPrecondition("the task does not run", hint="`swarmnet service ps` says which do.")
    return status.init


def too_long() -> DeadlineExceeded:
    return DeadlineExceeded(
        f"the command did not end within {EXECUTION_TIMEOUT_S:g} s",
        hint="Have it write to a file, in the background, and look at that.",
    )


async def _read(stream: asyncio.StreamReader) -> tuple[bytes, bool]:
    """All that is kept, and whether there was more."""
    kept, more = bytearray(), False
    while data := await stream.read(_CHUNK):
        more |= len(kept) + len(data) > EXECUTION_BYTES
        kept += data[: EXECUTION_BYTES - len(kept)]
    return bytes(kept), more
