"""The key manager: makes the epochs of every scope and takes each rotation through its steps."""

from __future__ import annotations

import secrets
from collections.abc import Iterable, Iterator, Mapping
from heapq import nsmallest
from itertools import islice
from typing import Final

import structlog

from swarmnet.api.v1 import store_pb2 as store
from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.limits import (
    EPOCH_SECRET_BYTES,
    KEY_ROTATION_PERIOD_S,
    RETIRE_GRACE_S,
    ROTATION_DEADLINE_S,
)
from swarmnet.core.network.entitlement import holders, may_gossip, may_hold_networks, scopes_of
from swarmnet.core.network.index import EndpointIndex
from swarmnet.core.network.keys import rotation, rotation_budget
from swarmnet.core.network.keys.derivation import GOSSIP_SCOPE
from swarmnet.core.network.keys.rotation import Ack, LastSteps, Step, Terms
from swarmnet.core.store.state import Event, Transaction
from swarmnet.core.text.timestamps import seconds
from swarmnet.manager.loops.loop import Batch
from swarmnet.manager.loops.workqueue import WorkQueue
from swarmnet.manager.network.acks import Acknowledgements, is_up, up
from swarmnet.manager.network.derivations import name_derivation
from swarmnet.manager.network.epoch_pair_keys import Publisher, first_table

log = structlog.get_logger()

KINDS = (types.Cluster, types.Node, types.KeyScope)
"""The kinds that the key manager reads. Its loop must also wake when the endpoint index changes."""
_SCOPES_AT_ONCE: Final = 16
"""Scopes that one pass takes a step further: it holds up everything else on the leader for as long as it
plans."""
_LOOKED_AT_ONCE: Final = 50
"""Scopes that one pass looks at, for the same reason."""
_ASKED_AT_ONCE: Final = 500
"""Scopes that one command asks to rotate. Of a node that has keys of more, all scopes rotate, a few at a
time."""
_FENCED_AT_ONCE: Final = 50
"""Nodes that one command fences: their descriptions can be long."""


def create_scope(transaction: Transaction, scope_id: str, now: float, period_s: float) -> None:
    """A scope with epoch 1 as current: for gossip together with the cluster, else with its network."""
    _put_scope(transaction, rotation.first_epoch(scope_id, now, period_s), create=1)


def replace_keys(transaction: Transaction, scope: types.KeyScope, now: float, period_s: float) -> None:
    """Puts one new epoch in place of all that the scope has, without any step between:
    rotation.fresh_epoch."""
    fresh = rotation.fresh_epoch(scope, now, period_s)
    _put_scope(transaction, fresh, create=fresh.epochs[0].number, before=scope)


def request_rotation(transaction: Transaction, scope_ids: Iterable[str], reason: str) -> tuple[str, ...]:
    """Rotate these scopes now; one that is rotating rotates once more after that. Unknown ids are left out.

    Returns the ids of the scopes found.
    """
    asked = []
    for scope_id in scope_ids:
        if (scope := transaction.get(types.KeyScope, scope_id)) is None:
            continue
        asked.append(scope_id)
        changed = transaction.edit(scope)
        changed.again, changed.again_reason = True, reason
        if changed.phase == rotation.STABLE:
            changed.reason = reason
        transaction.put(changed)
    return tuple(asked)


def request_limited_rotation(
    transaction: Transaction, scope_ids: Iterable[str], reason: str, now: float
) -> None:
    """Rotate these scopes because of something that a worker did, as soon as their rate limits allow."""
    for scope_id in scope_ids:
        if (scope := transaction.get(types.KeyScope, scope_id)) is not None:
            changed = transaction.edit(scope)
            rotation_budget.request(changed, reason, now)
            if changed != scope:
                transaction.put(changed)


def rekey_for_worker(transaction: Transaction, node_id: str, reason: str, now: float) -> bool:
    """Rotate the scopes that a worker holds, within their rate limits.

    Returns False if they are too many for one command; then only the first ones rotate, gossip among them.
    """
    held = sorted(_held_by(transaction, node_id), key=lambda each: (each != GOSSIP_SCOPE, each))
    room = max(1, _ASKED_AT_ONCE - len(transaction.put_objects(types.KeyScope)))
    request_limited_rotation(transaction, held[:room], reason, now)
    return len(held) <= room


def _held_by(transaction: Transaction, node_id: str) -> frozenset[str]:
    """Return the scopes that a worker holds. The command fails if the worker gains another meanwhile."""
    transaction.require_no_new_endpoint(node_id)
    transaction.get(types.Node, node_id)
    return scopes_of(transaction, node_id)


def rekey_without(
    transaction: Transaction, node_id: str, reason: str, *, stays: bool = False
) -> tuple[str, ...]:
    """Rotate every scope that the node has keys of, a manager those of all. One that `stays` keeps gossip's.

    For when it is removed, drained by force or gets another role; call it before that. A task that is
    placed there meanwhile, and gives it another key, has it all decided anew. Returns the scopes that were
    asked; a manager's are asked by the key manager's next passes.
    """
    node = transaction.get(types.Node, node_id)
    if node is not None and node.role == types.ROLE_MANAGER:
        _rekey_all(transaction, reason, keep_gossip=stays)
        return ()
    held = _held_by(transaction, node_id)
    if len(held) + len(transaction.put_objects(types.KeyScope)) > _ASKED_AT_ONCE:  # too much for one command
        _rekey_all(transaction, reason, keep_gossip=stays)
        return ()
    return request_rotation(transaction, sorted(held - {GOSSIP_SCOPE} if stays else held), reason)


def _rekey_all(transaction: Transaction, reason: str, *, keep_gossip: bool) -> None:
    """Have every scope rotate soon; one such request that is under way begins again."""
    cluster = transaction.edit(transaction.cluster())
    keep_gossip &= cluster.rekeying.keep_gossip or not cluster.HasField("rekeying")
    cluster.rekeying.CopyFrom(types.Rekeying(reason=reason, keep_gossip=keep_gossip))
    transaction.put(cluster)


def _rekey_some(transaction: Transaction) -> None:
    """Ask the next few scopes for the rotation that all have to make."""
    cluster = transaction.edit(transaction.cluster())
    asked = cluster.rekeying
    kept = {GOSSIP_SCOPE} if asked.keep_gossip else set()
    ids = (each.meta.id for each in transaction.scan(types.KeyScope) if each.meta.id > asked.after)
    some = nsmallest(_SCOPES_AT_ONCE, (each for each in ids if each not in kept))
    request_rotation(transaction, some, asked.reason)
    if len(some) == _SCOPES_AT_ONCE:
        asked.after = some[-1]
    else:
        cluster.ClearField("rekeying")
    transaction.put(cluster)


def terms_of(cluster: types.Cluster) -> Terms:
    period_s = seconds(cluster.key_rotation_period) or KEY_ROTATION_PERIOD_S
    deadline_s = seconds(cluster.rotation_deadline) or ROTATION_DEADLINE_S
    return Terms(period_s, deadline_s, seconds(cluster.retire_grace) or RETIRE_GRACE_S)


class KeyManager:
    """The queue has scopes."""

    def __init__(self, acks: Acknowledgements) -> None:
        self._acks = acks
        self._queue = WorkQueue(*KINDS, concerned=_concerned, everything=_all_scopes)
        self._last_steps = LastSteps()
        self._publisher = Publisher(acks)
        self._deadline_s = 0.0
        self._endpoints_version = 0

    def plan(self, transaction: Transaction, now: float) -> float | None:
        """Look at some of the scopes that something happened to."""
        if (cluster := next(iter(transaction.scan(types.Cluster)), None)) is None:
            return None
        if cluster.HasField("rekeying"):
            _rekey_some(transaction)
        endpoints = transaction.get_index(EndpointIndex)
        if not self._queue.begin(transaction, now):
            self._queue.add(*endpoints.changed_since(self._endpoints_version))
        self._endpoints_version = endpoints.version
        self._queue.add(*sorted(self._acks.changed()))
        terms = terms_of(cluster)
        if terms.deadline_s < self._deadline_s:  # it counts from now on: all holders are heard out anew
            self._last_steps = LastSteps()
        self._deadline_s = terms.deadline_s
        self._look_at_some(transaction, now, terms)
        return self._queue.rest()

    def _look_at_some(self, transaction: Transaction, now: float, terms: Terms) -> None:
        batch = Batch(_SCOPES_AT_ONCE)
        late, room = dict[str, str](), Batch(_FENCED_AT_ONCE)
        for scope_id in islice(self._queue, _LOOKED_AT_ONCE):
            waited_on = up(holders(transaction, scope_id))
            step = self._advance(transaction, scope_id, waited_on, now, terms=terms, batch=batch)
            if step is not None and step.fence:
                late.update(dict.fromkeys(_few(transaction, step.fence - late.keys(), room), scope_id))
                if step.fence <= late.keys():  # go on without them, before they can register again
                    waited_on -= step.fence
                    self._advance(transaction, scope_id, waited_on, now, terms=terms, batch=batch)
                self._queue.hold(scope_id)
            if batch.full:
                break
        for node_id, scope_id in late.items():
            self._fence(transaction, node_id, scope_id, now, terms)

    def _advance(
        self,
        transaction: Transaction,
        scope_id: str,
        waited_on: frozenset[str],
        now: float,
        *,
        terms: Terms,
        batch: Batch,
    ) -> Step | None:
        """Take all the steps that can be taken now: several only while nobody holds the keys. Returns why
        there are no more; None for a scope that is gone."""
        reports = self._acks.of(scope_id)
        before = transaction.peek(store.ScopeSecrets, scope_id)
        retry_at = self._publisher.publish(transaction, scope_id, waited_on, now)
        taken = 0
        while (scope := transaction.peek(types.KeyScope, scope_id)) is not None:
            step = rotation.advance(scope, waited_on, reports, now, terms, timers=self._last_steps.of(scope))
            if step.scope is None:
                self._acks.expect(scope_id, step.decisive)
                if not taken:
                    self._last_steps.note(scope, step.timers)
                if (held := transaction.peek(store.ScopeSecrets, scope_id)) is not before:
                    batch.add(held or scope)
                elif not taken:
                    self._queue.settle(scope_id, min(step.wake_at, retry_at))
                return step
            if step.cause:
                log.warning(
                    "worker caused a rotation", node=step.cause, scope=scope_id, reason=step.scope.reason
                )
            _put_scope(transaction, step.scope, step.create, spares=self._acks.pair_keys.spares(scope_id))
            batch.add(step.scope)
            taken += 1
        self._last_steps.forget(scope_id)
        self._acks.expect(scope_id, None)
        self._queue.settle(scope_id)
        return None

    def _fence(self, transaction: Transaction, node_id: str, scope_id: str, now: float, terms: Terms) -> None:
        node = transaction.get(types.Node, node_id)
        if node is None:
            return
        if not rekey_for_worker(transaction, node_id, "node fenced", now):
            _rekey_all(transaction, "node fenced", keep_gossip=False)
        changed = transaction.edit(node)
        changed.fenced, changed.state = True, types.NODE_STATE_DOWN
        report = self._acks.of(scope_id).get(node_id, Ack())
        error = report.error or "it did not say why"
        changed.message = (
            f"fenced: no acknowledgement of the key rotation of {_name(transaction, scope_id)} "
            f"within {terms.deadline_s:g} s: {error}"
        )
        transaction.put(changed)


def _few(transaction: Transaction, node_ids: Iterable[str], batch: Batch) -> Iterator[str]:
    """The nodes that the command still has room for."""
    for node_id in sorted(node_ids):
        if batch.full:
            break
        yield node_id
        if (node := transaction.peek(types.Node, node_id)) is not None:
            batch.add(node)


def _concerned(change: Event, transaction: Transaction) -> Iterable[str] | None:
    """Ids of the scopes whose holders, terms or steps are others now."""
    match change.old, change.new:
        case types.Cluster() as old, types.Cluster() as new:
            return () if terms_of(old) == terms_of(new) else None
        case (_, types.KeyScope() as scope) | (types.KeyScope() as scope, None):
            return (scope.meta.id,)
        case (types.Node() | None) as old, (types.Node() | None) as new if _rights(old) != _rights(new):
            known = new if new is not None else old
            return (
                ()
                if known is None
                else (GOSSIP_SCOPE, *transaction.get_index(EndpointIndex).networks_on(known.meta.id))
            )
    return ()


def _rights(node: types.Node | None) -> tuple[bool, ...]:
    """Whether the node's acknowledgement counts, and which keys it may have."""
    if node is None:
        return False, False, False
    return is_up(node), may_gossip(node), may_hold_networks(node)


def _all_scopes(transaction: Transaction) -> Iterable[str]:
    return transaction.ids(types.KeyScope)


def _put_scope(
    transaction: Transaction,
    scope: types.KeyScope,
    create: int,
    before: types.KeyScope | None = None,
    spares: Mapping[str, bytes] | None = None,
) -> None:
    """Put the scope, and keep exactly the secrets of its live epochs. Its epoch `create` is new; 0 = none is.
    `before`: the scope as it was, if that epoch replaces all that it had. `spares`: the holders' pair keys
    for that epoch."""
    if create:
        name_derivation(transaction, scope, create, before)
    transaction.put(scope)
    if (held := transaction.get(store.ScopeSecrets, scope.meta.id)) is None:
        held = store.ScopeSecrets(meta=types.Meta(id=scope.meta.id))
    fresh = secrets.token_bytes(EPOCH_SECRET_BYTES)
    wanted = rotation.kept_secrets(scope, held.secrets, create, fresh)
    if wanted.keys() != held.secrets.keys():
        tables = {number: table for number, table in held.pair_keys.items() if number in wanted}
        former = tables.get(rotation.number_of(scope, types.EPOCH_ROLE_CURRENT), b"")
        if create and (table := first_table(transaction, scope.meta.id, spares or {}, former)):
            tables[create] = table
        transaction.put(store.ScopeSecrets(meta=held.meta, secrets=wanted, pair_keys=tables))


def _name(transaction: Transaction, scope_id: str) -> str:
    network = None if scope_id == GOSSIP_SCOPE else transaction.get(types.Network, scope_id)
    return network.name if network is not None else scope_id
