"""The kinds of objects of which the replicated state is made, and how their changes are told."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import Final, NamedTuple, TypeAlias, TypeVar

from google.protobuf.message import Message

from swarmnet.api.v1 import store_pb2 as store
from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.store.events import LoggedEvent

Object: TypeAlias = (
    types.Cluster
    | types.Node
    | types.Network
    | types.Config
    | types.Secret
    | types.Service
    | types.Task
    | types.NetworkEndpoint
    | types.KeyScope
    | store.ClusterSecrets
    | store.ScopeSecrets
    | store.SecretData
    | store.ClientRecord
    | types.Event
)
TABLES: Final[Mapping[type[Message], str]] = {
    types.Cluster: "cluster",
    types.Node: "node",
    types.Network: "network",
    types.Config: "config",
    types.Secret: "secret",
    types.Service: "service",
    types.Task: "task",
    types.NetworkEndpoint: "endpoint",
    types.KeyScope: "key_scope",
    store.ClusterSecrets: "cluster_secrets",
    store.ScopeSecrets: "scope_secrets",
    store.SecretData: "secret_data",
    store.ClientRecord: "client",
    types.Event: "event",
}
"""The kinds of objects and the names of their tables: the fields of store.proto's Change."""

WATCHABLE: Final[frozenset[type[Object]]] = frozenset(
    {
        types.Cluster,
        types.Node,
        types.Network,
        types.Config,
        types.Secret,
        types.Service,
        types.Task,
        types.NetworkEndpoint,
        types.KeyScope,
        types.Event,
    }
)
"""The kinds whose changes clients may watch, and the history remembers: none that has secrets."""
M = TypeVar("M", bound=Object)
NAMES: Final[Mapping[str, Callable[..., str]]] = {
    "node": lambda node: node.hostname,
    "network": lambda network: network.name,
    "config": lambda config: config.name,
    "secret": lambda secret: secret.name,
    "service": lambda service: service.spec.name,
}
"""The name of an object, for the tables whose objects can be found by name."""


class Written(NamedTuple):
    """An object as a command has it, to be put or removed."""

    table: str
    object: Object
    remove: bool


class Event(NamedTuple):
    """One object changed, at a Raft index: `old` is None for a new one, `new` for a removed one."""

    kind: type[Object]
    old: Object | None
    new: Object | None
    index: int = 0  # type: ignore[assignment]  # Raft's word; tuple.index is of no use here


class Applied(NamedTuple):
    """The command took effect at `index` (its first time, for a repeated request id).

    `events`: the objects that it changed; `logged`: the events of `swarmnet events` about them.
    """

    index: int  # type: ignore[assignment]
    events: tuple[Event, ...] = ()
    logged: tuple[LoggedEvent, ...] = ()


@dataclass(frozen=True, slots=True)
class Rejected:
    """A precondition no longer held; nothing changed."""

    kind: str
    id: str


def copy_of(obj: M) -> M:
    copy = type(obj)()
    copy.CopyFrom(obj)  # type: ignore[arg-type]
    return copy


def event_as_change(event: LoggedEvent) -> Event:
    """The event as a change of the state: for clients that watch changes it is a new object, like any
    other."""
    return Event(types.Event, None, event.message(), event.index)
