"""Checks that a caller still has the role in its certificate, which outlives removals and role changes.

A call is checked when it arrives. A stream is also ended as soon as its caller loses access. So are the
streams that a removed or demoted manager forwarded, since it could otherwise keep reading them. The streams
that follow the state end when this manager loses the majority, since they would stay open and empty.
"""

from collections.abc import Callable, Container, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Final

from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.compat import wording
from swarmnet.core.errors import FailedPrecondition, NoLeader, PermissionDenied, Unauthenticated
from swarmnet.core.identity.clients import CLIENT_KINDS, is_client_accepted, known_client
from swarmnet.core.identity.roles import wanted_role
from swarmnet.core.orchestrator.last_rules import update_rules
from swarmnet.core.orchestrator.leader_contact import unconfirmed_details
from swarmnet.core.orchestrator.placement import Placement
from swarmnet.core.store.objects import copy_of
from swarmnet.core.store.state import Event, State
from swarmnet.host.aio.cancellation import Cancellable
from swarmnet.manager.identity import NODE_ROLES, Caller, current_caller
from swarmnet.manager.server.admission import service_of
from swarmnet.manager.server.server import AUTHORITY, CONTROL, DISPATCHER
from swarmnet.manager.store import Store

_FOLLOWING: Final = frozenset(f"/{CONTROL}/{each}" for each in ("Watch", "Events", "ServiceLogs"))


def check_recognized(state: State, members: Container[str], caller: Caller, service: str) -> None:
    """Raise Unauthenticated if the local state shows that the caller was removed or has changed role.

    The dispatcher makes this check itself. Until its worker registers, a demoted manager may still call the
    certificate authority, to learn its role and get a worker's certificate.
    """
    if caller.via and not _may_forward(state, members, caller.via):
        raise Unauthenticated(
            f"node {caller.via} is no longer a manager of this swarm, and may not forward calls",
            hint="It was removed or demoted. Try another manager.",
        )
    if caller.is_client:
        _check_client(state, caller.node_id)
    if (role := NODE_ROLES.get(caller.role)) is None or service == DISPATCHER:
        return
    node = state.get(types.Node, caller.node_id)
    if not (node is not None and service == AUTHORITY and _is_newly_demoted(node)):
        _check_role(state, caller, role)


def _check_client(state: State, client_id: str) -> None:
    """Raise Unauthenticated if the client was removed. Root on a manager's host has no id
    and always passes."""
    if client_id and not is_client_accepted(state, client_id):
        known = known_client(state, client_id)
        raise Unauthenticated(
            f"client {known.name if known is not None else client_id} is no longer part of this swarm",
            hint="It was removed, or the swarm was restored from a backup. Create a new certificate with "
            "`swarmnet swarm credentials create DIR` on a manager.",
        )


def check_worker(state: State, caller: Caller) -> None:
    """Raise Unauthenticated if the caller is no longer a worker. Dispatcher sessions have their own check."""
    _check_role(state, caller, types.ROLE_WORKER)


def _check_role(state: State, caller: Caller, role: types.Role.ValueType) -> None:
    """Raise Unauthenticated unless the caller's node still has the role."""
    node = state.get(types.Node, caller.node_id)
    if node is None or node.role != role:
        raise Unauthenticated(
            f"node {caller.node_id} is no longer part of this swarm"
            if node is None
            else f"node {caller.node_id} is no longer a {caller.role.value.removeprefix('swarmnet-')}",
            hint="It was removed or changed role. If the swarm is missing none of that node's changes, run "
            "`swarmnet swarm leave --force` on it and join again.",
        )
    check_confirmed(state, caller.node_id)


def check_confirmed(state: State, node_id: str) -> None:
    """Raise FailedPrecondition if the node is a worker that no operator has confirmed since a restore."""
    node = state.get(types.Node, node_id)
    if node is not None and node.unconfirmed:
        tasks = list(map(copy_of, state.get_index(Placement).tasks_on(node_id).values()))
        for task in tasks:
            update_rules(state, task)
        raise FailedPrecondition(
            wording.UNCONFIRMED_WORKER,
            hint=f"Run `swarmnet node update --availability active {node_id}` on a manager. The worker's "
            "tasks keep running meanwhile.",
        ).with_details(**unconfirmed_details(tasks))


def check_may_join(state: State, node_id: str) -> None:
    """Raise PermissionDenied unless the node's desired role is manager. A certificate alone is not enough."""
    node = state.get(types.Node, node_id)
    if node is None or wanted_role(node) != types.ROLE_MANAGER:
        raise PermissionDenied(
            f"node {node_id} has not been assigned the manager role in this swarm",
            hint="It was removed or demoted. If the swarm is missing none of that node's changes, run "
            "`swarmnet swarm leave --force` on it and join again.",
        )


def _may_forward(state: State, members: Container[str], node_id: str) -> bool:
    """Report whether the node is a Raft member, or a manager that is joining or leaving voluntarily."""
    if node_id in members:
        return True
    node = state.get(types.Node, node_id)
    return node is not None and node.role == wanted_role(node) == types.ROLE_MANAGER


def _is_newly_demoted(node: types.Node) -> bool:
    return node.role == types.ROLE_WORKER and node.demoted


@dataclass(eq=False, slots=True)
class _Stream:
    caller: Caller
    path: str
    work: Cancellable


class OpenStreams:
    """Ends open streams whose callers lose access. `check(caller, service)` raises
    Unauthenticated for those."""

    def __init__(self, check: Callable[[Caller, str], None]) -> None:
        self._check = check
        self._open: set[_Stream] = set()

    @contextmanager
    def serving(self, path: str) -> Iterator[None]:
        """Track a stream of the current caller and task. Raise Unauthenticated in it if the caller loses
        access.
        """
        with Cancellable() as work:
            stream = _Stream(current_caller(), path, work)
            self._open.add(stream)
            try:
                yield
            finally:
                self._open.discard(stream)

    def callers(self) -> set[str]:
        """Return the IDs of the nodes and clients that have a stream open."""
        return {each.caller.node_id for each in self._open}

    def end_following(self) -> None:
        """End the streams that follow the swarm's state, with NoLeader."""
        for stream in self._open:
            if stream.path in _FOLLOWING:
                stream.work.end(NoLeader(hint="Continue on another manager."))

    async def run(self, store: Store) -> None:
        """Recheck the streams that each change of a node or client affects. Never returns."""
        with store.subscribe(types.Node, *CLIENT_KINDS) as changes:
            while True:
                events = await changes.next()
                self._recheck(None if events is None else _affected_ids(events))

    def _recheck(self, node_ids: set[str] | None) -> None:
        for stream in self._open:
            if node_ids is None or {stream.caller.node_id, stream.caller.via} & node_ids:
                self._end_if_refused(stream)

    def _end_if_refused(self, stream: _Stream) -> None:
        try:
            self._check(stream.caller, service_of(stream.path))
        except Unauthenticated as error:
            stream.work.end(error)


def _affected_ids(events: list[Event]) -> set[str]:
    """Return the ids of changed clients, and of nodes that were removed or changed current
    or desired role."""
    clients = {event.new.client.id for event in events if isinstance(event.new, CLIENT_KINDS)}
    nodes = {
        event.old.meta.id
        for event in events
        if event.old is not None and _roles(event.old) != _roles(event.new)
    }
    return nodes | clients - {""}


def _roles(node: object) -> tuple[object, ...] | None:
    return (node.role, node.desired_role) if isinstance(node, types.Node) else None
