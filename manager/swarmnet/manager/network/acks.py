"""The workers' key reports, kept in the leader's memory. Workers send them again to a new leader."""

import asyncio
from collections.abc import Callable, Mapping
from functools import lru_cache
from itertools import islice
from typing import Final, TypeVar

from swarmnet.api.v1 import dispatcher_pb2 as dispatcher
from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.errors import InvalidArgument
from swarmnet.core.limits import MAX_LIVE_EPOCHS, MAX_NETWORKS, MAX_NODES
from swarmnet.core.network.keys import rotation
from swarmnet.core.network.keys.entitlement import holders
from swarmnet.core.network.keys.pair_key import PAIR_KEY_BYTES
from swarmnet.core.network.keys.rotation import Ack
from swarmnet.core.network.keys.standing import standing
from swarmnet.core.store.state import State
from swarmnet.manager.network.inventories import Inventories
from swarmnet.manager.slices import SLICE_S

T = TypeVar("T")
_NONE: Final[Mapping[str, Ack]] = {}
_NO_ACK: Final = Ack()
_INVALID: Final = Ack(error=f"it reported more than {MAX_LIVE_EPOCHS} installed epochs")
_MAX_SCOPES: Final = MAX_NETWORKS + 1
_shared_ack: Final = lru_cache(maxsize=256)(Ack)
"""Most holders of most scopes report the same, so equal acks share one object."""


def _ack(report: dispatcher.ScopeReport) -> Ack:
    """Convert a worker's key report for one scope to an Ack of bounded size, whatever the worker sent."""
    if len(report.installed) > MAX_LIVE_EPOCHS:
        return _INVALID
    error, obstacle = report.error[: rotation.MAX_ERROR_CHARS], report.obstacle[: rotation.MAX_ERROR_CHARS]
    of_keys = (
        frozenset(report.installed),
        report.sending,
        report.exhausted,
        error,
        report.retired,
        report.absent,
    )
    return _shared_ack(*of_keys, report.step, frozenset(report.heard[:MAX_NODES]), obstacle)


class PairKeyOffers:
    """The X25519 public keys that workers offer for key epochs, by scope and node. Bad sizes are ignored."""

    def __init__(self) -> None:
        self._spares: dict[str, dict[str, bytes]] = {}
        self._requests: dict[str, dict[str, dict[int, bytes]]] = {}

    def spares(self, scope_id: str) -> Mapping[str, bytes]:
        """Return the public key that each node offers for the scope's next key epoch, by node id."""
        return self._spares.get(scope_id, {})

    def requests(self, scope_id: str) -> Mapping[str, Mapping[int, bytes]]:
        """Return the public keys that nodes want sent to their peers, by node id and live key epoch."""
        return self._requests.get(scope_id, {})

    def put(self, node_id: str, report: dispatcher.ScopeReport) -> bool:
        """Replace the public keys that a node offers in a scope. Report whether new ones need publishing."""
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
    """Each worker's latest report of its installed keys. `on_change` is called when `changed` has more."""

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
        self.inventories = Inventories(state)
        self.on_change: Callable[[], None] = lambda: None

    def offer(self, node_id: str, report: dispatcher.KeyReport) -> None:
        """Queue a worker's key report for later, because all nodes report together after a rotation step.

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
            is_first_spare = scope.spare_pair_key and node_id not in self.pair_keys.spares(scope_id)
            if self.pair_keys.put(node_id, scope):
                self._changed.add(scope_id)
            known, latest = self._reports.setdefault(scope_id, {}), _ack(scope)
            if known.get(node_id) != latest or is_first_spare:
                known[node_id] = latest
                self._mark_changed(scope_id, node_id, latest)
        self._scopes[node_id] = frozenset(reports)
        self._changed |= self.inventories.put(node_id, report)
        if self._changed:
            self.on_change()

    def forget(self, node_id: str) -> None:
        """Drop the node's report, for example because it starts a new session."""
        self._waiting.pop(node_id, None)
        self.inventories.end_session(node_id)
        for scope_id in self._scopes.pop(node_id, ()):
            self._drop(scope_id, node_id)

    def clear(self) -> None:
        self._waiting.clear()
        self._scopes.clear()
        self._decisive.clear()
        self._changed.update(self._reports)
        self._reports.clear()
        self.inventories.clear()
        self.pair_keys = PairKeyOffers()

    def of(self, scope_id: str) -> Mapping[str, Ack]:
        """Return the workers' current acknowledgements of a scope's keys, by node id."""
        return self._reports.get(scope_id, _NONE)

    def changed(self) -> set[str]:
        """Return the key scopes whose acks changed since the last call. Only the key manager calls this."""
        found, self._changed = self._changed, set()
        return found

    def expect(self, scope_id: str, decisive: str | None) -> None:
        """Mark a key scope as changed only on acks from the node `decisive`, or from any node if it is None.

        A rotation step that waits for a thousand nodes then causes no pass for each of their acks.
        """
        if decisive is None:
            self._decisive.pop(scope_id, None)
        else:
            self._decisive[scope_id] = decisive

    def waiting_for(self, scope_id: str) -> tuple[str, ...]:
        """Return the ids of the holders whose acknowledgement the current rotation step waits for."""
        scope = self._state.get(types.KeyScope, scope_id)
        if scope is None or scope.phase == rotation.STABLE:
            return ()
        deadline_s, reports = rotation.terms_of(self._state.cluster()).deadline_s, self.of(scope_id)
        awaited = standing(scope, holders(self._state, scope_id), deadline_s).awaited(reports)
        return tuple(sorted(rotation.waiting_for(scope, awaited, reports)))

    def _mark_changed(self, scope_id: str, node_id: str, latest: Ack = _NO_ACK) -> None:
        is_request = latest.exhausted or latest.retired
        if is_request or self._decisive.get(scope_id, node_id) == node_id:
            self._changed.add(scope_id)

    def _drop(self, scope_id: str, node_id: str) -> None:
        reports = self._reports[scope_id]
        del reports[node_id]
        self.pair_keys.put(node_id, dispatcher.ScopeReport(scope=scope_id))
        if not reports:
            del self._reports[scope_id]
        self._mark_changed(scope_id, node_id)
