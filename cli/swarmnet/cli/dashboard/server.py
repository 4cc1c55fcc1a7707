"""The page and its stream, on this machine's loopback.

    GET /               the page: the same for everybody, nothing of the swarm in it

and for who shows the token:

    GET /stream         text/event-stream: an event for each part of the view that changed
    GET /log?task=ID    JSON: what a task wrote last

Other users of this machine can connect as well, and so can other web sites, by way of the browser. The token
is in the part of the address that browsers send to nobody; the page shows it in a header, as no page of
another site can. A site whose name was pointed here later is known by that name, in `Host`.
"""

from __future__ import annotations

import hmac
import json
from collections.abc import Callable, Mapping
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from importlib.resources import files
from typing import Final
from urllib.parse import parse_qs

from swarmnet.cli.dashboard.stream import Stream
from swarmnet.cli.dashboard.tail import Tail
from swarmnet.cli.output.durations import now_s
from swarmnet.core.errors import FailedPrecondition
from swarmnet.core.secret import SecretBytes

ADDRESS: Final = "127.0.0.1"
PAGE: Final = files("swarmnet.cli.dashboard") / "page"
_TYPES: Final = {
    "html": "text/html; charset=utf-8",
    "js": "text/javascript; charset=utf-8",
    "css": "text/css; charset=utf-8",
    "woff2": "font/woff2",
    "svg": "image/svg+xml",
    "json": "application/json",
}
_NAMES: Final = ("127.0.0.1", "localhost")
_HEADERS: Final = {
    "Content-Security-Policy": "default-src 'none'; script-src 'self'; style-src 'self'; font-src 'self'; "
    "img-src 'self'; connect-src 'self'; base-uri 'none'; form-action 'none'; frame-ancestors 'none'",
    "Cache-Control": "no-store",
    "Cross-Origin-Opener-Policy": "same-origin",
    "Cross-Origin-Resource-Policy": "same-origin",
    "Referrer-Policy": "no-referrer",
    "X-Content-Type-Options": "nosniff",
}
_SIGN_OF_LIFE_S: Final = 10.0
"""A line is sent at least so often, by which either side notices that the other one has gone."""
_TIMEOUT_S: Final = 20.0


class Server(ThreadingHTTPServer):
    """Listens from its creation on, with a thread for each connection. FailedPrecondition for a port in
    use."""

    daemon_threads = True

    def __init__(
        self, port: int, token: SecretBytes, stream: Stream, tail: Callable[[str], Tail | None]
    ) -> None:
        """`port` 0 takes any free port. `tail` is called by several threads."""
        self.token = token
        self.stream = stream
        self.tail = tail
        self.page = {f"/{each.name}": each.read_bytes() for each in PAGE.iterdir()}
        try:
            super().__init__((ADDRESS, port), _Handler)
        except OSError as error:
            raise FailedPrecondition(
                f"cannot listen at {ADDRESS}:{port}: {error.strerror}",
                hint="Give another port, or any that is free: --port 0.",
            ) from None

    def handle_error(self, request: object, client_address: object) -> None:
        """A browser that left in the middle of an answer is no news."""


class _Handler(BaseHTTPRequestHandler):
    server: Server
    timeout = _TIMEOUT_S
    server_version = "swarmnet"
    sys_version = ""

    def do_GET(self) -> None:
        path, _, query = self.path.partition("?")
        name = "/index.html" if path == "/" else path
        if self.headers.get("Host", "").rpartition(":")[0] not in _NAMES:
            self._answer(421, _TYPES["html"], b"This is not the host that you asked for.")
        elif path in ("/stream", "/log") and not self._may_look():
            self._answer(403, _TYPES["html"], b"`swarmnet dashboard` prints another address.")
        elif path == "/stream":
            self._stream()
        elif path == "/log":
            self._log(query)
        elif name in self.server.page:
            self._answer(200, _TYPES[name.rpartition(".")[2]], self.server.page[name])
        else:
            self._answer(404, _TYPES["html"], b"There is no such page.")

    def _answer(self, status: int, type_: str, body: bytes) -> None:
        self._begin(status, {"Content-Type": type_, "Content-Length": str(len(body))})
        self.wfile.write(body)

    def _begin(self, status: int, headers: Mapping[str, str]) -> None:
        self.send_response(status)
        for name, value in {**headers, **_HEADERS}.items():
            self.send_header(name, value)
        self.end_headers()

    def _may_look(self) -> bool:
        shown = self.headers.get("Authorization", "").removeprefix("Bearer ").encode()
        return hmac.compare_digest(shown, self.server.token.reveal())

    def _log(self, query: str) -> None:
        tail = self.server.tail(parse_qs(query).get("task", [""])[0])
        if tail is None:
            self._answer(404, _TYPES["html"], b"The managers have forgotten this task.")
        else:
            self._answer(200, _TYPES["json"], json.dumps(tail).encode())

    def _stream(self) -> None:
        self._begin(200, {"Content-Type": "text/event-stream"})
        version = 0
        with self.server.stream as stream:
            while True:
                self.wfile.write(f"event: now\ndata: {now_s()}\n\n".encode())
                version, parts = stream.after(version, _SIGN_OF_LIFE_S)
                for name, raw in parts.items():
                    self.wfile.write(b"event: %b\ndata: %b\n\n" % (name.encode(), raw))

    def log_message(self, *arguments: object) -> None:
        """Logs nothing: the terminal is for the address."""
