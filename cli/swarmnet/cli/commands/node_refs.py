"""Resolution of NODE arguments, including `self`: the host of the manager that the CLI is connected to."""

from collections.abc import Callable, Iterable, Iterator
from typing import Final

from swarmnet.api.v1 import control_pb2 as control
from swarmnet.cli.connection.session import Session
from swarmnet.core.errors import NotAManager
from swarmnet.core.identity.hosts import NamedNode, named_node, worker_id_on_host

SELF: Final = "self"


def manager_ref(session: Session, ref: str) -> str:
    """Replace `self` with the manager's ID, or in store mode with this host's."""
    if ref != SELF:
        return ref
    try:
        return session.manager.GetRaftStatus(control.GetRaftStatusRequest()).node_id
    except NotAManager as error:
        if not error.is_store_mode:
            raise
    return next(each.node.meta.id for each in session.manager.store_status().nodes if each.self)


def worker_ref(session: Session, ref: str) -> str:
    """Replace `self` with the ID of the worker on the manager's host, or else of the manager."""
    if ref != SELF:
        return ref
    nodes = session.manager.ListNodes(control.ListNodesRequest()).nodes
    return worker_id_on_host(manager_ref(session, ref), nodes)


def host_ref(session: Session, ref: str) -> str:
    """Replace `self` with the manager's hostname."""
    return find_node(session, ref).view.node.hostname if ref == SELF else ref


def resolve_filters(
    session: Session, filters: Iterable[str], resolve: Callable[[Session, str], str] = worker_ref
) -> Iterator[str]:
    """Yield --filter values, with `resolve` applied to `node=self`."""
    for each in filters:
        yield f"node={resolve(session, SELF)}" if each == f"node={SELF}" else each


def find_node(session: Session, ref: str) -> NamedNode:
    """Fetch a node, and its host's manager if `ref` names both. `self` is the manager alone."""
    view = session.manager.GetNode(control.GetRequest(ref=manager_ref(session, ref)))
    if not view.node.host_manager_id:
        return NamedNode(view)
    return named_node(ref, view, session.manager.ListNodes(control.ListNodesRequest()).nodes)
