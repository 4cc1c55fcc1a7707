"""The dashboard's HTTP server, on the loopback interface.

    GET /               the static page, which contains no data about the swarm
    GET /stream         text/event-stream: an event for each part of the view that changed (needs the token)
    GET /log?task=ID    JSON: a task's last log lines (needs the token)

Other local users can connect, and so can other web sites through the browser. The token is therefore in the
URL fragment, which browsers never send, and the page passes it in a header, which other origins cannot set.
Checking `Host` defeats DNS rebinding.
"""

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
LIBRARIES: Final = files("swarmnet.cli.dashboard") / "libraries"
_TYPES: Final = {
    "html": "text/html; charset=utf-8",
    "js": "text/javascript; charset=utf-8",
    "css": "text/css; charset=utf-8",
    "svg": "image/svg+xml",
    "json": "application/json",
    "txt": "text/plain; charset=utf-8",
}
_ALLOWED_HOSTS: Final = ("127.0.0.1", "localhost")
_HEADERS: Final = {
    "Content-Security-Policy": "default-src 'none'; script-src 'self' "
    "'sha256-+T3vPiUI7IL3pa3NmJh72begdt6fUmAjPRCZZW8eHEM='; style-src 'self'; "  # the hash of the import map
    "img-src 'self'; connect-src 'self'; base-uri 'none'; form-action 'none'; frame-ancestors 'none'",
    "Cache-Control": "no-store",
    "Cross-Origin-Opener-Policy": "same-origin",
    "Cross-Origin-Resource-Policy": "same-origin",
    "Referrer-Policy": "no-referrer",
    "X-Content-Type-Options": "nosniff",
}
_HEARTBEAT_S: Final = 10.0
"""Maximum interval between messages on the stream, so that either side notices a dead connection."""
_TIMEOUT_S: Final = 20.0


class Server(ThreadingHTTPServer):
    """A threaded HTTP server that listens once created. Raises FailedPrecondition if the port is in use."""

    daemon_threads = True

    def __init__(
        self, port: int, token: SecretBytes, stream: Stream, tail: Callable[[str], Tail | None]
    ) -> None:
        """Listen on `port`, or on a free port if it is 0. `tail` must be thread-safe."""
        self.token = token
        self.stream = stream
        self.tail = tail
        if not LIBRARIES.is_dir():
            raise FailedPrecondition(
                "the dashboard's libraries are missing, because swarmnet's build could not download them",
                hint="Run `make product` in swarmnet's sources, or build and install the wheel again. "
                "To use an npm mirror, set NPM_CONFIG_REGISTRY to its URL.",
            )
        self.page = {f"/{each.name}": each.read_bytes() for each in (*PAGE.iterdir(), *LIBRARIES.iterdir())}
        try:
            super().__init__((ADDRESS, port), _Handler)
        except OSError as error:
            raise FailedPrecondition(
                f"cannot listen on {ADDRESS}:{port}: {error.strerror}",
                hint="Choose another port, or use --port 0 to pick a free one.",
            ) from None

    def handle_error(self, request: object, client_address: object) -> None:
        """Ignore errors, which come from browsers that disconnect during a response."""


class _Handler(BaseHTTPRequestHandler):
    server: Server
    timeout = _TIMEOUT_S
    server_version = "swarmnet"
    sys_version = ""

    def do_GET(self) -> None:
        path, _, query = self.path.partition("?")
        name = "/index.html" if path == "/" else path
        if self.headers.get("Host", "").rpartition(":")[0] not in _ALLOWED_HOSTS:
            self._respond(421, _TYPES["html"], b"Invalid Host header.")
        elif path in ("/stream", "/log") and not self._is_authorized():
            self._respond(
                403, _TYPES["html"], b"Invalid token. Open the URL that `swarmnet dashboard` printed."
            )
        elif path == "/stream":
            self._stream()
        elif path == "/log":
            self._log(query)
        elif name in self.server.page:
            self._respond(200, _TYPES[name.rpartition(".")[2]], self.server.page[name])
        else:
            self._respond(404, _TYPES["html"], b"Page not found.")

    def _respond(self, status: int, type_: str, body: bytes) -> None:
        self._begin(status, {"Content-Type": type_, "Content-Length": str(len(body))})
        self.wfile.write(body)

    def _begin(self, status: int, headers: Mapping[str, str]) -> None:
        self.send_response(status)
        for name, value in {**headers, **_HEADERS}.items():
            self.send_header(name, value)
        self.end_headers()

    def _is_authorized(self) -> bool:
        token_given = self.headers.get("Authorization", "").removeprefix("Bearer ").encode()
        return hmac.compare_digest(token_given, self.server.token.reveal())

    def _log(self, query: str) -> None:
        tail = self.server.tail(parse_qs(query).get("task", [""])[0])
        if tail is None:
            self._respond(404, _TYPES["html"], b"This task no longer exists.")
        else:
            self._respond(200, _TYPES["json"], json.dumps(tail).encode())

    def _stream(self) -> None:
        self._begin(200, {"Content-Type": "text/event-stream"})
        version = 0
        with self.server.stream as stream:
            while True:
                self.wfile.write(f"event: now\ndata: {now_s()}\n\n".encode())
                version, parts = stream.after(version, _HEARTBEAT_S)
                for name, raw in parts.items():
                    self.wfile.write(b"event: %b\ndata: %b\n\n" % (name.encode(), raw))

    def log_message(self, *arguments: object) -> None:
        """Log nothing, so that the URL stays visible on the terminal."""
