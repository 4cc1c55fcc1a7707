"""An endpoint's claims in the cluster store: one key for its address, and one for a process's name.

A claim is created only if its key is absent, so at most one endpoint holds it. Containers claim no name,
because replicas share theirs.
"""

from hashlib import sha256
from typing import NamedTuple, TypeAlias

from swarmnet.api.v1 import shared_pb2 as shared
from swarmnet.core.network.kvstore.records import ENDPOINTS, NAMES, is_container

Claim: TypeAlias = shared.SharedEndpoint | shared.SharedName


class Claimant(NamedTuple):
    host_id: str
    endpoint_id: str


def endpoint_key(network_id: str, address: str) -> str:
    """Return the key that claims an address, given with or without a prefix length."""
    return f"{ENDPOINTS}{network_id}/{address.partition('/')[0]}"


def name_claim(endpoint: shared.SharedEndpoint, network_id: str) -> tuple[str, shared.SharedName]:
    """Return the key and record that claim a process's name."""
    task = endpoint.task
    name = shared.SharedName(host_id=task.node_id, task_id=task.meta.id, stamp=endpoint.stamp)
    return f"{NAMES}{network_id}/{endpoint.name}", name


def claims(endpoint: shared.SharedEndpoint) -> dict[str, Claim]:
    """Return an endpoint's claims by key, in the order in which to release them."""
    (attachment,) = endpoint.task.attachments
    found: dict[str, Claim] = {endpoint_key(attachment.network_id, attachment.address): endpoint}
    if not is_container(endpoint):
        found.update([name_claim(endpoint, attachment.network_id)])
    return found


def claimant(claim: Claim) -> Claimant:
    if isinstance(claim, shared.SharedName):
        return Claimant(claim.host_id, claim.task_id)
    return Claimant(claim.task.node_id, claim.task.meta.id)


def mark_of(endpoint_id: str) -> int:
    """Return the 64 bits that stand for an endpoint in its host's list: the start of its id's SHA-256."""
    return int.from_bytes(sha256(endpoint_id.encode()).digest()[:8], "big")
