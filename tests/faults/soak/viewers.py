"""`swarmnet docker-api` and `swarmnet dashboard` under steady use, so that their memory can be measured."""

import socket
import subprocess
import sys
import time
from contextlib import suppress
from typing import Final
from urllib.parse import urlsplit

from tests.faults.soak.load import TIMEOUT_S, Actor

from swarmnet.cli.lab.outside import outside
from swarmnet.lab import Lab

ANSWERED: Final = "requests answered by docker-api"
VIEWED: Final = "dashboard streams read"
_PATHS: Final = ("/_ping", "/services", "/tasks", "/networks", "/nodes", "/services/missing")
_VIEW_S: Final = 3.0


class Viewers(Actor):
    """Both servers, on the manager that is never killed, and their clients. They end with the lab."""

    pause_s = (0.5, 1.0)

    def __init__(self, lab: Lab, seed: int) -> None:
        super().__init__(lab, seed)
        self._socket = lab.folder / "docker.sock"
        cli = (
            sys.executable,
            "-m",
            "swarmnet.cli",
            "--host",
            f"unix://{lab.socket(lab.of_kind('manager')[-1])}",
        )
        api = subprocess.Popen([*cli, "docker-api", "--engine=", f"--listen=unix://{self._socket}"])
        dashboard = subprocess.Popen([*cli, "dashboard", "--port=0"], stdout=subprocess.PIPE, text=True)
        assert dashboard.stdout is not None
        self._url = urlsplit(dashboard.stdout.readline().strip())
        self.servers = {"docker-api": api, "dashboard": dashboard}

    def act(self) -> None:
        self._view_dashboard()
        for path in _PATHS if self._socket.exists() else ():
            with socket.socket(socket.AF_UNIX) as api, api.makefile("rb") as answer:
                api.settimeout(TIMEOUT_S)
                api.connect(str(self._socket))
                api.sendall(f"GET {path} HTTP/1.0\r\n\r\n".encode())
                with suppress(TimeoutError):  # faults may leave the swarm without a leader
                    self.counts[ANSWERED] += answer.read().startswith(b"HTTP/1.0 200")

    def _view_dashboard(self) -> None:
        with outside():
            browser = socket.create_connection((self._url.hostname, self._url.port or 0), TIMEOUT_S)
        headers = f"Host: {self._url.netloc}\r\nAuthorization: Bearer {self._url.fragment}"
        with browser, suppress(TimeoutError):
            browser.sendall(f"GET /stream HTTP/1.0\r\n{headers}\r\n\r\n".encode())
            self.counts[VIEWED] += browser.recv(1 << 16).startswith(b"HTTP/1.0 200")
            browser.settimeout(_VIEW_S)
            until = time.monotonic() + _VIEW_S
            while time.monotonic() < until and browser.recv(1 << 16):
                pass
