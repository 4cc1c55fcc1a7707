"""A client of Docker's swarm. It needs none of the optional packages."""

import json
import socket
from collections.abc import Mapping, Sequence
from contextlib import closing, suppress
from http import HTTPStatus
from http.client import HTTPConnection, HTTPException
from typing import Any, Final
from urllib.parse import urlencode

from swarmnet.api.v1 import control_pb2 as control
from swarmnet.api.v1 import types_pb2 as types
from swarmnet.cli.connection.manager import Manager
from swarmnet.cli.output.printing import echo
from swarmnet.core.docker.migration.plan import with_spec
from swarmnet.core.docker.migration.swarms import Swarm, docker_swarm
from swarmnet.core.docker.objects import Document
from swarmnet.core.errors import Conflict, FailedPrecondition, InvalidArgument, NotFound, Unavailable

READER_LABEL: Final = "migrate.swarmnet.reads-secrets"
"""The label of the temporary service that reads secrets."""
_TIMEOUT_S: Final = 60.0
_USE_A_MANAGER: Final = "Give --docker-host the socket of a Docker engine that is a manager of its swarm."


class DockerSwarm:
    """Docker's swarm, through a manager's socket.

    Paths have no API version, so that an update sends back every field that the engine knows.
    """

    def __init__(self, path: str) -> None:
        self._path = path
        self.node_id = ""
        self.documents: dict[str, Document] = {}
        """The services of the last `read`, by name."""

    def read(self, names: Sequence[str] = ()) -> Swarm:
        """Read the nodes, and the named services or else all, with their tasks."""
        services = self.get("/services", {"name": names} if names else {})
        self.documents = {each["Spec"]["Name"]: each for each in services}
        tasks = self.get("/tasks", {"service": [each["ID"] for each in services]} if names else {})
        return docker_swarm(self.get("/nodes"), services, tasks)

    def update(self, service: types.Service, spec: types.ServiceSpec) -> Sequence[str]:
        """Change a service of the last `read`. Raise Conflict if it has changed since."""
        path, changed = f"/services/{service.meta.id}", with_spec(self.documents[spec.name], spec)
        try:
            return self.post(f"{path}/update?version={service.meta.version}", changed).get("Warnings") or ()
        except FailedPrecondition:
            if self.get(path)["Version"]["Index"] != service.meta.version:
                raise Conflict(f"service {spec.name} keeps changing in Docker", hint="Try again.") from None
            raise

    def remove_readers(self) -> list[str]:
        """Remove the temporary services that read secrets, and return their names."""
        found = self.get("/services", {"label": [READER_LABEL]})
        for each in found:
            with suppress(NotFound):
                self.call("DELETE", f"/services/{each['ID']}")
        return [each["Spec"]["Name"] for each in found]

    def get(self, path: str, filters: Mapping[str, Sequence[str]] | None = None) -> Any:
        query = f"?{urlencode({'filters': json.dumps(filters)})}" if filters else ""
        return self._parse(self.call("GET", path + query))

    def post(self, path: str, document: Document) -> Any:
        return self._parse(self.call("POST", path, document))

    def call(self, method: str, path: str, document: Document | None = None) -> bytes:
        """Return the body of the response. Raise NotFound or FailedPrecondition if Docker refuses."""
        body = None if document is None else json.dumps(document)
        try:
            with closing(HTTPConnection("docker")) as connection:
                connection.sock = socket.socket(socket.AF_UNIX)
                connection.sock.settimeout(_TIMEOUT_S)
                connection.sock.connect(self._path)
                connection.request(method, path, body, {"Content-Type": "application/json"})
                with connection.getresponse() as response:
                    status, answer = response.status, response.read()
        except (OSError, HTTPException) as error:
            reason = getattr(error, "strerror", None) or type(error).__name__
            raise Unavailable(
                f"cannot reach Docker at {self._path}: {reason}",
                hint=f"Check that its engine is running. {_USE_A_MANAGER}",
            ) from None
        if status < HTTPStatus.BAD_REQUEST:
            return answer
        refusal = NotFound if status == HTTPStatus.NOT_FOUND else FailedPrecondition
        raise refusal(
            f"Docker refused {method} {path.partition('?')[0]}: {self._parse(answer).get('message')}"
        )

    def _parse(self, answer: bytes) -> Any:
        try:
            return json.loads(answer)
        except ValueError:
            raise Unavailable(f"{self._path} does not answer as Docker does", hint=_USE_A_MANAGER) from None


def connect(url: str, manager: Manager) -> DockerSwarm:
    """Check that `url` leads to a manager of Docker's swarm, and clear up after an import that was killed."""
    if not url.startswith("unix://"):
        raise InvalidArgument(
            "the Docker host must be a socket, written as unix:///PATH",
            hint="Run the command on a manager of Docker's swarm, or forward its socket with `ssh -L`.",
        )
    docker = DockerSwarm(url.removeprefix("unix://"))
    swarm = docker.get("/info").get("Swarm", {})
    if not swarm.get("ControlAvailable"):
        raise FailedPrecondition(f"the engine at {url} is not a manager of a swarm", hint=_USE_A_MANAGER)
    if swarm.get("Cluster", {}).get("ID") == manager.GetCluster(control.GetClusterRequest()).cluster.meta.id:
        raise FailedPrecondition(f"{url} is swarmnet's own gateway", hint=_USE_A_MANAGER)
    docker.node_id = swarm["NodeID"]
    for name in docker.remove_readers():
        echo(f"Removed the temporary service {name}, which an earlier import left in Docker", err=True)
    return docker
