"""The kinds of objects in the replicated state, and the types that describe their changes."""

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
"""The table name of each kind of object. The names are the fields of Change in store.proto."""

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
"""The kinds that clients may watch and the history records. None of them holds secrets."""
M = TypeVar("M", bound=Object)
NAMES: Final[Mapping[str, Callable[..., str]]] = {
    "node": lambda node: node.hostname,
    "network": lambda network: network.name,
    "config": lambda config: config.name,
    "secret": lambda secret: secret.name,
    "service": lambda service: service.spec.name,
}
"""For each table with named objects, the function that returns an object's name."""


class Written(NamedTuple):
    """One write in a Raft command: an object to put into a state table, or to remove from it."""

    table: str
    object: Object
    remove: bool


class Event(NamedTuple):
    """A change to one object at a Raft index. `old` is None for a creation, `new` for a removal."""

    kind: type[Object]
    old: Object | None
    new: Object | None
    index: int = 0  # type: ignore[assignment]  # shadows tuple.index, which is not needed


class Applied(NamedTuple):
    """The result of a command that took effect at Raft index `index` (the first time, if it was repeated).

    `events` are its object changes, and `logged` its audit events.
    """

    index: int  # type: ignore[assignment]
    events: tuple[Event, ...] = ()
    logged: tuple[LoggedEvent, ...] = ()


@dataclass(frozen=True, slots=True)
class Rejected:
    """The result of a command whose precondition on this table and id failed. Nothing changed."""

    kind: str
    id: str


def copy_of(obj: M) -> M:
    copy = type(obj)()
    copy.CopyFrom(obj)  # type: ignore[arg-type]
    return copy


def event_as_change(event: LoggedEvent) -> Event:
    """Represent an audit event as the creation of an Event object, which is how watches deliver it."""
    return Event(types.Event, None, event.message(), event.index)
