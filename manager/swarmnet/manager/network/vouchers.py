"""What the managers vouch for of each worker's keys (core/network/keys/vouchers.py): made when it is first
asked for."""

from __future__ import annotations

from swarmnet.api.v1 import store_pb2 as store
from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.network.keys.vouchers import vouch
from swarmnet.core.secret import SecretBytes
from swarmnet.core.store.state import State


class Vouchers:
    """A voucher is kept as long as the node has these keys, and the managers theirs."""

    def __init__(self, state: State) -> None:
        self._state = state
        self._cached: dict[str, tuple[tuple[bytes, ...], bytes]] = {}

    def forget(self, node_id: str) -> None:
        self._cached.pop(node_id, None)

    def of(self, node: types.Node) -> bytes:
        """The node's voucher; empty for a node whose release has no such keys."""
        cluster = self._state.cluster()
        if cluster is None or not node.pair_key or not node.signing_key:
            return b""
        made_of = (cluster.endpoint_public_key, node.pair_key, node.signing_key)
        known, voucher = self._cached.get(node.meta.id, ((), b""))
        if known != made_of:
            held = self._state.get(store.ClusterSecrets, cluster.meta.id)
            if held is None or not held.endpoint_private_key:
                return b""
            key = SecretBytes(held.endpoint_private_key)
            voucher = vouch(key, node.meta.id, node.pair_key, node.signing_key)
            self._cached[node.meta.id] = made_of, voucher
        return voucher
