"""An endpoint's claims in the cluster store: one key for its address and one for its name.

A claim is created only if its key is absent, so at most one endpoint holds it.
"""

from __future__ import annotations

from typing import Final

from swarmnet.api.v1 import shared_pb2 as shared

ENDPOINTS: Final = "endpoints/"
NAMES: Final = "names/"
CLAIMS: Final = 2
"""The number of claims that each endpoint has."""


def endpoint_key(network_id: str, address: str) -> str:
    """Return the key that claims an address, given with or without a prefix length."""
    return f"{ENDPOINTS}{network_id}/{address.partition('/')[0]}"


def name_claim(endpoint: shared.SharedEndpoint, network_id: str) -> tuple[str, bytes]:
    """Return the key and value that claim an endpoint's name. It is the first claim made and the last
    released.
    """
    name = shared.SharedName(host_id=endpoint.task.node_id, task_id=endpoint.task.meta.id)
    return f"{NAMES}{network_id}/{endpoint.name}", name.SerializeToString()


def claims(endpoint: shared.SharedEndpoint) -> dict[str, bytes]:
    """Return an endpoint's claims by key, in the order in which to release them."""
    (attachment,) = endpoint.task.attachments
    address = endpoint_key(attachment.network_id, attachment.address)
    return {address: endpoint.SerializeToString(), **dict([name_claim(endpoint, attachment.network_id)])}


def claimant(key: str, value: bytes) -> tuple[str, str]:
    """Return the ids of the host and the endpoint that hold a claim. Raise DecodeError if it is invalid."""
    if key.startswith(NAMES):
        name = shared.SharedName.FromString(value)
        return name.host_id, name.task_id
    task = shared.SharedEndpoint.FromString(value).task
    return task.node_id, task.meta.id
