"""An in-process swarm for docker's tools, with the full manager API but nothing that starts tasks."""

import os
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Final, cast

from tests.tools.client import Docker
from tests.unit.control_api import HERE, FakeManagers, make_api
from tests.unit.docker_gateway import DirectClient
from tests.unit.local_raft import service

from swarmnet.api.v1 import types_pb2 as types
from swarmnet.cli.docker_api.engine import Engine
from swarmnet.cli.docker_api.gateway import Gateway
from swarmnet.cli.docker_api.listeners import unix_socket
from swarmnet.cli.docker_api.server import serving
from swarmnet.client.client import Client
from swarmnet.manager.store import Store

CLIENTS: Final = os.environ.get("DOCKER_CLIENTS", "/usr/bin/docker").split(":")
"""The docker CLI executables to test. `make test-docker-tools` provides several releases."""

RULE: Final = {
    "traefik.enable": "true",
    "traefik.http.routers.shop.rule": "Host(`shop.example`)",
    "traefik.http.services.shop.loadbalancer.server.port": "80",
    "traefik.docker.network": "front",
}


def published() -> Iterator[types.Service | types.Task]:
    """Yield a service with Traefik labels, and its two running tasks."""
    yield service("shop", 2, ["net-front"], labels=RULE)
    for slot in (5, 6):
        yield types.Task(
            meta=types.Meta(id=f"task{slot}"),
            service_id="svc-shop",
            slot=slot,
            node_id="node-w1",
            spec=types.ServiceSpec(name="shop", image="host"),
            state=types.TASK_STATE_RUNNING,
            desired_state=types.TASK_STATE_RUNNING,
            attachments=[types.Attachment(network_id="net-front", address=f"10.0.1.{slot}/24")],
        )


@asynccontextmanager
async def serve(
    store: Store, folder: Path, program: str = CLIENTS[0], engine: str = ""
) -> AsyncIterator[Docker]:
    """Serve the Docker API of a swarm, and yield a client. `engine` is an optional Docker engine socket."""
    swarm = DirectClient(make_api(store, FakeManagers({HERE: True, "node-m2": False})))
    path = folder / "docker.sock"
    with unix_socket(str(path)) as listening:
        async with serving(
            Gateway(cast("Client", swarm), Engine(engine), read_only=False), listening, tls=None
        ):
            yield Docker(path, program)
