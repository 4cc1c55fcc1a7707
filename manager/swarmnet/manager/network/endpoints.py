"""Creation of stored endpoints. An owner removes its endpoint with `Transaction.remove`."""

from __future__ import annotations

from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.compat.features import Feature, is_enabled
from swarmnet.core.errors import FailedPrecondition
from swarmnet.core.store.state import Transaction
from swarmnet.manager.ca.cluster_secrets import secrets_of
from swarmnet.manager.network.allocator import AddressAllocator
from swarmnet.manager.network.endpoint_keys import sign_endpoints


def can_store_endpoints(transaction: Transaction) -> bool:
    """Report whether endpoints can be stored as objects: all nodes support it, and the id key exists."""
    return is_enabled(transaction, Feature.STORED_ENDPOINTS) and bool(secrets_of(transaction).id_key)


def create_endpoint(
    transaction: Transaction, id_: str, node_id: str, network_id: str, owner: types.EndpointOwner
) -> None:
    """Store a signed endpoint with a free address. The commit entitles the node to the network's keys.

    Raise FailedPrecondition if the network has no free address.
    """
    assert can_store_endpoints(transaction), "an older manager would stop at this kind of object"
    addresses = AddressAllocator(transaction)
    if (interface := addresses.allocate(network_id)) is None:
        raise FailedPrecondition(
            addresses.explain_failure(network_id), hint="Use a network with a larger --subnet."
        )
    endpoint = types.NetworkEndpoint(
        meta=types.Meta(id=id_), node_id=node_id, interface=interface, owner=owner
    )
    sign_endpoints(transaction, [endpoint])
    transaction.put(endpoint)
