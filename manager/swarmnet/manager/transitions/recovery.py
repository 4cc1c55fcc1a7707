"""Disaster recovery: `--force-new-cluster` after the quorum is lost, and restore from a backup.

In both cases the state may be older than what the workers have seen, and the other managers know all its
secrets. So those managers are removed, and every key is replaced with one that no node has used.
"""

import asyncio
import secrets
import socket
import time
import traceback
from collections.abc import Callable
from dataclasses import dataclass
from typing import Final

import structlog

from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.backup import Backup
from swarmnet.core.compat.version import CURRENT, check_supported
from swarmnet.core.errors import FailedPrecondition, InvalidArgument
from swarmnet.core.identity.clients import remove_all_clients
from swarmnet.core.identity.listed_keys import mark_keys_stale
from swarmnet.core.identity.node_status import set_node_message
from swarmnet.core.identity.unlock_key import UNLOCK_KEY_BYTES
from swarmnet.core.ids import make_id
from swarmnet.core.network.changes.encrypting import needs_esp
from swarmnet.core.network.keys.rotation import terms_of
from swarmnet.core.orchestrator.mounts import local_volumes
from swarmnet.core.orchestrator.placement import is_on_node
from swarmnet.core.orchestrator.slots.volumes.homes import Homes
from swarmnet.core.orchestrator.storage import writable_mounts
from swarmnet.core.schema import new_state
from swarmnet.core.secret import SecretBytes
from swarmnet.core.store.state import Applied, State, Transaction
from swarmnet.core.text.timestamps import stamp
from swarmnet.host.node.identity import Identity
from swarmnet.manager.active import ActiveManager
from swarmnet.manager.ca.cluster_secrets import secrets_of
from swarmnet.manager.ca.files import ManagerFiles
from swarmnet.manager.ca.roots import issuing
from swarmnet.manager.ca.tokens import TOKEN_BYTES
from swarmnet.manager.cluster.stranded_workers import strand_workers
from swarmnet.manager.migrations.oldest import raise_to_oldest
from swarmnet.manager.network.allocator import next_node_index
from swarmnet.manager.network.endpoint_keys import replace_endpoint_key
from swarmnet.manager.network.inventories import forget_last_networks
from swarmnet.manager.network.keymanager import replace_keys
from swarmnet.manager.raft import entries
from swarmnet.manager.raft.status import RaftStatus
from swarmnet.manager.raft.storage import directory
from swarmnet.manager.settings import Settings
from swarmnet.manager.transitions.init_and_join import FIRST_LEAD_S, own_credentials

log = structlog.get_logger()
_UNCONFIRMED: Final = (
    "the swarm was restored from a backup, and this worker may have been removed since: run "
    "`swarmnet node update --availability active` to admit it"
)


@dataclass(frozen=True, slots=True)
class ForcedCluster:
    """The result of `--force-new-cluster`: the journal's previous last index, and the removed managers'
    names.
    """

    last_index: int
    removed: tuple[str, ...]


def become_only_manager(
    state: State,
    me: types.Node,
    now: float,
    index: int,
    change: Callable[[Transaction], None] = lambda _: None,
) -> None:
    """Make `me` the only manager and replace all keys, in one command applied locally at Raft index `index`.

    `change` may add further writes to that command.
    """
    transaction = Transaction(state)
    raise_to_oldest(transaction, now)
    _replace_managers(transaction, me)
    mark_keys_stale(transaction)
    forget_last_networks(transaction)
    _mark_running_tasks(transaction)
    _await_volumes(transaction, now)
    change(transaction)
    replace_endpoint_key(transaction, now, older_state=True)
    period_s = terms_of(transaction.cluster()).period_s
    for scope in transaction.scan(types.KeyScope):
        replace_keys(transaction, scope, now, period_s)
    command = transaction.command(stamp(now))
    assert command is not None, "keys to replace"
    outcome = state.apply(index, command.SerializeToString())
    assert isinstance(outcome, Applied), "no concurrent writer exists"
    state.touch_all_tables()
    state.get_index(Homes).mark_recovered()


def _await_volumes(transaction: Transaction, now: float) -> None:
    """Mark the workers' reports of their volumes as outdated."""
    for node in transaction.scan(types.Node):
        if node.role == types.ROLE_WORKER:
            changed = transaction.edit(node)
            changed.volumes_awaited = not node.capabilities.network_only
            changed.ClearField("recovered_in_use")
            changed.ClearField("recovered_running")
            changed.recovered_at.CopyFrom(stamp(now))
            transaction.put(changed)


def _mark_running_tasks(transaction: Transaction) -> None:
    """Tell workers which tasks have started, since they may have ended and forgotten them by now."""
    for task in transaction.scan(types.Task):
        # One that was about to start could otherwise do so on a copy that its slot has left since, or
        # beside its slot's later task.
        spec = (transaction.peek(types.Service, task.service_id) or task).spec
        is_guarded = spec.stateful and writable_mounts(task.spec)
        may_have_moved = is_on_node(task) and (local_volumes(task.spec) or is_guarded)
        if (
            task.service_id
            and (task.state == types.TASK_STATE_RUNNING or may_have_moved)
            and not task.spec.mesh
        ):
            changed = transaction.edit(task)
            changed.restored = True
            transaction.put(changed)


def _unused_index(last_index: int) -> int:
    """Return the Raft index at which a recovered swarm continues: the Unix time in milliseconds.

    Clients may hold watch positions and object versions from the lost end of the log. Skipping those indexes
    makes them fail instead of matching other changes.
    """
    return max(last_index + 2, time.time_ns() // 10**6)


def other_managers(state: State, node_id: str) -> tuple[str, ...]:
    """Return the hostnames of all managers except this one."""
    return tuple(
        node.hostname
        for node in state.all(types.Node)
        if node.role == types.ROLE_MANAGER and node.meta.id != node_id
    )


def _replace_managers(transaction: Transaction, me: types.Node) -> None:
    known_addresses = {
        each.address for each in transaction.scan(types.Node) if each.role == types.ROLE_MANAGER
    }
    strand_workers(transaction, known_addresses, [me.address])
    for node in transaction.scan(types.Node):
        if node.role == types.ROLE_MANAGER and node.meta.id != me.meta.id:
            transaction.remove(node)
    known = transaction.get(types.Node, me.meta.id)
    changed = transaction.edit(me if known is None else known)
    if known is None:
        changed.index = next_node_index(transaction)
    changed.address, changed.bootstrap_address = me.address, me.bootstrap_address
    changed.capabilities.cluster_version = CURRENT
    changed.role, changed.desired_role = me.role, types.ROLE_UNSPECIFIED  # cancel any pending role change
    transaction.put(changed)


def _this_manager(settings: Settings, node_id: str) -> types.Node:
    return types.Node(
        meta=types.Meta(id=node_id),
        role=types.ROLE_MANAGER,
        hostname=socket.gethostname(),
        address=settings.address,
        bootstrap_address=settings.bootstrap_address,
    )


def state_on_disk(settings: Settings, kek: SecretBytes) -> State:
    """Load the replicated state from a stopped manager's Raft directory. Blocks.

    Raise SwarmnetError if it is missing or damaged.
    """
    stored = directory.open_existing(settings.raft_dir, kek)
    try:
        return _state_of(stored)
    finally:
        stored.close()


# Lost quorum


async def check_majority_lost(active: ActiveManager) -> RaftStatus:
    """Return Raft's status if the quorum is lost.

    Raise FailedPrecondition if there is a leader, or if this manager is a duplicate of one that is in use.
    """
    if active.is_duplicate():
        raise FailedPrecondition(
            active.blocked_reason(), hint="Nothing is lost: the swarm has that other manager."
        )
    status = await active.peers.raft().status()
    if status.leader_id is not None:
        raise FailedPrecondition(
            f"the swarm has a leader, {status.leader_id}: its majority is not lost",
            hint="Remove lost managers with `swarmnet node rm --force`, then join new ones.",
        )
    return status


def force_new_cluster(settings: Settings, node_id: str, kek: SecretBytes) -> ForcedCluster:
    """Rewrite a stopped manager's Raft directory so that it is the only member. Blocks, and is atomic.

    Raise Internal for a damaged directory and OSError for a full disk, with nothing changed.
    """
    stored = directory.open_existing(settings.raft_dir, kek)
    try:
        state = _state_of(stored)
        removed, last_index = other_managers(state, node_id), stored.journal.last.index
        become_only_manager(state, _this_manager(settings, node_id), time.time(), _unused_index(last_index))
        directory.restart_from(stored, settings.member(node_id), state.freeze()(), state.index)
    finally:
        stored.close()
    return ForcedCluster(last_index, removed)


def _state_of(stored: directory.Storage) -> State:
    """Build the state from the snapshot and all journal entries, including uncommitted ones."""
    state, covered = new_state(), entries.FIRST_INDEX
    if stored.snapshot is not None:
        state.restore(stored.snapshot.state)
        covered = stored.snapshot.last.index
    for entry in stored.journal.entries:
        if entry.index <= covered or entry.command[0] != entries.COMMAND:
            continue
        content = entries.decode_payload(entry.command[1:])
        assert isinstance(content, bytes), "the kind of the entry says so"
        try:
            state.apply(entry.index, content)
        except Exception:  # as in RaftNode, a command that cannot be applied changes nothing
            log.exception("a command could not be applied", index=entry.index)
    return state


# Restore from a backup


@dataclass(frozen=True, slots=True, repr=False)
class _Restored:
    """Everything that a restore writes, and the hostnames of the managers that it removes."""

    credentials: Identity
    lock: tuple[int, SecretBytes] | None
    """The generation and the unlock key of an autolocked swarm."""
    snapshot: bytes
    index: int
    removed: tuple[str, ...]


async def restore_swarm(
    settings: Settings, files: ManagerFiles, backup: Backup, *, keep_workers: bool
) -> tuple[ActiveManager, tuple[str, ...]]:
    """Restore a backup as a swarm with this one manager. Return it and the hostnames of the removed managers.

    Call `files.begin` first. The identity is saved last, so an interrupted attempt is discarded.
    """
    change = revoke_credentials if keep_workers else revoke_credentials_and_workers
    try:
        restored = await asyncio.to_thread(_plan_restore, settings, backup, change)
    except FailedPrecondition, MemoryError:
        raise
    except Exception as error:  # the store trusts its objects, so a bad one can fail in any way
        raise _unreadable(error) from None
    await asyncio.to_thread(_write_restored, settings, files, restored)
    active = ActiveManager(settings, files, restored.credentials)
    await active.start()
    try:
        await active.wait_until_leading(FIRST_LEAD_S)
        files.save(active.credentials)
    except BaseException:
        await active.stop()
        raise
    return active, restored.removed


def revoke_credentials(transaction: Transaction) -> None:
    """Replace the join tokens and remove all clients, since any of them may have been revoked after the
    backup.
    """
    remove_all_clients(transaction)
    held = transaction.edit(secrets_of(transaction))
    held.worker_token_secret, held.manager_token_secret = (secrets.token_bytes(TOKEN_BYTES) for _ in range(2))
    transaction.put(held)


def revoke_credentials_and_workers(transaction: Transaction) -> None:
    """Revoke credentials as `revoke_credentials` does, and mark all workers as unconfirmed.

    Any worker may have been removed after the backup, so an operator must confirm each.
    """
    revoke_credentials(transaction)
    for node in transaction.scan(types.Node):
        if node.role == types.ROLE_WORKER:
            changed = transaction.edit(node)
            changed.unconfirmed, changed.state = True, types.NODE_STATE_UNKNOWN
            changed.stranded = transaction.cluster().stranded
            set_node_message(changed, _UNCONFIRMED)
            transaction.put(changed)


def unconfirmed_workers(state: State) -> list[str]:
    """Return the hostnames of the workers that an operator has yet to confirm after a restore."""
    return sorted(node.hostname for node in state.all(types.Node) if node.unconfirmed)


def unencrypted_networks(state: State) -> list[str]:
    """Return the names of the networks that may have been encrypted after the backup."""
    return sorted(each.name for each in state.all(types.Network) if not needs_esp(each))


def _plan_restore(settings: Settings, backup: Backup, change: Callable[[Transaction], None]) -> _Restored:
    """Compute the restored swarm in memory, so that an unusable backup fails before anything is written."""
    made_at = backup.header.created_at.ToJsonString()
    if time.time() < backup.header.created_at.ToSeconds():
        raise FailedPrecondition(
            f"the backup was made at {made_at}, which is later than this host's clock",
            hint="Correct the clock. New key epochs are numbered by it, so that they never repeat "
            "older ones.",
        )
    state = new_state()
    state.restore(backup.state)
    check_supported(state, CURRENT, "this manager")
    transaction = Transaction(state)
    cluster, known = transaction.cluster(), secrets_of(transaction)
    if cluster.autolock and len(known.unlock_key) != UNLOCK_KEY_BYTES:
        raise ValueError("invalid unlock key")
    lock = (cluster.lock_generation, SecretBytes(known.unlock_key)) if cluster.autolock else None
    node_id = make_id(secrets.token_bytes(16))
    credentials = own_credentials(issuing(cluster, known), node_id, cluster.meta.id)
    removed = other_managers(state, node_id)
    me = _this_manager(settings, node_id)
    become_only_manager(state, me, time.time(), _unused_index(state.index), change)
    return _Restored(credentials, lock, state.freeze()(), state.index, removed)


def _unreadable(error: Exception) -> InvalidArgument:
    """Return the error for a backup's bad content. It omits the text of `error`, which may quote a secret."""
    step = traceback.extract_tb(error.__traceback__)[-1].name
    return InvalidArgument(
        f"the backup was decrypted, but contains no readable swarm state ({type(error).__name__} in {step})",
        hint="Restore it with the version of swarmnet that made it, or use another backup.",
    )


def _write_restored(settings: Settings, files: ManagerFiles, restored: _Restored) -> None:
    if restored.lock is not None:
        files.lock.make(*restored.lock)
    member, kek = settings.member(restored.credentials.node_id), files.lock.keks()[-1]
    directory.create_from(settings.raft_dir, kek, member, restored.snapshot, restored.index)
