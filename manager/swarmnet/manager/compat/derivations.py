"""The key scheme of each epoch (core/network/keys/derivation.py), which is chosen when the epoch is created.

From cluster version 0.2 on, every new epoch has per-pair keys. Below it, a scope gets them once all managers
support them and all of its holders have a pair key. A scope that has them keeps them: a 0.1.0 worker that
comes later uses the common keys with its peers, and weakens only its own traffic.

The epochs of the scope "gossip" decide the scheme of gossip in all scopes. Each of them lists the workers
without a signing key, because their peers cannot tell.
"""

from typing import Final

from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.compat.features import Feature, is_enabled
from swarmnet.core.network.index import EndpointIndex
from swarmnet.core.network.keys.derivation import GOSSIP_SCOPE
from swarmnet.core.network.keys.entitlement import holders
from swarmnet.core.store.state import State, Transaction

_PAIRS: Final = types.KEY_DERIVATION_PAIRS
_NETWORKS_PER_COMMAND: Final = 500
"""The most networks that one command updates for a node. On others it loses packets until peers get its key.
"""
_SCOPE_BYTES: Final = 256


def set_derivation(
    transaction: Transaction, scope: types.KeyScope, number: int, before: types.KeyScope | None = None
) -> None:
    """Make the new key epoch `number` use per-pair keys, if the scope's nodes support them.

    `before` is the old key scope, if the new epoch replaces all others.
    """
    is_gossip = scope.meta.id == GOSSIP_SCOPE
    unpaired = _workers_without_signing_key(transaction) if is_gossip else []
    if (
        is_enabled(transaction, Feature.PAIR_KEYS_REQUIRED)
        or any(epoch.derivation == _PAIRS for epoch in (before or scope).epochs)
        or (
            is_enabled(transaction, Feature.PAIR_KEYS)
            and (not unpaired if is_gossip else _holders_have_pair_keys(transaction, scope.meta.id))
        )
    ):
        (new,) = (epoch for epoch in scope.epochs if epoch.number == number)
        new.derivation = _PAIRS
        new.unpaired.extend(unpaired)


def _holders_have_pair_keys(transaction: Transaction, network_id: str) -> bool:
    return all(node.pair_key for node in holders(transaction, network_id))


def _workers_without_signing_key(transaction: Transaction) -> list[str]:
    return sorted(node.meta.id for node in holders(transaction, GOSSIP_SCOPE) if _lacks_signing_key(node))


def _lacks_signing_key(node: types.Node) -> bool:
    """Report whether the node has registered without a signing key."""
    return bool(node.address) and not node.signing_key


def list_if_unsigned(transaction: Transaction, node: types.Node) -> None:
    """Record in the gossip key epochs that the node has no signing key, if so, to inform its peers."""
    scope = transaction.get(types.KeyScope, GOSSIP_SCOPE) if _lacks_signing_key(node) else None
    if scope is None or all(
        epoch.derivation != _PAIRS or node.meta.id in epoch.unpaired for epoch in scope.epochs
    ):
        return
    changed = transaction.edit(scope)
    for epoch in changed.epochs:
        if epoch.derivation == _PAIRS and node.meta.id not in epoch.unpaired:
            epoch.unpaired.append(node.meta.id)
    transaction.put(changed)


def keep_unpaired(transaction: Transaction, node_id: str) -> None:
    """Keep a worker upgraded from 0.1.0 on network-wide keys, not per-pair ones, in existing epochs."""
    transaction.require_no_new_endpoint(node_id)
    for network_id in sorted(transaction.get_index(EndpointIndex).networks_on(node_id))[
        :_NETWORKS_PER_COMMAND
    ]:
        scope = transaction.get(types.KeyScope, network_id)
        if scope is None or not any(epoch.derivation == _PAIRS for epoch in scope.epochs):
            continue
        changed = transaction.edit(scope)
        for epoch in changed.epochs:
            if epoch.derivation == _PAIRS and node_id not in epoch.unpaired:
                epoch.unpaired.append(node_id)
        if changed != scope:
            transaction.put(changed)


def size_of_unpaired(state: State, node_id: str) -> int:
    """Return an upper bound on the bytes that `keep_unpaired` adds to a Raft command for this node."""
    return _SCOPE_BYTES * min(len(state.get_index(EndpointIndex).networks_on(node_id)), _NETWORKS_PER_COMMAND)
