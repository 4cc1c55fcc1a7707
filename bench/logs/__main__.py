"""Benchmark of what `service logs` costs a worker when a container has written 10 GB.

    python -m bench.logs [--answers N]

A fake engine in another process streams the log for as long as it is read. The figures are the growth of the
worker's peak memory and its longest event loop callback. The callback is measured in thread CPU time, which
other load on the machine does not affect.
"""

import argparse
import asyncio
import os
import resource
import subprocess
import sys
import time
from asyncio import events
from collections.abc import Callable
from itertools import count
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any, Final

import structlog
from bench.report import Report, Target, new_parser, parse, reporting
from tests.unit.fake_engine import FakeEngine, frame

from swarmnet.api.v1 import dispatcher_pb2 as dispatcher
from swarmnet.worker.orchestrator.docker.client import Engine
from swarmnet.worker.orchestrator.docker.containers import TASK_LABEL, EngineContainers
from swarmnet.worker.orchestrator.docker.files import SecretFiles

_LOG_BYTES: Final = 10 << 30
_LINES: Final = {"long lines": 16_000, "short lines": 20}
"""The line length in bytes, by case."""
_MAX_MEMORY_MIB: Final = 32
_MAX_CALLBACK_S: Final = 0.1


async def _serve(socket: Path, size: int) -> None:
    """Run a fake engine with a log of lines of `size` bytes, until the process is killed."""
    engine = FakeEngine(socket)
    engine.containers = [{"Id": "c", "Names": ["/c"], "Labels": {TASK_LABEL: "t"}, "State": "running"}]
    lines = frame(10**18, b"x" * size + b"\n") * max((64 << 10) // size, 1)
    engine.endless = ((10**18, lines) for _ in range(_LOG_BYTES // len(lines)))
    async with engine.serving():
        print("ready", flush=True)
        await asyncio.Event().wait()


class CallbackTimer:
    """A monitor of the longest CPU time that one event loop callback took."""

    def __init__(self) -> None:
        self.longest_s = 0.0

    def watch(self) -> None:
        run: Callable[[Any], None] = events.Handle._run  # noqa: SLF001 - asyncio has no public hook

        def timed(handle: Any) -> None:
            began = time.thread_time()
            run(handle)
            self.longest_s = max(self.longest_s, time.thread_time() - began)

        setattr(events.Handle, "_run", timed)  # noqa: B010 - as above


async def _read(socket: Path, answers: int, timer: CallbackTimer) -> tuple[float, float, int]:
    """Read the log. Return the memory growth in MiB, the longest callback in seconds, and the bytes read."""
    client = EngineContainers(
        Engine(f"unix://{socket}"),
        socket.parent,
        SecretFiles(socket.parent / "f"),
        lambda: None,
        socket.parent,
    )
    await client.adopt(lambda *_: None)
    before, read_bytes = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss, 0
    timer.longest_s = 0.0
    position = dispatcher.LogPosition(task_id="t", tail=-1)
    for number in count():
        answer = dispatcher.Answer(
            id=number, logs=await client.read_logs(dispatcher.LogQuestion(tasks=[position]))
        )
        read_bytes += len(answer.SerializeToString())  # as the worker's session does
        (position,) = answer.logs.next
        if number == answers or not answer.logs.more:
            break
    memory = (resource.getrusage(resource.RUSAGE_SELF).ru_maxrss - before) / 1024
    longest_s = timer.longest_s
    await client.close()
    return memory, longest_s, read_bytes


def measure(report: Report, answers: int) -> None:
    timer = CallbackTimer()
    timer.watch()
    for case, size in _LINES.items():
        with TemporaryDirectory() as folder:
            socket = Path(folder) / "docker.sock"
            command = [sys.executable, "-m", "bench.logs", "--serve", str(socket), str(size)]
            with subprocess.Popen(command, stdout=subprocess.PIPE, env=os.environ) as engine:
                try:
                    assert engine.stdout is not None
                    assert engine.stdout.readline() == b"ready\n"
                    memory, longest_s, read_bytes = asyncio.run(_read(socket, answers, timer))
                finally:
                    engine.kill()
        report.figure(f"{case}: read", "MiB", [read_bytes / (1 << 20)])
        report.figure(f"{case}: memory", "MiB", [memory], Target(_MAX_MEMORY_MIB, of="max"))
        report.figure(f"{case}: event loop in one piece", "s", [longest_s], Target(_MAX_CALLBACK_S, of="max"))


def main() -> None:
    parser = new_parser(__doc__)
    parser.add_argument("--answers", type=int, default=100, help="responses to read, about 512 KiB each")
    parser.add_argument("--serve", nargs=2, help=argparse.SUPPRESS)
    arguments = parse(parser, answers=1)
    if arguments.serve:
        asyncio.run(_serve(Path(arguments.serve[0]), int(arguments.serve[1])))
        return
    structlog.configure(logger_factory=structlog.PrintLoggerFactory(sys.stderr))  # stdout is for figures
    with reporting("logs", smoke=arguments.smoke) as report:
        measure(report, arguments.answers)


if __name__ == "__main__":
    main()
