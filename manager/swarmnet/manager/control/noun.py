"""The base of the control API's parts, one for each noun: what they work with, and how they make ids."""

from __future__ import annotations

import secrets
from collections.abc import AsyncGenerator, AsyncIterator, Callable, Collection, Coroutine, Mapping
from dataclasses import dataclass
from typing import Any, Protocol, TypeAlias, TypeVar

import grpc.aio

from swarmnet.api.v1 import dispatcher_pb2 as dispatcher
from swarmnet.api.v1 import types_pb2 as types
from swarmnet.api.v1.execution_pb2 import ExecInput, ExecOutput, ExecSpec
from swarmnet.core.errors import SwarmnetError
from swarmnet.core.ids import make_id
from swarmnet.core.store.calls import NO_CALL, Call, find_created
from swarmnet.core.store.state import Transaction
from swarmnet.host.system import disk
from swarmnet.manager.raft.member import Member
from swarmnet.manager.raft.status import RaftStatus
from swarmnet.manager.raft.storage.directory import Sizes
from swarmnet.manager.raft.transport.link import Absence
from swarmnet.manager.server.operator_audit import operator_event
from swarmnet.manager.store import Store


class RaftPart(Protocol):
    """This manager's part in Raft."""

    async def status(self) -> RaftStatus: ...

    async def sizes(self) -> Sizes: ...

    def heard_ago_s(self, node_id: str) -> float | None: ...

    def duplicate_of(self, node_id: str) -> str: ...

    async def transfer(self, node_id: str | None = None) -> str: ...


class Managers(Protocol):
    """The managers as Raft sees them."""

    def raft(self) -> RaftPart: ...

    def members(self) -> dict[str, Member]: ...

    def leader_channel(self) -> grpc.aio.Channel | None: ...

    def leader_id(self) -> str:
        """The id of the manager that leads; empty when none is known."""

    def reachable(self, node_id: str) -> bool: ...

    def is_member(self, node_id: str) -> bool: ...

    async def remove(self, node_id: str) -> None: ...

    def dial(self, member: Member) -> grpc.aio.Channel:
        """A new channel to the manager's API."""


Ask: TypeAlias = Callable[
    [Collection[str], dispatcher.Question], Coroutine[Any, Any, Mapping[str, dispatcher.Answer]]
]
Talk: TypeAlias = Callable[[str, ExecSpec, AsyncIterator[ExecInput]], AsyncGenerator[ExecOutput]]


@dataclass(frozen=True, slots=True)
class ControlContext:
    """`node_id` and `bootstrap_address` are this manager's; `waiting_for`: who still owes a scope's step;
    `ask` gives an answer of each node, or why it has none; `talk` starts a program on a node.
    """

    node_id: str
    bootstrap_address: str
    store: Store
    managers: Managers
    waiting_for: Callable[[str], tuple[str, ...]]
    ask: Ask
    talk: Talk
    refused: Callable[[SwarmnetError, types.Network], None] = lambda error, network: None
    """Tell that a call about the network was turned away."""
    absence: Callable[[str], Absence] = lambda node_id: Absence.UNKNOWN
    """Why another manager cannot be reached."""
    room: Callable[[], disk.DiskSpace | None] = lambda: None
    """How full this manager's disk is; None if that cannot be told."""
    hint: Callable[[types.Task], str] = lambda task: ""
    """Why a running task may not answer, as its node says."""
    key_exchange: Callable[[], str] = lambda: ""
    """The TLS group that this manager's Raft prefers."""


B = TypeVar("B", bound=Callable[..., object])
Created = TypeVar("Created", types.Config, types.Network, types.Secret, types.Service)
Changed = TypeVar("Changed", types.Node, types.Service)


def confirms_itself(behaviour: B) -> B:
    """Marks an rpc whose answers rest on a commit or a read barrier of its own: it needs none before."""
    behaviour.confirms_itself = True  # type: ignore[attr-defined]
    return behaviour


class Noun:
    """The part of the control API about one kind of object."""

    def __init__(self, context: ControlContext) -> None:
        self._context = context
        self._store = context.store

    def _act(self, action: str, subject: tuple[str, str], **attributes: str) -> types.Event:
        """The event that the current caller does this, to `subject`: id and name."""
        return operator_event(self._store.state, self._context.node_id, action, subject, **attributes)

    async def _tell(self, action: str, subject: tuple[str, str], **attributes: str) -> None:
        """Commits an event before what it tells of is done: so the events always say who did it."""
        event = self._act(action, subject, **attributes)
        await self._store.transact(lambda transaction: transaction.add_event(event))

    async def _change(self, decide: Callable[[Transaction], Changed], call: Call = NO_CALL) -> Changed:
        """Commits what `decide` does. Returns its object as a Get would then: with the new version, which
        the caller's next change names."""
        decided = await self._store.transact(decide, call)
        return self._store.state.get(type(decided), decided.meta.id) or decided

    def _find_created(
        self, transaction: Transaction, call: Call, kind: type[Created], matches: Callable[[Created], bool]
    ) -> tuple[str, bool]:
        """Return the id of the object that the call creates, and whether an earlier try has created it."""
        return find_created(
            self._store.state, transaction, call, kind, matches=matches, random16=secrets.token_bytes(16)
        )

    def _cluster(self) -> tuple[str, str]:
        """The cluster as the subject of an event."""
        return (Transaction(self._store.state).cluster().meta.id, "")

    def _hostname(self, node_id: str) -> str:
        """The node's hostname; empty for a node that is gone."""
        node = self._store.state.get(types.Node, node_id)
        return node.hostname if node is not None else ""


def new_id() -> str:
    return make_id(secrets.token_bytes(16))
