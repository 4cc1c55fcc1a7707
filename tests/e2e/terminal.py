"""The command line on a terminal, with somebody who types and reads."""

from __future__ import annotations

import fcntl
import os
import pty
import select
import struct
import subprocess
import termios
import time
from contextlib import suppress
from types import TracebackType
from typing import Self

from tests.e2e.labs import SWARMNET
from tests.timeouts import TIMEOUT_S


class Terminal:
    """`swarmnet` with the arguments, for a host's daemons."""

    def __init__(self, run_dir: str, *arguments: str, rows: int, columns: int) -> None:
        self._end, theirs = pty.openpty()
        self.resize(rows, columns)
        self._seen = b""
        environment = {**os.environ, "SWARMNET_RUN_DIR": run_dir, "SWARMNET_CONTEXT": "default"}
        with_terminal = ("setsid", "--ctty", SWARMNET, *arguments)
        self._process = subprocess.Popen(
            with_terminal, stdin=theirs, stdout=theirs, stderr=theirs, env=environment
        )
        os.close(theirs)

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        os.close(self._end)
        self._process.kill()
        self._process.wait()

    def resize(self, rows: int, columns: int) -> None:
        fcntl.ioctl(self._end, termios.TIOCSWINSZ, struct.pack("HHHH", rows, columns, 0, 0))

    def type(self, text: str) -> None:
        os.write(self._end, text.encode())

    def expect(self, text: str) -> None:
        """Read until it says that; what comes before is passed over."""
        deadline = time.monotonic() + TIMEOUT_S
        while text.encode() not in self._seen:
            ready, _, _ = select.select([self._end], [], [], max(deadline - time.monotonic(), 0))
            more = b""
            with suppress(OSError):  # nobody writes any more
                more = os.read(self._end, 4096) if ready else b""
            assert more, f"{text!r} is not in {self._seen!r}"
            self._seen += more
        self._seen = self._seen.partition(text.encode())[2]

    def status(self) -> int:
        """Once it has ended."""
        return self._process.wait(TIMEOUT_S)
