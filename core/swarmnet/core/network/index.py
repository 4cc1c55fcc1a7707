"""The endpoint index: the endpoints that each node has on each network.

An endpoint is an interface on one network and one node. It is either stored as a NetworkEndpoint or derived
from another replicated object, such as a task (core/schema.py). The index records the kind and id of that
object and never looks inside it.
"""

from collections.abc import Iterable
from typing import Final

from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.store.objects import Object

_EMPTY: Final[frozenset[str]] = frozenset()


class EndpointIndex:
    """Endpoints by network and node, updated while a command is applied.

    A node joins a network with its first endpoint there and leaves it with its last. `version` counts the
    joins and leaves.
    """

    def __init__(self) -> None:
        self.version = 0
        self._endpoints: dict[str, dict[str, dict[str, type[Object]]]] = {}
        """The kind of each endpoint's object, by network, node and id."""
        self._networks: dict[str, set[str]] = {}
        self._changed_at: dict[str, int] = {}
        """The version of each network's last join or leave, in ascending order."""
        self._moves: dict[str, set[str]] = {}

    def add(self, kind: type[Object], id_: str, node_id: str, network_id: str) -> None:
        """Add the endpoint that the object of this kind and id has on a node and network."""
        nodes = self._endpoints.setdefault(network_id, {})
        if node_id not in nodes:
            nodes[node_id] = {}
            self._record_move(node_id, network_id)
        nodes[node_id][id_] = kind

    def remove(self, id_: str, node_id: str, network_id: str) -> None:
        nodes = self._endpoints[network_id]
        del nodes[node_id][id_]
        if not nodes[node_id]:
            del nodes[node_id]
            self._record_move(node_id, network_id)
        if not nodes:
            del self._endpoints[network_id]

    def replace_stored(self, old: types.NetworkEndpoint | None, new: types.NetworkEndpoint | None) -> None:
        """Update the index after a NetworkEndpoint was created or removed. Its node and network are fixed."""
        if old is None and new is not None:
            self.add(types.NetworkEndpoint, new.meta.id, new.node_id, new.interface.network_id)
        elif old is not None and new is None:
            self.remove(old.meta.id, old.node_id, old.interface.network_id)

    def replace_network(self, old: types.Network | None, new: types.Network | None) -> None:
        """Drop a network from the index if the change removed it (`new` is None)."""
        if old is not None and new is None:
            self._changed_at.pop(old.meta.id, None)

    def _record_move(self, node_id: str, network_id: str) -> None:
        _toggle(self._networks, node_id, network_id)
        _toggle(self._moves, node_id, network_id)
        self.version += 1
        self._changed_at.pop(network_id, None)
        self._changed_at[network_id] = self.version

    def has(self, id_: str, node_id: str, network_id: str) -> bool:
        return id_ in self._endpoints.get(network_id, {}).get(node_id, {})

    def networks(self) -> Iterable[str]:
        """Return the ids of the networks that have an endpoint."""
        return self._endpoints.keys()

    def nodes_on(self, network_id: str) -> Iterable[str]:
        """Return the ids of the nodes that have an endpoint on the network."""
        return self._endpoints.get(network_id, {}).keys()

    def networks_on(self, node_id: str) -> frozenset[str]:
        """Return the ids of the networks on which the node has an endpoint."""
        return frozenset(self._networks.get(node_id, _EMPTY))

    def ids_on(self, network_id: str, node_id: str) -> Iterable[str]:
        """Return the ids of the node's endpoints on the network."""
        return self._endpoints.get(network_id, {}).get(node_id, {}).keys()

    def objects_on(self, network_id: str) -> dict[str, type[Object]]:
        """Return the kind of each object that has an endpoint on the network, by the object's id."""
        found: dict[str, type[Object]] = {}
        for on_node in self._endpoints.get(network_id, {}).values():
            found.update(on_node)
        return found

    def changed_since(self, version: int) -> list[str]:
        """Return the ids of the networks that a node joined or left after this version of the index."""
        changed = []
        for network_id in reversed(self._changed_at):
            if self._changed_at[network_id] <= version:
                break
            changed.append(network_id)
        return changed

    def take_moves(self) -> dict[str, set[str]]:
        """Return the networks that each node joined or left since the last call. For the audit log only."""
        moves, self._moves = self._moves, {}
        return moves


def _toggle(networks: dict[str, set[str]], node_id: str, network_id: str) -> None:
    of_node = networks.setdefault(node_id, set())
    of_node ^= {network_id}
    if not of_node:
        del networks[node_id]


def endpoint_conflict_keys(
    old: types.NetworkEndpoint | None, new: types.NetworkEndpoint
) -> list[tuple[str, ...]]:
    """Return the keys on which creating an endpoint conflicts with concurrent transactions.

    The endpoint takes an address, and may give its node the right to the network's encryption keys.
    """
    return [("keys", new.node_id), ("addresses", new.interface.network_id)] if old is None else []
