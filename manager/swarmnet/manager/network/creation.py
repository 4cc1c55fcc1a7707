"""Creation of a network, with everything that is allocated to it."""

from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.errors import AlreadyExists
from swarmnet.core.store.state import Transaction
from swarmnet.core.text.timestamps import seconds
from swarmnet.manager.network.allocator import allocate_network
from swarmnet.manager.network.keymanager import create_scope


def put_network(transaction: Transaction, network: types.Network, now: float) -> None:
    """Store a new network after allocating its VNI, port, first key and, if it has none, a subnet."""
    mesh = next((each for each in transaction.scan(types.Network) if each.ingress), None)
    if network.ingress and mesh is not None:
        raise AlreadyExists(
            f"Ingress network ({mesh.meta.id}) already exists", hint=f"Remove network {mesh.name} first."
        )
    allocate_network(transaction, network)
    transaction.put(network)
    create_scope(transaction, network.meta.id, now, seconds(transaction.cluster().key_rotation_period))
