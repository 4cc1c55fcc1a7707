"""/metrics, /livez and /readyz of a daemon, on its host's loopback: for Prometheus and whoever watches it.

Threads of their own answer; each asks the event loop for one reading, so a loop that hangs shows as a daemon
that is not live. Nothing in a reading is secret.
"""

from __future__ import annotations

import asyncio
import socket
import threading
from collections.abc import Awaitable, Callable, Iterable, Mapping
from concurrent import futures
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from ipaddress import ip_address
from pathlib import Path
from socketserver import TCPServer
from typing import Final, Protocol, TypeVar
from urllib.parse import urlsplit

import structlog
from prometheus_client import CollectorRegistry, ProcessCollector, generate_latest
from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily, Metric
from prometheus_client.exposition import CONTENT_TYPE_PLAIN_0_0_4
from prometheus_client.registry import Collector

from swarmnet.core.errors import FailedPrecondition, InvalidArgument, SwarmnetError
from swarmnet.core.text import hostport
from swarmnet.host import disk

log = structlog.get_logger()

K = TypeVar("K", bound=tuple[str, ...])
_ANSWER_S: Final = 4.0
_REQUEST_S: Final = 5.0
_TEXT: Final = "text/plain; charset=utf-8"


class Reading(Protocol):
    """A daemon as it is at one moment."""

    def obstacle(self) -> str:
        """Why it is not ready; empty when it is."""

    def families(self) -> Iterable[Metric]: ...


class MetricsServer:
    """Made on the event loop that `read` belongs to."""

    def __init__(self, read: Callable[[], Awaitable[Reading]], state_dir: Path) -> None:
        self._read = read
        self._state_dir = state_dir
        self._loop = asyncio.get_running_loop()
        self._server: ThreadingHTTPServer | None = None

    def start(self, address: str) -> None:
        """Answer at host:port. FailedPrecondition when it cannot be listened at."""
        try:
            self._server = _Server(hostport.split(address, 0), _handler(self._reading, self._state_dir))
        except OSError as error:
            raise FailedPrecondition(
                f"cannot listen at {address} for metrics: {error.strerror}",
                hint="Give another one on the loopback: --metrics-addr 127.0.0.1:PORT, or '' for none.",
            ) from error
        threading.Thread(target=self._server.serve_forever, name="metrics", daemon=True).start()

    async def stop(self) -> None:
        if self._server is not None:
            await asyncio.to_thread(self._server.shutdown)
            self._server.server_close()

    def _reading(self) -> Reading:
        """On a thread of the server. TimeoutError when the loop does not answer, another OSError when the
        kernel does not; SwarmnetError."""

        async def read() -> Reading:
            return await self._read()

        pending = asyncio.run_coroutine_threadsafe(read(), self._loop)
        try:
            return pending.result(_ANSWER_S)
        except futures.CancelledError:
            raise TimeoutError from None
        finally:
            pending.cancel()


class _Server(ThreadingHTTPServer):
    daemon_threads = True
    block_on_close = False

    def __init__(self, address: tuple[str, int], handler: type[BaseHTTPRequestHandler]) -> None:
        self.address_family = socket.AF_INET6 if ":" in address[0] else socket.AF_INET
        super().__init__(address, handler)

    def server_bind(self) -> None:
        """Without looking up the host's name, which can take long."""
        TCPServer.server_bind(self)


def _handler(read: Callable[[], Reading], state_dir: Path) -> type[BaseHTTPRequestHandler]:
    class Handler(BaseHTTPRequestHandler):
        timeout = _REQUEST_S

        def do_GET(self) -> None:
            status, kind, body = _answer(self.path, read, state_dir)
            self.send_response(status)
            self.send_header("Content-Type", kind)
            self.send_header("Content-Length", str(len(body)))
            self.end_headers()
            self.wfile.write(body)

        def log_message(self, format: str, *args: object) -> None:  # noqa: A002  its name there
            log.debug("metrics asked for", request=format % args)

    return Handler


def _answer(path: str, read: Callable[[], Reading], state_dir: Path) -> tuple[int, str, bytes]:
    """Status, content type and body."""
    if path not in {"/metrics", "/livez", "/readyz"}:
        return 404, _TEXT, b"/metrics, /livez and /readyz are here\n"
    try:
        reading = read()
    except TimeoutError:
        return 503, _TEXT, b"the event loop does not answer\n"
    except (OSError, SwarmnetError) as error:
        return 503, _TEXT, f"{error}\n".encode()
    if path == "/metrics":
        return 200, CONTENT_TYPE_PLAIN_0_0_4, expose(reading, state_dir)
    if path == "/readyz" and (obstacle := reading.obstacle()):
        return 503, _TEXT, f"{obstacle}\n".encode()
    return 200, _TEXT, b"ok\n"


def expose(reading: Reading, state_dir: Path) -> bytes:
    """Prometheus' text format."""
    registry = CollectorRegistry()
    ProcessCollector(registry=registry)
    registry.register(_Families(reading, state_dir))
    return generate_latest(registry)


class _Families(Collector):
    def __init__(self, reading: Reading, state_dir: Path) -> None:
        self._reading = reading
        self._state_dir = state_dir

    def collect(self) -> Iterable[Metric]:
        yield from self._reading.families()
        room = disk.room(self._state_dir)
        free = "What is free on the disk of the state directory."
        yield GaugeMetricFamily("swarmnet_disk_free_bytes", free, value=room.free_bytes)
        low = "With less than that free, the disk is nearly full."
        yield GaugeMetricFamily("swarmnet_disk_low_bytes", low, value=room.low_bytes)


def labelled(
    kind: type[GaugeMetricFamily | CounterMetricFamily],
    name: str,
    help_: str,
    labels: tuple[str, ...],
    values: Mapping[K, float],
) -> Metric:
    """A gauge or counter for each combination of labels."""
    family = kind(name, help_, labels=labels)
    for each, value in sorted(values.items()):
        family.add_metric(each, value)
    return family


def checked_loopback(text: str, default_port: int) -> str:
    """host:port on the loopback, or empty. InvalidArgument for anything else: whoever reaches it may read."""
    if not text:
        return ""
    try:
        parts = urlsplit(f"//{text}")
        port = parts.port or default_port
        if ip_address(parts.hostname or "").is_loopback:
            return f"[{parts.hostname}]:{port}" if ":" in str(parts.hostname) else f"{parts.hostname}:{port}"
    except ValueError:
        pass
    raise InvalidArgument(
        f"metrics are served on the loopback only, and {text!r} is not there",
        hint=f"Give an address such as 127.0.0.1:{default_port}, or '' for no metrics.",
    )
