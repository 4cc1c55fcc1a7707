"""Run the CLI on a pseudo-terminal, to test interactive commands."""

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
from tests.support.timeouts import TIMEOUT_S


class Terminal:
    """A `swarmnet` process on a pseudo-terminal, connected to the daemons in `run_dir`."""

    def __init__(self, run_dir: str, *arguments: str, rows: int, columns: int) -> None:
        self._master, child_end = pty.openpty()
        self.resize(rows, columns)
        self._seen = b""
        environment = {**os.environ, "SWARMNET_RUN_DIR": run_dir, "SWARMNET_CONTEXT": "default"}
        with_terminal = ("setsid", "--ctty", SWARMNET, *arguments)
        self._process = subprocess.Popen(
            with_terminal, stdin=child_end, stdout=child_end, stderr=child_end, env=environment
        )
        os.close(child_end)

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        os.close(self._master)
        self._process.kill()
        self._process.wait()

    def resize(self, rows: int, columns: int) -> None:
        fcntl.ioctl(self._master, termios.TIOCSWINSZ, struct.pack("HHHH", rows, columns, 0, 0))

    def type(self, text: str) -> None:
        os.write(self._master, text.encode())

    def expect(self, text: str) -> None:
        """Read until `text` appears, and discard the output up to its end."""
        deadline = time.monotonic() + TIMEOUT_S
        while text.encode() not in self._seen:
            ready, _, _ = select.select([self._master], [], [], max(deadline - time.monotonic(), 0))
            more = b""
            with suppress(OSError):  # the other end of the terminal is closed
                more = os.read(self._master, 4096) if ready else b""
            assert more, f"{text!r} is not in {self._seen!r}"
            self._seen += more
        self._seen = self._seen.partition(text.encode())[2]

    def status(self) -> int:
        """Wait for the process to exit and return its status."""
        return self._process.wait(TIMEOUT_S)
