"""Checks that a registering worker is neither too old for the swarm nor downgrading its keys."""

from __future__ import annotations

from swarmnet.api.v1 import dispatcher_pb2 as dispatcher
from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.compat.features import Feature, is_enabled
from swarmnet.core.compat.version import check_supported, supported_version
from swarmnet.core.errors import PermissionDenied
from swarmnet.core.store.state import Transaction
from swarmnet.manager.cluster.cluster_version import guard_admission


def check_admission(transaction: Transaction, node_id: str, hello: dispatcher.Hello) -> None:
    """Raise FailedPrecondition for a worker below the cluster version, and PermissionDenied for one that
    omits a key which it must have."""
    node = transaction.get(types.Node, node_id)
    if node is None or node.role != types.ROLE_WORKER:
        return
    described = types.Node(data_path_address=hello.data_path_address, pair_key=hello.pair_key)
    described.capabilities.cluster_version = hello.capabilities.cluster_version
    supported = supported_version(described)
    guard_admission(transaction, supported)
    check_supported(transaction, supported, f"worker {hello.hostname}")
    required = is_enabled(transaction, Feature.PAIR_KEYS_REQUIRED)
    for name, stored, sent in (
        ("pair key", node.pair_key, hello.pair_key),
        ("signing key", node.signing_key, hello.signing_key),
    ):
        if (required or stored) and not sent:
            raise PermissionDenied(
                f"worker {hello.hostname} sent no {name}, and may not fall back to keys that other members "
                "can derive: install swarmnet 0.2.0 or later on that host"
            )
