"""Network references in the container creation requests of `docker run` and `docker create`."""

from __future__ import annotations

import shlex
from collections.abc import Iterator
from typing import Final

from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.errors import InvalidArgument, SwarmScoped

_BUILT_IN_MODES: Final = ("", "default", "bridge", "host", "none", "nat")


def networks_of(document: object) -> list[str]:
    """Return the names or IDs of the networks that a new container joins, except Docker's built-in ones."""
    return list(
        dict.fromkeys(
            name for name in _named_networks(document) if name not in _BUILT_IN_MODES and ":" not in name
        )
    )


def _named_networks(document: object) -> Iterator[str]:
    """Yield every network that a container creation request names.

    Keys are case-insensitive, as in the engine. Values of the wrong type are left for the engine to reject.
    """
    body = _lowered(document)
    mode = _lowered(body.get("hostconfig")).get("networkmode")
    if isinstance(mode, str):
        yield mode
    yield from map(str, _object(_lowered(body.get("networkingconfig")).get("endpointsconfig")))


def _object(value: object) -> dict[str, object]:
    return value if isinstance(value, dict) else {}


def _lowered(value: object) -> dict[str, object]:
    return {name.lower(): each for name, each in _object(value).items()}


def container_network_error(network: types.Network, document: object) -> SwarmScoped | InvalidArgument:
    """Build the error for a container that cannot join a swarm network. The hint suggests a service."""
    body = _lowered(document)
    command = body.get("cmd")
    words = [str(body.get("image") or "IMAGE"), *(map(str, command) if isinstance(command, list) else ())]
    command_line = shlex.join(words)
    service_command = f"docker service create --name NAME --network {network.name} {command_line}"
    if network.attachable:
        return InvalidArgument(
            f"containers can join network {network.name} only at creation, and only on hosts whose "
            "swarmnet-worker uses the same engine (--docker-host)",
            hint=service_command,
        )
    return SwarmScoped(
        f"swarm-scoped network ({network.name}) is not compatible with `docker create` or `docker run`. "
        "This network can only be used by a docker service.",
        hint=service_command,
    )
