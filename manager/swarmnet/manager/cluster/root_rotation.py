"""Rotation of the cluster's root certificate, as in swarmkit.

    the old root issues
      |  an operator requests a rotation
    the new root issues, cross-signed by the old one
      |  every node uses a certificate from the new root
    the old root is dropped; the join tokens and the endpoint signing key are replaced

All progress is in the replicated state, so any leader can continue. A node counts as rotated once it reports
its new certificate over a connection that uses it. The rotation waits for nodes that are down, but not for
removed ones. It also waits a while for connected clients, and locks out those that have not renewed.
"""

import math
import secrets
import time
from collections.abc import Callable, Collection
from datetime import UTC, datetime
from typing import Final

import structlog

from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.identity.clients import clients
from swarmnet.core.identity.roles import wanted_role
from swarmnet.core.secret import SecretBytes
from swarmnet.core.store.state import Transaction
from swarmnet.core.text.timestamps import seconds, stamp
from swarmnet.manager.ca.authority import Authority
from swarmnet.manager.ca.cluster_secrets import secrets_of
from swarmnet.manager.ca.roots import check_may_certify
from swarmnet.manager.ca.tokens import TOKEN_BYTES
from swarmnet.manager.network.endpoint_keys import replace_endpoint_key

log = structlog.get_logger()

KINDS = (types.Cluster, types.Node)
CLIENT_WAIT_S: Final = 60.0
"""How long after its start a rotation waits for connected clients."""
_CONNECTED_S: Final = 15.0
"""How long a client counts as connected after a call. The Python clients make one every five seconds."""
_POLL_S: Final = 0.5


class Callers:
    """The clients that have called this leader lately, or have a stream open on it."""

    def __init__(self, streaming: Callable[[], Collection[str]]) -> None:
        self._streaming = streaming
        self._called_at: dict[str, float] = {}
        self._since = -math.inf

    def begin(self) -> None:
        """Note that this manager has become the leader. Its predecessor may have had a call from anyone."""
        self._called_at, self._since = {}, time.monotonic()

    def note(self, client_id: str) -> None:
        self._called_at[client_id] = time.monotonic()

    def includes_any(self, ids: Collection[str]) -> bool:
        earliest = time.monotonic() - _CONNECTED_S
        is_recent = any(self._called_at.get(each, self._since) > earliest for each in ids)
        return is_recent or not set(ids).isdisjoint(self._streaming())


def begin(transaction: Transaction, new: Authority, now: float) -> None:
    """Start rotating to a new root, replacing any rotation in progress.

    Passing the current root cancels the rotation, and nodes that have already rotated switch back.
    """
    cluster, held = transaction.edit(transaction.cluster()), transaction.edit(secrets_of(transaction))
    cluster.ClearField("root_rotation")
    cluster.ClearField("unlisted_clients_before")  # a holder of the old root key could backdate a certificate
    held.ClearField("next_root_key_pem")
    if new.digest != cluster.root_digest:
        old_pem = cluster.root_certificate_pem.encode()
        check_may_certify(old_pem, new.root_pem)
        old = Authority.load(old_pem, SecretBytes(held.root_key_pem))
        cross_signed = old.certify(new.root_pem, datetime.fromtimestamp(now, UTC))
        cluster.root_rotation.CopyFrom(
            types.RootRotation(
                root_certificate_pem=new.root_pem.decode(),
                root_digest=new.digest,
                cross_signed_pem=cross_signed.decode(),
                started_at=stamp(now),
            )
        )
        held.next_root_key_pem = new.key_pem.reveal()
    transaction.put(cluster)
    transaction.put(held)


def has_moved(node: types.Node, root_digest: str) -> bool:
    """Report whether all of the node's certificates are issued by the root CA with this digest.

    A node that is changing roles has a second daemon, which may still hold an older certificate.
    """
    return node.certificate_root == root_digest and wanted_role(node) == node.role


def plan(transaction: Transaction, now: float, callers: Callers | None = None) -> float | None:
    """Finish the root CA rotation in progress, if every node has a certificate from the new root."""
    cluster = next(iter(transaction.scan(types.Cluster)), None)
    if cluster is None or not cluster.HasField("root_rotation"):
        return None
    new = cluster.root_rotation
    # `all` makes the commit fail if a node joins concurrently with an old certificate.
    if all(has_moved(node, new.root_digest) for node in transaction.all(types.Node)):
        began = seconds(new.started_at)
        late = [e for e in clients(transaction, now) if not e.removed and seconds(e.renewed_at) < began]
        if began <= now < began + CLIENT_WAIT_S and callers and callers.includes_any([e.id for e in late]):
            return now + _POLL_S
        if late:
            log.warning("root rotation locks out clients", clients=sorted(each.name for each in late))
        _finish(transaction, transaction.edit(cluster))
        replace_endpoint_key(transaction, now)
        log.info("root certificate replaced", old=cluster.root_digest, new=new.root_digest)
    return None


def _finish(transaction: Transaction, cluster: types.Cluster) -> None:
    held = transaction.edit(secrets_of(transaction))
    cluster.root_certificate_pem = cluster.root_rotation.root_certificate_pem
    cluster.root_digest = cluster.root_rotation.root_digest
    cluster.root_issues_since.CopyFrom(cluster.root_rotation.started_at)
    cluster.ClearField("root_rotation")
    held.root_key_pem = held.next_root_key_pem
    held.ClearField("next_root_key_pem")
    held.worker_token_secret, held.manager_token_secret = (secrets.token_bytes(TOKEN_BYTES) for _ in range(2))
    transaction.put(cluster)
    transaction.put(held)
