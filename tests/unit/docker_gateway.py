"""An in-process Engine API server backed by a real manager API, and an HTTP client for it."""

from collections.abc import AsyncGenerator, AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import dataclass
from typing import Any, cast

from aiohttp import ClientResponse
from aiohttp.test_utils import TestClient, TestServer
from tests.unit.control_api import HERE, NO_CONTEXT, FakeManagers, WatchContext, make_api

from swarmnet.cli.docker_api.clients import Clients
from swarmnet.cli.docker_api.engine import Engine
from swarmnet.cli.docker_api.gateway import Gateway
from swarmnet.cli.docker_api.server import application
from swarmnet.client.client import Client
from swarmnet.client.control import A, Control, Q, Rpc, Stream
from swarmnet.manager.store import Store


class DirectClient(Control):
    """A client that calls a manager's API methods directly, and records the requests in `asked`."""

    def __init__(self, api: Any) -> None:
        self._api = api
        self.asked: list[tuple[str, Any]] = []

    async def invoke(self, rpc: Rpc[Q, A], request: Q, timeout_s: float | None = None) -> A:
        self.asked.append((rpc.name, request))
        answer = rpc.answer()
        answer.CopyFrom(await getattr(self._api, rpc.name)(request, NO_CONTEXT))
        return answer

    async def stream(self, rpc: Stream[Q, A], request: Q) -> AsyncGenerator[A]:
        self.asked.append((rpc.name, request))
        async for answer in getattr(self._api, rpc.name)(request, WatchContext()):
            yield answer


@dataclass
class Answer:
    status: int
    body: Any
    """The decoded JSON, or the text if the response is not JSON."""
    headers: dict[str, str]


@dataclass
class Docker:
    """An Engine API client, with access to the swarm behind it."""

    http: TestClient[Any, Any]
    swarm: DirectClient
    store: Store

    async def get(self, path: str, **query: str) -> Answer:
        return await _answer(await self.http.get(path, params=query))

    async def post(self, path: str, body: object = None, **query: str) -> Answer:
        return await _answer(await self.http.post(path, json=body, params=query))

    async def delete(self, path: str, **query: str) -> Answer:
        return await _answer(await self.http.delete(path, params=query))


async def _answer(found: ClientResponse) -> Answer:
    is_json = found.headers.get("Content-Type") == "application/json"
    body = await (found.json() if is_json else found.text())
    return Answer(found.status, body, dict(found.headers))


@asynccontextmanager
async def serving(
    store: Store, engine: str = "", *, read_only: bool = False, run_dir: str = ""
) -> AsyncIterator[Docker]:
    swarm = DirectClient(make_api(store, FakeManagers({HERE: True, "node-m2": False})))
    gateway = Gateway(cast("Client", swarm), Engine(engine), run_dir, read_only=read_only)
    async with TestClient(TestServer(application(gateway, Clients(gateway.swarm)))) as http:
        yield Docker(http, swarm, store)
