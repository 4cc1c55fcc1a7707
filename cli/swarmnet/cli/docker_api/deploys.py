"""Recognition of the requests that belong to one `docker stack deploy`, which never sends its file.

A deploy lists its stack's services, and then creates or updates each service of the file. Every request has
a connection of its own, so they are matched by their sender.
"""

import socket
import struct
from collections.abc import Hashable, Iterable
from typing import Final

from aiohttp import web

from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.docker.filters import Filters
from swarmnet.core.docker.stack_files import DockerDeploy, mount_sources
from swarmnet.core.ids import STACK_LABEL

_MAX_DEPLOYS: Final = 64
"""No request marks the end of a deploy, so the oldest are forgotten."""


class Deploys:
    """The deploy that each Docker CLI may be running."""

    def __init__(self) -> None:
        self._by_sender: dict[Hashable, DockerDeploy] = {}
        self._lookups: dict[tuple[Hashable, str], bool] = {}

    def begin(self, request: web.Request, stack: str, services: Iterable[types.Service]) -> None:
        """Follow the sender of a request that has listed a stack's services."""
        self.end(request)
        self._by_sender[_sender_of(request)] = DockerDeploy(stack, mount_sources(services))
        if len(self._by_sender) > _MAX_DEPLOYS:
            del self._by_sender[next(iter(self._by_sender))]

    def end(self, request: web.Request) -> None:
        """Stop following the sender of a request that shows that it runs another command."""
        self._by_sender.pop(_sender_of(request), None)

    def find(self, request: web.Request, spec: types.ServiceSpec) -> DockerDeploy | None:
        """Return the deploy to which a request to create or update a service belongs, if any."""
        deploy = self._by_sender.get(_sender_of(request))
        return deploy if deploy and deploy.stack == spec.labels.get(STACK_LABEL) else None

    def note_lookup(self, request: web.Request, image: str) -> None:
        """Note that a client wants the image that a tag names now. If it gets no digest, it sends the tag."""
        self._lookups[_sender_of(request), image] = True
        if len(self._lookups) > _MAX_DEPLOYS:
            del self._lookups[next(iter(self._lookups))]

    def take_lookup(self, request: web.Request, image: str) -> bool:
        """Report whether the sender of a request to create or update a service has looked up its tag."""
        return self._lookups.pop((_sender_of(request), image.partition("@")[0]), False)


def listed_stack(filters: Filters) -> str:
    """Return the stack whose services the filters select, as a deploy's do, or else ""."""
    match filters:
        case {"label": [label]} if len(filters) == 1 and label.startswith(f"{STACK_LABEL}="):
            return label.partition("=")[2]
    return ""


def is_docker_cli(request: web.Request) -> bool:
    return request.headers.get("User-Agent", "").startswith("Docker-Client/")


def _sender_of(request: web.Request) -> Hashable:
    """Identify a local client by its process, and a remote one by its address, certificate and program."""
    connection = request.get_extra_info("socket")
    if connection is not None and connection.family == socket.AF_UNIX:
        origin = connection.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, struct.calcsize("iII"))
    else:
        origin = request.remote, request.get_extra_info("peercert_der")
    return origin, request.headers.get("User-Agent")
