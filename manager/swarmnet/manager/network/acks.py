"""The workers' key reports, kept in the leader's memory. Workers send them again to a new leader."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable, Mapping
from functools import lru_cache
from itertools import islice
from typing import Final, TypeVar

from swarmnet.api.v1 import dispatcher_pb2 as dispatcher
from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.errors import InvalidArgument
from swarmnet.core.limits import MAX_LIVE_EPOCHS, MAX_NETWORKS
from swarmnet.core.network.entitlement import holders
from swarmnet.core.network.keys import rotation
from swarmnet.core.network.keys.pair_key import PAIR_KEY_BYTES
from swarmnet.core.network.keys.rotation import Ack
from swarmnet.core.store.state import State
from swarmnet.manager.loops.slices import SLICE_S

T = TypeVar("T")
_NONE: Final[Mapping[str, Ack]] = {}
_NO_ACK: Final = Ack()
_INVALID: Final = Ack(error=f"it reported more than {MAX_LIVE_EPOCHS} installed epochs")
_MAX_ERROR_CHARS: Final = 300
_MAX_SCOPES: Final = MAX_NETWORKS + 1
_shared_ack: Final = lru_cache(maxsize=256)(Ack)
"""Most holders of most scopes report the same, so equal acks share one object."""


def _ack(report: dispatcher.ScopeReport) -> Ack:
    """Return the part of a report that the leader keeps. Its size is bounded, whatever the worker sent."""
    if len(report.installed) > MAX_LIVE_EPOCHS:
        return _INVALID
    error = report.error[:_MAX_ERROR_CHARS]
    return _shared_ack(frozenset(report.installed), report.sending, report.exhausted, error, report.retired)


class PairKeyOffers:
    """The public pair keys in the latest reports, by scope and node. Keys of a wrong size are ignored."""

    def __init__(self) -> None:
        self._spares: dict[str, dict[str, bytes]] = {}
        self._requests: dict[str, dict[str, dict[int, bytes]]] = {}

    def spares(self, scope_id: str) -> Mapping[str, bytes]:
        """Return each node's key for the scope's next epoch."""
        return self._spares.get(scope_id, {})

    def requests(self, scope_id: str) -> Mapping[str, Mapping[int, bytes]]:
        """Return the keys that nodes want published in live epochs, by node and epoch."""
        return self._requests.get(scope_id, {})

    def put(self, node_id: str, report: dispatcher.ScopeReport) -> bool:
        """Replace the node's keys in one scope. Return whether it has a new request."""
        spare, asked = report.spare_pair_key, report.unpublished_pair_keys
        _set(self._spares, report.scope, node_id, spare if len(spare) == PAIR_KEY_BYTES else b"")
        keys = {n: key for n, key in islice(asked.items(), MAX_LIVE_EPOCHS) if len(key) == PAIR_KEY_BYTES}
        is_new = bool(keys) and keys != self.requests(report.scope).get(node_id)
        _set(self._requests, report.scope, node_id, keys)
        return is_new


def _set(table: dict[str, dict[str, T]], scope_id: str, node_id: str, value: T) -> None:
    """Store the value, or remove the entry if the value is empty."""
    if value:
        table.setdefault(scope_id, {})[node_id] = value
    elif table.get(scope_id, {}).pop(node_id, None) and not table[scope_id]:
        del table[scope_id]


class Acknowledgements:
    """The latest key report of every node. `on_change` is called when `changed` has new scopes to return."""

    def __init__(self, state: State) -> None:
        self._state = state
        self._scopes: dict[str, frozenset[str]] = {}
        """The scopes in each node's report."""
        self._reports: dict[str, dict[str, Ack]] = {}
        """Reports by scope, then by node."""
        self._changed: set[str] = set()
        self._decisive: dict[str, str] = {}
        """The decisive holder of each scope that has one; see `expect`."""
        self._waiting: dict[str, dispatcher.KeyReport] = {}
        self.pair_keys = PairKeyOffers()
        self.on_change: Callable[[], None] = lambda: None

    def offer(self, node_id: str, report: dispatcher.KeyReport) -> None:
        """Queue a report for a later time slice, because all nodes report together after a rotation step.

        Reports are complete, so only a node's latest one is kept. Raise InvalidArgument for a report on more
        scopes than a swarm can have.
        """
        if len(report.scopes) > _MAX_SCOPES:
            raise InvalidArgument(f"a key report has {len(report.scopes)} scopes; the limit is {_MAX_SCOPES}")
        if not self._waiting:
            asyncio.get_running_loop().call_soon(self._put_some)
        self._waiting[node_id] = report

    def _put_some(self) -> None:
        loop = asyncio.get_running_loop()
        end = loop.time() + SLICE_S
        while self._waiting and loop.time() < end:
            node_id = next(iter(self._waiting))
            self.put(node_id, self._waiting.pop(node_id))
        if self._waiting:
            loop.call_soon(self._put_some)

    def put(self, node_id: str, report: dispatcher.KeyReport) -> None:
        """Replace the node's report. Unknown scopes are ignored, so that a worker cannot fill the leader's
        memory.
        """
        reports = {
            scope.scope: scope
            for scope in report.scopes
            if self._state.get(types.KeyScope, scope.scope) is not None
        }
        for scope_id in self._scopes.get(node_id, frozenset()) - reports.keys():
            self._drop(scope_id, node_id)
        for scope_id, scope in reports.items():
            if self.pair_keys.put(node_id, scope):
                self._changed.add(scope_id)
            known, latest = self._reports.setdefault(scope_id, {}), _ack(scope)
            if known.get(node_id) != latest:
                known[node_id] = latest
                self._mark_changed(scope_id, node_id, latest)
        self._scopes[node_id] = frozenset(reports)
        if self._changed:
            self.on_change()

    def forget(self, node_id: str) -> None:
        """Drop the node's report, for example because it starts a new session."""
        self._waiting.pop(node_id, None)
        for scope_id in self._scopes.pop(node_id, ()):
            self._drop(scope_id, node_id)

    def clear(self) -> None:
        self._waiting.clear()
        self._scopes.clear()
        self._decisive.clear()
        self._changed.update(self._reports)
        self._reports.clear()
        self.pair_keys = PairKeyOffers()

    def of(self, scope_id: str) -> Mapping[str, Ack]:
        """Return the current acks for the scope, by node id."""
        return self._reports.get(scope_id, _NONE)

    def changed(self) -> set[str]:
        """Return the ids of the scopes whose acks changed since the last call. Only the key manager calls
        this.
        """
        found, self._changed = self._changed, set()
        return found

    def expect(self, scope_id: str, decisive: str | None) -> None:
        """Count only the `decisive` holder's acks as changes of the scope (see rotation.Step); None counts
        all.

        This keeps a thousand acknowledgements of one step from causing a thousand passes.
        """
        if decisive is None:
            self._decisive.pop(scope_id, None)
        else:
            self._decisive[scope_id] = decisive

    def waiting_for(self, scope_id: str) -> tuple[str, ...]:
        """Return the ids of the holders that are up and have not acknowledged the current rotation step."""
        scope = self._state.get(types.KeyScope, scope_id)
        if scope is None or scope.phase == rotation.STABLE:
            return ()
        waited_on = up(holders(self._state, scope_id))
        return tuple(sorted(rotation.waiting_for(scope, waited_on, self.of(scope_id))))

    def _mark_changed(self, scope_id: str, node_id: str, latest: Ack = _NO_ACK) -> None:
        if latest.exhausted or latest.retired or self._decisive.get(scope_id, node_id) == node_id:
            self._changed.add(scope_id)

    def _drop(self, scope_id: str, node_id: str) -> None:
        reports = self._reports[scope_id]
        del reports[node_id]
        self.pair_keys.put(node_id, dispatcher.ScopeReport(scope=scope_id))
        if not reports:
            del self._reports[scope_id]
        self._mark_changed(scope_id, node_id)


def up(nodes: Iterable[types.Node]) -> frozenset[str]:
    """Return the ids of the nodes that rotations wait for."""
    return frozenset(each.meta.id for each in nodes if is_up(each))


def is_up(node: types.Node) -> bool:
    """Report whether rotations wait for the node: it is neither down nor stranded."""
    return node.state != types.NODE_STATE_DOWN and not node.stranded
