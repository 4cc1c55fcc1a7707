"""Which node a hostname means when the host runs both a manager and a worker.

The name means the worker, except in matters of role and leadership, where it means the manager. Operations
that revoke or extend trust in a node do not choose, and need an ID.

Two nodes are one host only if the manager has reported the worker. Equal names are not enough: a worker
chooses its own, and could otherwise collect the labels, and thus the secrets, meant for a manager's host.
"""

from collections.abc import Iterable, Sequence
from typing import NamedTuple

from swarmnet.api.v1 import control_pb2 as control
from swarmnet.api.v1 import types_pb2 as types


class NamedNode(NamedTuple):
    """The node that a reference means. `manager` is set if it names a host with both daemons."""

    view: control.NodeView
    manager: control.NodeView | None = None

    @property
    def role_view(self) -> control.NodeView:
        """The node whose role and manager status apply."""
        return self.manager or self.view


def is_host_name(ref: str, worker: types.Node, manager: types.Node) -> bool:
    """Report whether a worker and a manager run on one host, and are both named `ref`."""
    return worker.host_manager_id == manager.meta.id and ref == worker.hostname == manager.hostname


def named_node(ref: str, view: control.NodeView, nodes: Iterable[control.NodeView]) -> NamedNode:
    """Pair the node that was found for `ref` with its manager among `nodes`, if `ref` names both."""
    return NamedNode(view, next((each for each in nodes if is_host_name(ref, view.node, each.node)), None))


def prefer_worker(named: Sequence[types.Node]) -> list[types.Node]:
    """Narrow nodes of one name by dropping managers whose worker is among them, and demoted managers."""
    paired = {each.host_manager_id for each in named}
    return [each for each in named if each.meta.id not in paired and not each.demoted] or list(named)


def prefer_manager(named: Sequence[types.Node]) -> list[types.Node]:
    """Narrow nodes of one name to the managers, if there are any."""
    return [each for each in named if each.role == types.ROLE_MANAGER] or list(named)


def worker_id_on_host(node_id: str, nodes: Iterable[control.NodeView]) -> str:
    """Return the ID of the worker on a manager's host. Return `node_id` for any other node."""
    workers = (each.node.meta.id for each in nodes if node_id and each.node.host_manager_id == node_id)
    return next(workers, node_id)
