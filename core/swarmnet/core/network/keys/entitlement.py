"""Key entitlement: which nodes hold the keys of which scope.

Every worker holds the gossip keys, and the keys of each network on which it has an endpoint. A worker that is
unconfirmed holds none; one that was drained by force holds only the gossip keys. A worker that is down
remains a holder of the keys that it has, but is sent no new one.
"""

from collections.abc import Iterable
from typing import Protocol, TypeVar

from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.network.index import EndpointIndex
from swarmnet.core.network.keys.derivation import GOSSIP_SCOPE

T = TypeVar("T")


class View(Protocol):
    """Read access to nodes and their endpoints, as a `State` or a `Transaction` provides it."""

    def get_index(self, kind: type[T]) -> T: ...
    def ids(self, kind: type[types.Node]) -> Iterable[str]: ...
    def peek(self, kind: type[types.Node], id_: str) -> types.Node | None: ...


def may_gossip(node: types.Node) -> bool:
    """Report whether the node may hold the gossip keys."""
    # Only old log entries set `fenced`, and they must give the same events as before.
    return node.role == types.ROLE_WORKER and not node.fenced and not node.unconfirmed


def may_hold_networks(node: types.Node) -> bool:
    """Report whether the node may hold the keys of the networks on which it has endpoints."""
    return may_gossip(node) and not node.drained_by_force


def holders(view: View, scope_id: str) -> list[types.Node]:
    """Return the nodes that may hold keys of a scope (one network, or gossip), even if they are down."""
    if scope_id == GOSSIP_SCOPE:
        node_ids, may_hold = view.ids(types.Node), may_gossip
    else:
        node_ids, may_hold = view.get_index(EndpointIndex).nodes_on(scope_id), may_hold_networks
    nodes = [view.peek(types.Node, node_id) for node_id in node_ids]
    return [node for node in nodes if node is not None and may_hold(node)]


def recipients(view: View, scope_id: str) -> frozenset[str]:
    """Return the ids of the nodes that are sent the scope's keys: its holders that are not down."""
    return frozenset([e.meta.id for e in holders(view, scope_id) if e.state != types.NODE_STATE_DOWN])


def entitled(view: View, scope_id: str) -> frozenset[str]:
    """Return the ids of the nodes that the API lists for a scope. For gossip, these include down workers."""
    if scope_id == GOSSIP_SCOPE:
        return frozenset([node.meta.id for node in holders(view, scope_id)])
    return recipients(view, scope_id)


def scopes_of(view: View, node_id: str) -> frozenset[str]:
    """Return the ids of the scopes whose keys the node may hold: the inverse of `holders`."""
    node = view.peek(types.Node, node_id)
    if node is None or not may_gossip(node):
        return frozenset()
    if not may_hold_networks(node):
        return frozenset({GOSSIP_SCOPE})
    return view.get_index(EndpointIndex).networks_on(node_id) | {GOSSIP_SCOPE}
