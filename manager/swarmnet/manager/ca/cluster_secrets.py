"""The swarm's secrets in the state: the keys of its CA and of endpoints, its join tokens, its unlock key."""

from __future__ import annotations

from swarmnet.api.v1 import store_pb2 as store
from swarmnet.core.store.state import Transaction


def secrets_of(transaction: Transaction) -> store.ClusterSecrets:
    """The secrets, as a precondition: what was decided on former ones is decided anew."""
    held = transaction.get(store.ClusterSecrets, transaction.cluster().meta.id)
    assert held is not None, "a cluster without its secrets"
    return held
