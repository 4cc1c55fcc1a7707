"""The servers' own reports of their start, first health check and stop signal. See server.py."""

import socket
import threading
import time
from pathlib import Path
from typing import Final

from tests.explore.model.transitions import Times

_CHANGING_S: Final = 1.5


class Phases:
    def __init__(self, path: Path) -> None:
        self.times: dict[str, Times] = {}
        self._reported: dict[tuple[str, str], float] = {}
        self._sock = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM)
        self._sock.bind(str(path))
        path.chmod(0o666)  # the tasks are not root
        threading.Thread(target=self._serve, daemon=True).start()

    def changing(self) -> list[tuple[str, str]]:
        """Return the service and host of the tasks that are starting or stopping."""
        return [each for each, at in self._reported.copy().items() if time.monotonic() < at + _CHANGING_S]

    def _serve(self) -> None:
        while True:
            task, service, host, phase, at = self._sock.recv(999).decode().split()
            self.times[task] = self.times.get(task, Times())._replace(**{phase: float(at)})
            self._reported[service, host] = time.monotonic()
