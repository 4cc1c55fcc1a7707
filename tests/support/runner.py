"""Runs the parts of a target side by side, with no more labs at once than the cores can serve."""

import os
import shutil
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Sequence
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import Final

import pytest
from tests.support.cpu_time import CpuTime, ProcessTable
from tests.support.parts import IDLE_NICENESS, TESTS, Part

LABS_PER_CORE: Final = 3
"""A lab mostly waits, and uses a third of a core. Too many make their daemons miss deadlines."""
_POLL_S: Final = 0.5


class _Run:
    """A part that has been started."""

    def __init__(self, part: Part, temporary: Path, out: Path, arguments: Sequence[str]) -> None:
        self.part = part
        self.status: int | None = None
        self._log, self._printed = out / f"test-{part.name}.txt", 0
        self._started, self._wall_s = time.monotonic(), 0.0
        command = [*part.command(temporary), f"--durations-file={out}/durations-{part.name}.tsv", *arguments]
        with self._log.open("w") as log:
            self._process = subprocess.Popen(
                command, stdin=subprocess.DEVNULL, stdout=log, stderr=log, start_new_session=part.is_idle
            )
        if part.is_idle:
            # With autogroups, `nice` counts only within a session, and each daemon of a lab has its own.
            with suppress(OSError):
                Path(f"/proc/{self._process.pid}/autogroup").write_text(str(IDLE_NICENESS))
        self._cpu = CpuTime(self._process.pid)

    def poll(self, table: ProcessTable) -> None:
        if self.status is None:
            self._cpu.sample(table)
            self._wall_s = time.monotonic() - self._started
            self.status = self._process.poll()

    def interrupt_if_idle(self) -> None:
        """Pass on Ctrl-C, which the terminal does not send to another session."""
        if self.part.is_idle and self._process.poll() is None:
            os.killpg(self._process.pid, signal.SIGINT)

    def print_new_output(self) -> None:
        with self._log.open("rb") as log:
            log.seek(self._printed)
            self._printed += sys.stdout.buffer.write(log.read())
        sys.stdout.buffer.flush()

    def summary(self) -> str:
        last_line = self._log.read_text(errors="replace").strip().rpartition("\n")[2].strip("= ")
        return f"{self.part.name}: {self._wall_s:.0f} s, {self._cpu.seconds():.0f} s of CPU: {last_line}"


def run(
    stages: Sequence[Sequence[Part]],
    arguments: Sequence[str],
    out: Path = TESTS.parent / "out",
    max_labs: int = LABS_PER_CORE * len(os.sched_getaffinity(0)),
) -> bool:
    """Run the stages, printing one part's output after the other. Report whether all tests passed."""
    out.mkdir(exist_ok=True)
    temporary = Path(tempfile.mkdtemp(prefix="tests-", dir="/tmp"))
    runs: list[_Run] = []
    with ExitStack() as cleanup:
        for stage in stages:
            waiting = [part for part in stage if part.collected()]  # without paths, pytest would collect all
            unprinted: list[_Run] = []
            while waiting or unprinted:
                for part in startable(waiting, [each.part for each in runs if each.status is None], max_labs):
                    waiting.remove(part)
                    runs.append(started := _Run(part, temporary, out, arguments))
                    cleanup.callback(started.interrupt_if_idle)
                    if not part.is_idle:
                        unprinted.append(started)
                _follow(runs, unprinted)
        unprinted = [each for each in runs if each.part.is_idle]
        while unprinted:
            _follow(runs, unprinted)
    print(*(each.summary() for each in runs), sep="\n")
    statuses = {each.status for each in runs}
    if arguments:  # they may select nothing in some parts
        statuses.discard(pytest.ExitCode.NO_TESTS_COLLECTED)
    if passed := statuses == {0}:
        shutil.rmtree(temporary, ignore_errors=True)
    return passed


def _follow(runs: Sequence[_Run], unprinted: list[_Run]) -> None:
    """Wait a moment, and print the output that is next in order. Drop the runs that are printed whole."""
    time.sleep(_POLL_S)
    table = ProcessTable()
    for each in runs:
        each.poll(table)
    while unprinted and unprinted[0].status is not None:
        unprinted.pop(0).print_new_output()
    if unprinted:
        unprinted[0].print_new_output()


def startable(waiting: Sequence[Part], running: Sequence[Part], max_labs: int) -> list[Part]:
    """Return the waiting parts that fit, in their order. A part that exceeds the limit runs alone."""
    labs, chosen = sum(each.labs for each in running), []
    for part in waiting:
        if part.labs == 0 or labs == 0 or labs + part.labs <= max_labs:
            labs += part.labs
            chosen.append(part)
    return chosen
