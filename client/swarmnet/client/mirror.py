"""A local copy of some kinds of objects, kept equal to the swarm's by lists and watch events."""

from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import Any, Final, NamedTuple

from google.protobuf.message import Message

from swarmnet.api.v1 import control_pb2 as control
from swarmnet.api.v1 import types_pb2 as types
from swarmnet.client.control import Control, Rpc
from swarmnet.core.errors import InvalidArgument


class _Kind(NamedTuple):
    field: str
    """The field of a WatchEvent. The mirror's attribute is its plural."""
    method: str
    objects: Callable[[Any], Iterable[Any]]


_KINDS: Final = {
    control.OBJECT_KIND_CLUSTER: _Kind("cluster", "GetCluster", lambda r: [r.cluster]),
    control.OBJECT_KIND_NODE: _Kind("node", "ListNodes", lambda r: (e.node for e in r.nodes)),
    control.OBJECT_KIND_NETWORK: _Kind("network", "ListNetworks", lambda r: r.networks),
    control.OBJECT_KIND_SERVICE: _Kind("service", "ListServices", lambda r: (e.service for e in r.services)),
    control.OBJECT_KIND_TASK: _Kind("task", "ListTasks", lambda r: r.tasks),
    control.OBJECT_KIND_KEY_SCOPE: _Kind("key_scope", "ListKeys", lambda r: (e.scope for e in r.keys)),
    control.OBJECT_KIND_CONFIG: _Kind("config", "ListConfigs", lambda r: r.configs),
    control.OBJECT_KIND_SECRET: _Kind("secret", "ListSecrets", lambda r: r.secrets),
}


class Mirror:
    """The objects of the followed kinds, by ID. It does no I/O."""

    def __init__(self, kinds: Sequence[control.ObjectKind.ValueType]) -> None:
        if set(kinds) - _KINDS.keys():
            raise InvalidArgument("cannot list that kind of object", hint="Use `Events` for audit events.")
        self.kinds = tuple(kinds or _KINDS)
        self.clusters: dict[str, types.Cluster] = {}
        self.nodes: dict[str, types.Node] = {}
        self.networks: dict[str, types.Network] = {}
        self.services: dict[str, types.Service] = {}
        self.tasks: dict[str, types.Task] = {}
        self.key_scopes: dict[str, types.KeyScope] = {}
        self.configs: dict[str, types.Config] = {}
        self.secrets: dict[str, types.Secret] = {}
        self.changes: list[control.WatchEvent] = []
        """The events of the latest change. Empty after a listing, when any object may have changed."""
        self._pending: list[control.WatchEvent] = []

    def listings(self) -> Iterator[tuple[Rpc[Any, Any], Message]]:
        """Yield the calls whose responses `load` needs."""
        for kind in self.kinds:
            rpc = vars(Control)[_KINDS[kind].method]
            yield rpc, rpc.request()

    def load(self, responses: Sequence[Message]) -> None:
        self.changes, self._pending = [], []
        for kind, response in zip(map(_KINDS.__getitem__, self.kinds), responses, strict=True):
            setattr(self, f"{kind.field}s", {each.meta.id: each for each in kind.objects(response)})

    def apply(self, event: control.WatchEvent) -> bool:
        """Take an event with an object. Report whether it completes a change that is news."""
        self._pending.append(event)
        if not event.index:
            return False
        pending, self._pending = self._pending, []
        self.changes = [each for each in pending if self._take(each)]
        return bool(self.changes)

    def _take(self, event: control.WatchEvent) -> bool:
        field = event.WhichOneof("object") or ""
        objects, changed = getattr(self, f"{field}s"), getattr(event, field)
        if event.action == control.WatchEvent.REMOVED:
            return objects.pop(changed.meta.id, None) is not None
        # The watch starts before the listing, so an event can be older than the listed object.
        if (known := objects.get(changed.meta.id)) is not None and known.meta.version >= changed.meta.version:
            return False
        objects[changed.meta.id] = changed
        return True
