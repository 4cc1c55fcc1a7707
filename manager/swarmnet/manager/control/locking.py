"""Autolock: the swarm's setting, the unlock key, and tracking of which managers have applied them."""

import secrets

from swarmnet.api.v1 import control_pb2 as control
from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.errors import FailedPrecondition
from swarmnet.core.identity.unlock_key import UNLOCK_KEY_BYTES, unlock_key_text
from swarmnet.core.secret import SecretBytes
from swarmnet.core.store.state import Transaction
from swarmnet.manager.ca.cluster_secrets import secrets_of
from swarmnet.manager.control.context import HandlerGroup
from swarmnet.manager.identity import current_caller


def change_lock(transaction: Transaction, request: control.UpdateClusterRequest) -> bool:
    """Apply the request's autolock and unlock key changes, and report whether anything changed.

    Raise FailedPrecondition if it rotates the unlock key while autolock is off.
    """
    cluster = transaction.edit(transaction.cluster())
    autolock = request.autolock if request.HasField("autolock") else cluster.autolock
    if request.rotate_unlock_key and not autolock:
        raise no_unlock_key_error()
    if autolock == cluster.autolock and not request.rotate_unlock_key:
        return False
    cluster.autolock = autolock
    cluster.lock_generation += 1
    transaction.put(cluster)
    cluster_secrets = transaction.edit(secrets_of(transaction))
    cluster_secrets.unlock_key = secrets.token_bytes(UNLOCK_KEY_BYTES) if autolock else b""
    transaction.put(cluster_secrets)
    return True


def no_unlock_key_error() -> FailedPrecondition:
    return FailedPrecondition(
        "no unlock key is set",
        hint="Autolock is off. Run `swarmnet swarm update --autolock` to enable it.",
    )


def lock_status(cluster: types.Cluster, node: types.Node) -> str:
    """Return "current" if a manager's disk uses the latest autolock setting and key, or else "behind".

    Return an empty string for a worker, or if autolock was never enabled.
    """
    if not cluster.lock_generation or node.role != types.ROLE_MANAGER:
        return ""
    return "current" if node.lock_generation >= cluster.lock_generation else "behind"


class LockHandlers(HandlerGroup):
    async def GetUnlockKey(
        self, request: control.GetUnlockKeyRequest, context: object
    ) -> control.GetUnlockKeyResponse:
        transaction = Transaction(self._store.state)
        cluster = transaction.cluster()
        if not cluster.autolock:
            raise no_unlock_key_error()
        await self._record_action("unlock-key-show", self._cluster_subject())
        transaction = Transaction(self._store.state)
        behind = [
            node.hostname for node in transaction.scan(types.Node) if lock_status(cluster, node) == "behind"
        ]
        key = SecretBytes(secrets_of(transaction).unlock_key)
        return control.GetUnlockKeyResponse(unlock_key=unlock_key_text(key), behind=behind)

    async def ReportLock(
        self, request: control.ReportLockRequest, context: object
    ) -> control.ReportLockResponse:
        node_id = current_caller().node_id

        def decide(transaction: Transaction) -> None:
            node = transaction.get(types.Node, node_id)
            if node is not None and node.lock_generation < request.generation:
                changed = transaction.edit(node)
                changed.lock_generation = request.generation
                transaction.put(changed)

        await self._store.transact(decide)
        return control.ReportLockResponse()
