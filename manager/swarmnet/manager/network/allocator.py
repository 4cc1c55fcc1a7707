"""Allocation of network indices, subnets, node indices and addresses.

Nothing is freed explicitly: the state's indexes derive what is in use from the objects that use it.

Indices are part of SPIs. A freed index is reused last, because a node that missed the removal may still hold
SAs with these SPIs. Their keys differ in any case, since keys are derived from ids
(core/network/keys/derivation.py).
"""

from collections.abc import Iterator

from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.errors import AlreadyExists
from swarmnet.core.limits import ADDRESS_POOL, MAX_NETWORKS, MAX_NODES, SUBNET_PREFIX_LENGTH
from swarmnet.core.network.addressing.addresses import (
    TakenAddresses,
    bare,
    fixed_addresses,
    next_index,
    unrouted_subnet,
)
from swarmnet.core.network.addressing.networks import lanes_of, set_index
from swarmnet.core.network.addressing.numbering import Numbering, TakenBlocks
from swarmnet.core.network.endpoints import mac_of
from swarmnet.core.store.state import Transaction


def allocate_network(transaction: Transaction, network: types.Network) -> None:
    """Give a new network its index, VNI, port and lanes' indices, and a subnet if it has none.

    Raise ResourceExhausted if no index or subnet is left. Concurrent allocations conflict on the cluster
    object, so one of them is retried.
    """
    cluster, networks = transaction.edit(transaction.cluster()), transaction.put_objects(types.Network)
    numbering = transaction.get_index(Numbering)
    used = {*numbering.networks, *(index for each in networks for index in (each.index, *each.lane_indices))}
    indices = []
    for _ in range(1 + lanes_of(network.options)):
        cluster.last_network_index = next_index(used, cluster.last_network_index, MAX_NETWORKS, "networks")
        used.add(cluster.last_network_index)
        indices.append(cluster.last_network_index)
    transaction.put(cluster)
    set_index(network, indices[0], cluster.data_path_port)
    network.lane_indices[:] = indices[1:]
    if not network.subnets:
        pools = list(cluster.address_pools) or [ADDRESS_POOL]
        prefix_length = cluster.subnet_prefix_length or SUBNET_PREFIX_LENGTH
        uncommitted = TakenBlocks(subnet.cidr for each in networks for subnet in each.subnets)
        taken = numbering.subnets, numbering.underlay, uncommitted
        network.subnets.append(unrouted_subnet(pools, prefix_length, taken, numbering.routes))


def next_node_index(transaction: Transaction) -> int:
    """Allocate the index of a new node. Concurrent allocations conflict, so one of them is retried."""
    cluster = transaction.edit(transaction.cluster())
    used = transaction.get_index(Numbering).nodes
    cluster.last_node_index = next_index(used, cluster.last_node_index, MAX_NODES, "nodes")
    transaction.put(cluster)
    return cluster.last_node_index


def claim_address(transaction: Transaction, network: types.Network, address: str) -> types.Attachment:
    """Return an interface with a chosen address. Raise InvalidArgument, or AlreadyExists if it is in use."""
    transaction.require_unchanged("addresses", network.meta.id)
    interface = interface_at(network, address)
    if transaction.get_index(TakenAddresses).on(network.meta.id).is_held(bare(interface.address)):
        raise AlreadyExists(
            f"address {bare(interface.address)} is already in use on network {network.name}",
            hint="Choose another address. Containers keep theirs while their node is down.",
        )
    return interface


def interface_at(network: types.Network, address: str) -> types.Attachment:
    """Return the interface for an address, whether or not it is free."""
    return _interface(network.meta.id, *fixed_addresses(network, address))


def _interface(network_id: str, address: str, address_v6: str = "") -> types.Attachment:
    return types.Attachment(
        network_id=network_id, address=address, address_v6=address_v6, mac=mac_of(bare(address))
    )


class AddressAllocator:
    """The allocator of all overlay addresses. Use one instance per transaction.

    The commit is rejected if another command takes an address on the same network first.
    """

    def __init__(self, transaction: Transaction) -> None:
        self._transaction = transaction
        self._free: dict[str, Iterator[tuple[str, ...]]] = {}

    def allocate(self, network_id: str) -> types.Attachment | None:
        """Return an interface with the network's next free addresses and their MAC, or None if
        none is free."""
        if network_id not in self._free:
            self._transaction.require_unchanged("addresses", network_id)
            network = self._transaction.get(types.Network, network_id)
            taken = self._transaction.get_index(TakenAddresses).on(network_id)
            self._free[network_id] = (
                taken.free_addresses(network.subnets) if network is not None else iter(())
            )
        if not (addresses := next(self._free[network_id], ())):
            return None
        return _interface(network_id, *addresses)

    def explain_failure(self, network_id: str) -> str:
        """Return the reason why `allocate` found no address on the network."""
        if (network := self._transaction.peek(types.Network, network_id)) is None:
            return f"network {network_id} does not exist"
        cidrs = ", ".join(each.cidr for each in network.subnets)
        return f"no free address on network {network.name} ({cidrs})"
