"""Detection of Docker's swarm on this host."""

import errno
import json
import socket
from contextlib import closing
from pathlib import Path
from typing import Final

from swarmnet.core.errors import FailedPrecondition
from swarmnet.core.network.faults.beside_docker import DOCKER_PORTS, DockerSwarm, swarm_of
from swarmnet.core.text import hostport

ENGINE: Final = Path("/run/docker.sock")
_TIMEOUT_S: Final = 5.0


def find() -> DockerSwarm | None:
    """Return the membership of this host's engine, or None if it has none or does not answer."""
    if not ENGINE.exists():
        return None
    from http.client import HTTPConnection, HTTPException  # late, because few hosts need it

    with closing(HTTPConnection("docker")) as engine:
        engine.sock = socket.socket(socket.AF_UNIX)
        engine.sock.settimeout(_TIMEOUT_S)
        try:
            engine.sock.connect(str(ENGINE))
            engine.request("GET", "/info")
            info = json.load(engine.getresponse())
        except OSError, HTTPException, ValueError:
            return None
    return swarm_of(info) if isinstance(info, dict) else None


def check_listener(address: str) -> None:
    """Raise FailedPrecondition, with the options to use, if Docker's swarm has the port of HOST:PORT."""
    host, port = hostport.host_of(address), int(address.rpartition(":")[2])
    if port in DOCKER_PORTS and _is_in_use(host, port) and (swarm := find()):
        raise FailedPrecondition(
            f"cannot listen at {address}: Docker's swarm uses port {port} on this host", hint=swarm.options
        )


def _is_in_use(host: str, port: int) -> bool:
    with socket.socket(socket.AF_INET6 if ":" in host else socket.AF_INET) as trial:
        trial.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        try:
            trial.bind((host, port))
        except OSError as error:
            return error.errno == errno.EADDRINUSE
    return False
