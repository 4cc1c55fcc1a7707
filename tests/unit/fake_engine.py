"""A fake Docker engine with logs of any size and a configurable API version.

Tests against a real engine are in tests/engine.
"""

import asyncio
import json
import struct
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager
from datetime import UTC, datetime
from itertools import islice
from pathlib import Path
from typing import Any

from aiohttp import web


def frame(at_ns: int, text: bytes, *, error: bool = False) -> bytes:
    """Encode a log line, or a partial line, as the engine's log frame."""
    seconds, fraction = divmod(at_ns, 10**9)
    time = f"{datetime.fromtimestamp(seconds, UTC):%Y-%m-%dT%H:%M:%S}.{fraction:09}Z "
    written = time.encode() + text
    return struct.pack(">BxxxL", 2 if error else 1, len(written)) + written


class FakeEngine:
    """A fake Docker engine with one container.

    `lines` is the container's log as (time, frame) pairs, and `versions` the oldest and newest supported API
    version.
    """

    def __init__(self, socket: Path) -> None:
        self.url = f"unix://{socket}"
        self._socket = socket
        self.versions = (1, 43)
        self.lines: list[tuple[int, bytes]] = []
        self.endless: Iterator[tuple[int, bytes]] | None = None
        self.written = asyncio.Event()
        self.histories = 0
        self.sent_bytes = 0
        self.waiting = 0
        self.container: dict[str, Any] = {
            "Id": "c" * 64,
            "State": {"Running": True, "Pid": 1, "ExitCode": 0},
            "Config": {},
        }
        self.open = 0
        self.containers: list[dict[str, Any]] = []
        self.images: set[str] = set()
        self.pulls: list[str] = []
        self.pull_error = ""
        self.hangs = False
        self.unreadable = False
        """If true, the engine responds but fails all container requests except deletion."""

    def write(self, at_ns: int, text: bytes, *, error: bool = False) -> None:
        self.lines.append((at_ns, frame(at_ns, text, error=error)))
        self.written.set()

    @asynccontextmanager
    async def serving(self) -> AsyncIterator[None]:
        application = web.Application()
        application.router.add_get("/version", self._version)
        application.router.add_route("*", "/{version}/{rest:.*}", self._call)
        # Without the cancellation, a handler that hangs on purpose would outlive its client and the test.
        server = web.AppRunner(application, access_log=None, shutdown_timeout=0.1, handler_cancellation=True)
        await server.setup()
        self._socket.unlink(missing_ok=True)
        await web.UnixSite(server, str(self._socket)).start()
        try:
            yield
        finally:
            for _ in range(4):  # asyncio leaks a connection that it is still accepting when the server closes
                await asyncio.sleep(0)
            await server.cleanup()

    async def _version(self, _: web.Request) -> web.Response:
        return web.json_response({"ApiVersion": f"1.{self.versions[1]}"})

    async def _call(self, request: web.Request) -> web.StreamResponse:
        version, what = int(request.match_info["version"].removeprefix("v1.")), request.match_info["rest"]
        if not self.versions[0] <= version <= self.versions[1]:
            word = "old" if version < self.versions[0] else "new"
            return web.json_response({"message": f"client version 1.{version} is too {word}"}, status=400)
        if what == "containers/create":
            return web.json_response({"Id": "c"})
        if what == "containers/json":
            return web.json_response(self.containers)
        if what.startswith("images/"):
            return await self._image(request, what)
        if what.endswith("/logs"):
            return await self._logs(request)
        if self.hangs or what.endswith("/exec"):
            await asyncio.Event().wait()
        if self.unreadable and what.startswith("containers/") and request.method != "DELETE":
            return web.json_response({"message": "config.v2.json: input/output error"}, status=500)
        if what.endswith("/wait"):
            self.waiting += 1
            while self.container["State"]["Running"]:  # noqa: ASYNC110
                await asyncio.sleep(0.01)
            return web.json_response({"StatusCode": 0})
        return web.json_response(self.container if what.endswith("/json") else {})

    async def _image(self, request: web.Request, what: str) -> web.Response:
        if what == "images/create":
            name = request.query["fromImage"]
            self.pulls.append(name)
            if self.pull_error:
                body = json.dumps({"message": self.pull_error}).encode()
                return web.Response(body=body, status=500, content_type="application/json")
            await asyncio.sleep(0.05)
            self.images.add(name)
        elif what == "images/load":
            self.pulls.append("load")
            self.images.add("swarmnet-holder:1")
        elif what.removeprefix("images/").removesuffix("/json") not in self.images:
            return web.json_response({"message": "No such image"}, status=404)
        return web.json_response({})

    async def _logs(self, request: web.Request) -> web.StreamResponse:
        follow, tail = request.query["follow"] == "1", request.query["tail"]
        seconds, _, fraction = request.query["since"].partition(".")
        since = int(seconds) * 10**9 + int(fraction)
        until = int(request.query.get("until", "").replace(".", "") or 1 << 64)
        self.histories += tail == "all"
        response = web.StreamResponse()
        await response.prepare(request)
        self.open += 1
        try:
            count = len(self.lines) if tail == "all" else min(int(tail), len(self.lines))
            at = len(self.lines) - count
            while True:
                self.written.clear()
                for when, line in islice(self.lines, at, None):
                    if since <= when <= until:
                        await self._send(response, line)
                at = len(self.lines)
                if not follow or not self.container["State"]["Running"]:
                    break
                await self.written.wait()
            for when, line in self.endless or ():
                if when >= since:
                    await self._send(response, line)
            await response.write_eof()
        finally:
            self.open -= 1
        return response

    async def _send(self, response: web.StreamResponse, data: bytes) -> None:
        await response.write(data)
        self.sent_bytes += len(data)
