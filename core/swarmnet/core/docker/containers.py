"""The networks and names of standalone containers, as Docker's requests and documents give them."""

import shlex
from collections.abc import Iterator, Mapping
from contextlib import suppress
from ipaddress import ip_address
from typing import Final

from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.docker.objects import Document
from swarmnet.core.errors import InvalidArgument, SwarmScoped
from swarmnet.core.limits import MAX_NAME_LENGTH
from swarmnet.core.network.dns.names import is_domain_name
from swarmnet.core.network.endpoints import MAX_NAMES_BYTES
from swarmnet.core.network.leases import Identity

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


def for_engine(document: object, names: Mapping[str, str], container_name: str) -> Document:
    """Return a creation request that refers to swarm networks by `names`, since the engine has other IDs.

    The hostname defaults to the container's name. Keys become lowercase, which the engine accepts.
    """
    body = _lowered(document)
    host = _lowered(body.get("hostconfig"))
    if isinstance(mode := host.get("networkmode"), str):
        host["networkmode"] = names.get(mode, mode)
    endpoints = {
        names.get(ref, ref): _without_network_id(each) if ref in names else each
        for ref, each in _object(_lowered(body.get("networkingconfig")).get("endpointsconfig")).items()
    }
    return body | {
        "hostname": body.get("hostname") or container_name.removeprefix("/")[:MAX_NAME_LENGTH],
        "hostconfig": host,
        "networkingconfig": {"endpointsconfig": endpoints},
    }


def _without_network_id(endpoint: object) -> Document:
    return {name: each for name, each in _object(endpoint).items() if name.lower() != "networkid"}


def dns_names(container: Document, endpoint_id: str) -> list[str]:
    """Return an inspected container's name, its aliases on one endpoint, its hostname and its short ID.

    Names that DNS cannot carry, or that exceed an endpoint's limit, are left out.
    """
    endpoints = container["NetworkSettings"]["Networks"].values()
    aliases = next((each["Aliases"] for each in endpoints if each["EndpointID"] == endpoint_id), None) or ()
    name, short_id = container["Name"].removeprefix("/"), container["Id"][:12]
    first = name if len(name) <= MAX_NAME_LENGTH and is_domain_name(name) else short_id
    names: list[str] = []
    for each in dict.fromkeys((first, name, *aliases, container["Config"]["Hostname"], short_id)):
        if is_domain_name(each) and sum(len(kept) + 2 for kept in (*names, each)) <= MAX_NAMES_BYTES:
            names.append(each)
    return names


def identity_of(container: Document, endpoint_id: str) -> Identity | None:
    """Return what an inspected container is called on an endpoint, and asks of it. None if it has left."""
    for each in container["NetworkSettings"]["Networks"].values():
        if each["EndpointID"] == endpoint_id:
            links = (link.lower().partition(":") for link in each.get("Links") or ())
            aliases = (
                (alias.rpartition("/")[2], name.removeprefix("/")) for name, _, alias in links if alias
            )
            sysctls = container["HostConfig"].get("Sysctls") or {}
            refuses_ipv6 = sysctls.get("net.ipv6.conf.all.disable_ipv6") == "1"
            servers = tuple(_dns_servers(container))
            return Identity(tuple(dns_names(container, endpoint_id)), tuple(aliases), refuses_ipv6, servers)
    return None


def _dns_servers(container: Document) -> Iterator[str]:
    """Yield the servers of `--dns`, except loopback ones, which mean something else on the host."""
    for each in container["HostConfig"].get("Dns") or ():
        with suppress(ValueError):  # older engines accept any text
            if not ip_address(each).is_loopback:
                yield each


def container_network_error(network: types.Network, document: object) -> SwarmScoped | InvalidArgument:
    """Build the error for a container that cannot join a swarm network. The hint suggests a service."""
    body = _lowered(document)
    command = body.get("cmd")
    words = [str(body.get("image") or "IMAGE"), *(map(str, command) if isinstance(command, list) else ())]
    command_line = shlex.join(words)
    service_command = f"docker service create --name NAME --network {network.name} {command_line}"
    if network.attachable:
        return InvalidArgument(
            f"containers can join network {network.name} only on hosts whose "
            "swarmnet-worker uses the same engine (--docker-host)",
            hint=service_command,
        )
    return SwarmScoped(
        f"swarm-scoped network ({network.name}) is not compatible with `docker create` or `docker run`. "
        "This network can only be used by a docker service.",
        hint=service_command,
    )
