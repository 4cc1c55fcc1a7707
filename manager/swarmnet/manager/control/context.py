"""The context and base class shared by the control API's groups of RPC handlers."""

import secrets
from collections.abc import AsyncGenerator, AsyncIterator, Callable, Collection, Coroutine, Mapping
from dataclasses import dataclass
from typing import Any, Protocol, TypeAlias, TypeVar

import grpc.aio
from google.protobuf.message import Message

from swarmnet.api.v1 import control_pb2 as control
from swarmnet.api.v1 import dispatcher_pb2 as dispatcher
from swarmnet.api.v1 import types_pb2 as types
from swarmnet.api.v1.execution_pb2 import ExecInput, ExecOutput, ExecSpec
from swarmnet.core.errors import Conflict, InvalidArgument, NotFound, OutcomeUnknown, SwarmnetError
from swarmnet.core.store.calls import NO_CALL, Call, find_created, reused
from swarmnet.core.store.state import State, Transaction
from swarmnet.host.system import disk
from swarmnet.manager.control.paging import by_creation, list_page
from swarmnet.manager.raft.member import Member
from swarmnet.manager.raft.status import RaftStatus
from swarmnet.manager.raft.storage.directory import Sizes
from swarmnet.manager.raft.transport.link import Absence
from swarmnet.manager.server.operator_audit import operator_event
from swarmnet.manager.specs import lookup
from swarmnet.manager.store import Store


class LocalRaftNode(Protocol):
    """The local Raft node, as the control API uses it."""

    async def status(self) -> RaftStatus: ...

    async def sizes(self) -> Sizes: ...

    def heard_ago_s(self, node_id: str) -> float | None: ...

    def duplicate_of(self, node_id: str) -> str: ...

    async def transfer(self, node_id: str | None = None) -> str: ...


class Managers(Protocol):
    """The Raft membership and the connections to other managers, as the control API uses them."""

    def raft(self) -> LocalRaftNode: ...

    def members(self) -> dict[str, Member]: ...

    def leader_channel(self) -> grpc.aio.Channel | None: ...

    def leader_id(self) -> str:
        """Return the leader's node ID, or an empty string if no leader is known."""

    def reachable(self, node_id: str) -> bool: ...

    def is_member(self, node_id: str) -> bool: ...

    async def remove(self, node_id: str) -> None: ...

    def dial(self, member: Member) -> grpc.aio.Channel:
        """Open a new gRPC channel to a manager's API."""


Ask: TypeAlias = Callable[
    [Collection[str], dispatcher.Question], Coroutine[Any, Any, Mapping[str, dispatcher.Answer]]
]
OpenExec: TypeAlias = Callable[[str, ExecSpec, AsyncIterator[ExecInput]], AsyncGenerator[ExecOutput]]


@dataclass(frozen=True, slots=True)
class ControlContext:
    """The dependencies of the control API's handlers.

    `node_id` and `bootstrap_address` belong to this manager. `waiting_for` returns the nodes that have not
    acknowledged a key scope's current rotation step. `ask` sends a query to nodes and returns each one's
    response or error. `open_exec` opens an exec session on a node.
    """

    node_id: str
    bootstrap_address: str
    store: Store
    managers: Managers
    waiting_for: Callable[[str], tuple[str, ...]]
    ask: Ask
    open_exec: OpenExec
    refused: Callable[[SwarmnetError, types.Network], None]
    """Records that a request to attach to a network was rejected."""
    absence: Callable[[str], Absence]
    """Returns the reason why another manager is unreachable."""
    disk_space: Callable[[], disk.DiskSpace | None]
    """Returns this manager's disk space, or None if it is unknown."""
    hint: Callable[[types.Task], str]
    """Returns the node's diagnosis of why a running task may not respond, or an empty string."""
    key_exchange: Callable[[], str]
    """Returns the TLS key exchange group that this manager's Raft transport prefers."""
    awaited: Callable[[types.Network], list[types.AwaitedNode]]
    """Returns the nodes that a network's encryption waits for."""
    has_reported: Callable[[str], bool]
    """Reports whether a worker is connected and has reported its tasks."""
    may_have: Callable[[types.Node, types.Network], bool]
    """Reports whether a worker may have a network on which it has no endpoint."""


Created = TypeVar("Created", types.Config, types.Network, types.Secret, types.Service)
Listed = TypeVar("Listed", types.Config, types.Network, types.Node, types.Secret, types.Service)
R = TypeVar("R", bound=Message)
Changed = TypeVar(
    "Changed", types.Cluster, types.Config, types.Network, types.Node, types.Secret, types.Service
)


class HandlerGroup:
    """Base class for a group of control API RPC handlers, usually those for one kind of object."""

    def __init__(self, context: ControlContext) -> None:
        self._context = context
        self._store = context.store

    def _action_event(self, action: str, subject: tuple[str, str], **attributes: str) -> types.Event:
        """Build the audit event for the current caller's action on `subject`, an (ID, name) pair."""
        return operator_event(self._store.state, self._context.node_id, action, subject, **attributes)

    async def _record_action(self, action: str, subject: tuple[str, str], **attributes: str) -> None:
        """Commit an audit event. Call this before the action, so that no action goes unrecorded."""
        event = self._action_event(action, subject, **attributes)
        await self._store.transact(lambda transaction: transaction.add_event(event))

    async def _commit_change(self, decide: Callable[[Transaction], Changed], call: Call = NO_CALL) -> Changed:
        """Commit the transaction that `decide` builds, and return the object as that commit left it.

        A later version must not be returned: a conditional update on it would erase another writer's change.
        """
        decided, index = await self._store.transact_at(decide, call)
        if not index:
            return decided
        current = self._store.state.get(type(decided), decided.meta.id)
        if current is not None and current.meta.version == index:
            return current
        written = self._written_at(index, type(decided))
        return next((each for each in written if each.meta.id == decided.meta.id), decided)

    def _first_result(
        self, call: Call, kind: type[Changed], find: Callable[[State], Changed]
    ) -> Changed | None:
        """Return the object as an earlier attempt of an update left it, or None if none was applied.

        `find` looks up the request's object, which may be gone or be another one by now.
        """
        state = self._store.state
        if not (first := state.applied(call.key)):
            return None
        if not state.request_digest(call.key):  # the id of a manager's own command
            raise reused(call.request_id)
        try:
            current = find(state)
        except NotFound, InvalidArgument:
            current = None
        if current is not None and current.meta.version == first:
            return current
        if not (written := self._written_at(first, kind)):
            raise OutcomeUnknown(
                f"request {call.request_id!r} was applied, but its response is no longer known",
                hint="Read the object: it has changed since.",
            )
        return next((e for e in written if current is not None and e.meta.id == current.meta.id), written[0])

    def _written_at(self, index: int, kind: type[Changed]) -> list[Changed]:
        """Return the objects of a kind that one commit wrote, or none if the history has dropped them."""
        changes = self._store.state.history.since(index - 1, (kind,)) or ()
        return [each.new for each in changes if each.index == index and isinstance(each.new, kind)]

    async def _list(
        self,
        request: control.ListRequest | control.ListNodesRequest,
        kind: type[Listed],
        find: Callable[[State, str], Listed],
        response: type[R],
        describe: Callable[[Listed], R],
    ) -> R:
        """Return the requested page of the objects in `request.names`, or of all objects of a kind.

        `find` resolves one name, and `describe` builds the response for one object.
        """
        state = self._store.state
        named = [find(state, ref).meta.id for ref in lookup.refs(request.names, exact=request.exact)]

        def get(id_: str) -> R | None:
            found = state.get(kind, id_)
            return None if found is None else describe(found)

        return await list_page(request, response, named or state.ids(kind), get, by_creation(state, kind))

    def _find_created(
        self,
        transaction: Transaction,
        call: Call,
        kind: type[Created],
        matches: Callable[[Created], bool] = lambda _: True,
    ) -> tuple[str, bool]:
        """Return the id of the object that a create call makes, and whether an earlier attempt created it.

        That object may have been removed since.
        """
        state = self._store.state
        id_, exists = find_created(
            state, transaction, call, kind, matches=matches, random16=secrets.token_bytes(16)
        )
        return id_, exists or bool(state.applied(call.key))

    def _with_awaited(self, network: types.Network) -> types.Network:
        """Return a copy of a network that lists the nodes that its encryption waits for."""
        copy = types.Network()
        copy.CopyFrom(network)
        if network.HasField("encrypting"):
            copy.encrypting.awaited.extend(self._context.awaited(network))
        return copy

    def _cluster_subject(self) -> tuple[str, str]:
        """Return the cluster's (ID, name) pair for use as an event's subject."""
        return (Transaction(self._store.state).cluster().meta.id, "")

    def _hostname(self, node_id: str) -> str:
        """Return a node's hostname, or an empty string if the node no longer exists."""
        node = self._store.state.get(types.Node, node_id)
        return node.hostname if node is not None else ""


def check_version(
    obj: types.Cluster | types.Config | types.Network | types.Node | types.Secret | types.Service,
    expected: int,
    name: str,
) -> None:
    """Raise Conflict unless the object has the version that the caller read, so that no change is lost.

    A version of 0 matches any. `name` describes the object in the error, as in "config web".
    """
    if expected not in (0, obj.meta.version):
        raise Conflict(
            f"update out of sequence: {name} is at version {obj.meta.version}, not {expected}",
            hint="The object was changed concurrently. Read it again, then retry.",
        )
