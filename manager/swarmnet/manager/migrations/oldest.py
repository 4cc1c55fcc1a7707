"""The raise of older state to cluster version OLDEST, and the migrations that precede a leader's loops.

The raise is the leader's first command, because all other code assumes that version. Every other step finds
its work in the state, so a new leader continues it, also in state that the previous release has led.
"""

import secrets
from functools import partial

from swarmnet.api.v1 import store_pb2 as store
from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.compat.version import OLDEST, V0_3
from swarmnet.core.migrations.client_rows import migrate_clients
from swarmnet.core.network.keys.rotation import terms_of
from swarmnet.core.store.calls import ID_KEY_BYTES
from swarmnet.core.store.state import Transaction
from swarmnet.core.text.timestamps import seconds, stamp
from swarmnet.manager.cluster.cluster_version import put_version
from swarmnet.manager.loops.loop import Batch
from swarmnet.manager.network.endpoint_keys import replace_endpoint_key
from swarmnet.manager.network.keymanager import replace_keys
from swarmnet.manager.store import Store


async def migrate(replicated: Store) -> None:
    """Commit the migrations that the state still needs. Raises like `Store.transact`."""
    while replicated.state.cluster() is not None:
        if not await replicated.transact(partial(migrate_some, now=seconds(replicated.now()))):
            return


def migrate_some(transaction: Transaction, now: float) -> bool:
    """Take the next step that fits into a command. Report whether there was one."""
    return (
        raise_to_oldest(transaction, now)
        or migrate_clients(transaction)
        or _mark_fenced_down(transaction)
        or _replace_unpaired_epochs(transaction, now)
    )


def raise_to_oldest(transaction: Transaction, now: float) -> bool:
    """Raise a lower cluster version, whatever the nodes last reported. Report whether anything changed."""
    cluster = transaction.cluster()
    is_older = cluster.cluster_version < OLDEST
    if is_older:
        changed = transaction.edit(cluster)
        if cluster.cluster_version < V0_3:
            changed.unlisted_clients_before.CopyFrom(stamp(now))
        put_version(transaction, changed, OLDEST)
    return _create_id_key(transaction, now) or is_older


def _create_id_key(transaction: Transaction, now: float) -> bool:
    """Create the secret key from which object ids are derived, which state format 1 lacks.

    A worker may hold signatures for ids that it chose earlier, so the endpoint signing key is replaced too.
    """
    held = transaction.get(store.ClusterSecrets, transaction.cluster().meta.id)
    if held is None or held.id_key:
        return False
    changed = transaction.edit(held)
    changed.id_key = secrets.token_bytes(ID_KEY_BYTES)
    transaction.put(changed)
    replace_endpoint_key(transaction, now)
    return True


def _mark_fenced_down(transaction: Transaction) -> bool:
    """Mark down the workers that state formats 1 and 2 fenced. Both end when the worker registers."""
    batch = Batch()
    for node in transaction.scan(types.Node):
        if node.fenced and not batch.full:
            changed = transaction.edit(node)
            changed.fenced, changed.state = False, types.NODE_STATE_DOWN
            transaction.put(changed)
            batch.add(changed)
    return transaction.changed


def _replace_unpaired_epochs(transaction: Transaction, now: float) -> bool:
    """Give new keys, as after a restore, to the scopes in which some nodes share keys instead of pairing."""
    batch, period_s = Batch(), terms_of(transaction.cluster()).period_s
    for scope in transaction.scan(types.KeyScope):
        is_unpaired = any(e.unpaired or e.derivation != types.KEY_DERIVATION_PAIRS for e in scope.epochs)
        if is_unpaired and not batch.full:
            replace_keys(transaction, scope, now, period_s)
            batch.add(transaction.peek(types.KeyScope, scope.meta.id) or scope)
    return transaction.changed
