"""Access to the cluster's secrets: CA key, endpoint signing key, join tokens and unlock key."""

from swarmnet.api.v1 import store_pb2 as store
from swarmnet.core.store.state import Transaction


def secrets_of(transaction: Transaction) -> store.ClusterSecrets:
    """Return the cluster's secrets. The commit is rejected if they change first."""
    held = transaction.get(store.ClusterSecrets, transaction.cluster().meta.id)
    assert held is not None, "a cluster without its secrets"
    return held
