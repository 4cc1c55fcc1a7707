"""What an endpoint has in the cluster store: address and name, each a key that only one can create."""

from __future__ import annotations

from typing import Final

from swarmnet.api.v1 import shared_pb2 as shared

ENDPOINTS: Final = "endpoints/"
NAMES: Final = "names/"
CLAIMS: Final = 2
"""How many each endpoint has."""


def endpoint_key(network_id: str, address: str) -> str:
    """`address` as a CIDR or bare."""
    return f"{ENDPOINTS}{network_id}/{address.partition('/')[0]}"


def name_claim(endpoint: shared.SharedEndpoint, network_id: str) -> tuple[str, bytes]:
    """Key and value. It is made before the endpoint has an address, and given up after that."""
    name = shared.SharedName(host_id=endpoint.task.node_id, task_id=endpoint.task.meta.id)
    return f"{NAMES}{network_id}/{endpoint.name}", name.SerializeToString()


def claims(endpoint: shared.SharedEndpoint) -> dict[str, bytes]:
    """All of them by key, in the order in which they are given up."""
    (place,) = endpoint.task.attachments
    address = endpoint_key(place.network_id, place.address)
    return {address: endpoint.SerializeToString(), **dict([name_claim(endpoint, place.network_id)])}


def claimant(key: str, value: bytes) -> tuple[str, str]:
    """The ids of the host and the task that have it. DecodeError for what is no claim."""
    if key.startswith(NAMES):
        name = shared.SharedName.FromString(value)
        return name.host_id, name.task_id
    task = shared.SharedEndpoint.FromString(value).task
    return task.node_id, task.meta.id
