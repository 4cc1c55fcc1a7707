"""The nodes on which a task would run, but might not be reachable."""

from collections import Counter
from collections.abc import Collection, Iterable, Sequence

from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.network.changes.encrypting import needs_esp
from swarmnet.core.network.keys.skipped_nodes import skipped
from swarmnet.core.store.state import Transaction


def fenced_nodes(transaction: Transaction, network_ids: Iterable[str]) -> set[str]:
    """Return the ids of the nodes that a key rotation of one of these networks continued without."""
    scopes = (transaction.peek(types.KeyScope, each) for each in network_ids)
    return {node_id for scope in scopes if scope is not None for node_id in skipped(scope.epochs)}


def transports_of(networks: Iterable[types.Network]) -> frozenset[int]:
    """Return the transports that a task on these networks depends on."""
    used: set[int] = set()
    for each in networks:
        used.add(types.TRANSPORT_GOSSIP)
        used |= (
            {types.TRANSPORT_ESP, types.TRANSPORT_ESP_IN_UDP} if needs_esp(each) else {types.TRANSPORT_VXLAN}
        )
    return frozenset(used)


def cut_off_nodes(workers: Sequence[types.Node], transports: Collection[int]) -> set[str]:
    """Return the ids of the nodes that are to blame for dead paths of these transports.

    Either end may report a dead path, so the blame goes to the end that has more of them, or else to both.
    """
    if not transports:
        return set()
    ready = {
        each.meta.id: each.capabilities
        for each in workers
        if each.state == types.NODE_STATE_READY and not each.capabilities.departure
    }
    dead = {
        frozenset((node_id, each.peer_node_id))
        for node_id, capabilities in ready.items()
        for each in capabilities.conditions
        if each.kind == types.CONDITION_KIND_BLOCKED
        and each.transport in transports
        and each.peer_node_id in ready
    }
    counts = Counter(end for path in dead for end in path)
    blamed = {end for path in dead for end in path if counts[end] == max(counts[each] for each in path)}
    return blamed | {node_id for node_id, capabilities in ready.items() if capabilities.unreachable}
