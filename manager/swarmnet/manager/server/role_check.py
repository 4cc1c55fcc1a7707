"""Whether a caller is still what its certificate says: that lives for months, and roles change at once.

A call is checked when it comes in; a stream lasts. So the streams that are served here end when their
caller's certificate counts no more. What a manager that is removed or demoted has forwarded ends with it: it
would go on to hear what others are told.
"""

from __future__ import annotations

from collections.abc import Callable, Container, Iterator
from contextlib import contextmanager
from dataclasses import dataclass

from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.errors import FailedPrecondition, PermissionDenied, Unauthenticated
from swarmnet.core.identity.clients import CLIENT_KINDS, is_client_accepted, known_client
from swarmnet.core.store.state import Event, State
from swarmnet.host.aio.cancellation import Cancellable
from swarmnet.manager.cluster.roles import wanted_role
from swarmnet.manager.server.identity import NODE_ROLES, Caller, current_caller
from swarmnet.manager.server.server import AUTHORITY, DISPATCHER
from swarmnet.manager.store import Store


def check_recognized(state: State, members: Container[str], caller: Caller, service: str) -> None:
    """Unauthenticated for a caller that was removed, or has another role by now, as far as this state knows.

    The dispatcher tells such a node so itself, or uses `check_worker`. A demoted manager may ask the
    authority, until its worker has registered: for nothing but its new role and a worker's certificate.
    """
    if caller.via and not _may_forward(state, members, caller.via):
        raise Unauthenticated(
            f"node {caller.via} is no manager of this swarm any more, and forwards no calls",
            hint="It was removed or demoted. Ask another manager.",
        )
    if caller.is_client:
        _check_client(state, caller.node_id)
    if (role := NODE_ROLES.get(caller.role)) is None or service == DISPATCHER:
        return
    node = state.get(types.Node, caller.node_id)
    if not (node is not None and service == AUTHORITY and _is_trading_down(node)):
        _check_role(node, caller, role)


def _check_client(state: State, client_id: str) -> None:
    """Unauthenticated for a client that was removed. Root on a manager's host has no id, and always
    counts."""
    if client_id and not is_client_accepted(state, client_id):
        known = known_client(state, client_id)
        raise Unauthenticated(
            f"client {known.name if known is not None else client_id} is no longer part of this swarm",
            hint="It was removed, or the swarm was restored from a backup. `swarmnet swarm credentials DIR` "
            "on a manager makes a new certificate.",
        )


def check_worker(state: State, caller: Caller) -> None:
    """Unauthenticated for a caller that is no worker any more. Sessions do without: they tell a node
    themselves."""
    _check_role(state.get(types.Node, caller.node_id), caller, types.ROLE_WORKER)


def _check_role(node: types.Node | None, caller: Caller, role: types.Role.ValueType) -> None:
    """Unauthenticated unless the caller's node still has the role."""
    if node is None or node.role != role:
        raise Unauthenticated(
            f"node {caller.node_id} is no longer part of this swarm"
            if node is None
            else f"node {caller.node_id} is no {caller.role.value.removeprefix('swarmnet-')} any more",
            hint="It was removed or got another role. If no change of its own is missing here: `swarmnet "
            "swarm leave --force` there, then join again.",
        )
    check_confirmed(node)


def check_confirmed(node: types.Node | None) -> None:
    """FailedPrecondition for a worker of a restored swarm of which no operator has said yet that it stays."""
    if node is not None and node.unconfirmed:
        raise FailedPrecondition(
            "this swarm was restored from a backup, and nobody has said yet that this worker is still in it",
            hint=f"On a manager: `swarmnet node update --availability active {node.meta.id}`. Until then its "
            "tasks run on.",
        )


def check_may_join(state: State, node_id: str) -> None:
    """PermissionDenied unless the state wants the node as a manager: a certificate alone is not enough."""
    node = state.get(types.Node, node_id)
    if node is None or wanted_role(node) != types.ROLE_MANAGER:
        raise PermissionDenied(
            f"node {node_id} is not to be a manager of this swarm",
            hint="It was removed or demoted. If no change of its own is missing here: `swarmnet swarm leave "
            "--force` there, then join it again.",
        )


def _may_forward(state: State, members: Container[str], node_id: str) -> bool:
    """Whether the node is a member of Raft; or a manager on its way in, or out of its own will."""
    if node_id in members:
        return True
    node = state.get(types.Node, node_id)
    return node is not None and node.role == wanted_role(node) == types.ROLE_MANAGER


def _is_trading_down(node: types.Node) -> bool:
    return node.role == types.ROLE_WORKER and node.demoted


@dataclass(eq=False, slots=True)
class _Stream:
    caller: Caller
    service: str
    work: Cancellable


class OpenStreams:
    """`check` raises Unauthenticated for (caller, service) that may not call any more."""

    def __init__(self, check: Callable[[Caller, str], None]) -> None:
        self._check = check
        self._open: set[_Stream] = set()

    @contextmanager
    def serving(self, service: str) -> Iterator[None]:
        """Wraps a stream of the current caller, in its task. Unauthenticated once that caller may call no
        more."""
        with Cancellable() as work:
            stream = _Stream(current_caller(), service, work)
            self._open.add(stream)
            try:
                yield
            finally:
                self._open.discard(stream)

    async def run(self, store: Store) -> None:
        """Looks at the streams of callers whom a change of nodes or clients concerns. Never returns."""
        with store.subscribe(types.Node, *CLIENT_KINDS) as changes:
            while True:
                events = await changes.next()
                self._look(None if events is None else _changed(events))

    def _look(self, node_ids: set[str] | None) -> None:
        for stream in self._open:
            if node_ids is None or {stream.caller.node_id, stream.caller.via} & node_ids:
                self._end_unless_known(stream)

    def _end_unless_known(self, stream: _Stream) -> None:
        try:
            self._check(stream.caller, stream.service)
        except Unauthenticated as error:
            stream.work.end(error)


def _changed(events: list[Event]) -> set[str]:
    """Ids of the nodes that are gone or have another role, now or wanted; and of clients that changed."""
    clients = {event.new.client.id for event in events if isinstance(event.new, CLIENT_KINDS)}
    nodes = {
        event.old.meta.id
        for event in events
        if event.old is not None and _roles(event.old) != _roles(event.new)
    }
    return nodes | clients - {""}


def _roles(node: object) -> tuple[object, ...] | None:
    return (node.role, node.desired_role) if isinstance(node, types.Node) else None
