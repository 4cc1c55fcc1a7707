"""A manager that becomes the only one: of a swarm that lost its majority, or of one that is restored.

Either way the state may be older than what the workers have seen, and the other managers have all its
secrets. So these are taken out, and every key is replaced by a new one that no node has ever used.
"""

from __future__ import annotations

import asyncio
import secrets
import socket
import time
from collections.abc import Callable
from dataclasses import dataclass
from typing import Final

import structlog
from google.protobuf.message import DecodeError

from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.backup import Backup
from swarmnet.core.compat.version import CURRENT, check_supported
from swarmnet.core.errors import FailedPrecondition, InvalidArgument
from swarmnet.core.identity.clients import remove_all_clients
from swarmnet.core.identity.listed_keys import mark_keys_stale
from swarmnet.core.ids import make_id
from swarmnet.core.schema import new_state
from swarmnet.core.secret import SecretBytes
from swarmnet.core.store.state import Applied, State, Transaction
from swarmnet.core.text.timestamps import stamp
from swarmnet.manager.active import ActiveManager
from swarmnet.manager.ca.cluster_secrets import secrets_of
from swarmnet.manager.ca.files import ManagerFiles
from swarmnet.manager.ca.roots import issuing
from swarmnet.manager.ca.tokens import TOKEN_BYTES
from swarmnet.manager.cluster.init_and_join import FIRST_LEAD_S, own_credentials
from swarmnet.manager.cluster.stranded_workers import strand_workers
from swarmnet.manager.network.allocator import next_node_index
from swarmnet.manager.network.endpoint_keys import replace_endpoint_key
from swarmnet.manager.network.keymanager import replace_keys, terms_of
from swarmnet.manager.raft import entries
from swarmnet.manager.raft.status import RaftStatus
from swarmnet.manager.raft.storage import directory
from swarmnet.manager.settings import Settings

log = structlog.get_logger()
_UNCONFIRMED: Final = (
    "the swarm was restored from a backup, which does not know whether this worker was removed since: "
    "`swarmnet node update --availability active` lets it in again"
)


@dataclass(frozen=True, slots=True)
class ForcedCluster:
    """`last_index`: where the journal ended before; `removed`: hostnames of the other managers."""

    last_index: int
    removed: tuple[str, ...]


def become_only_manager(
    state: State,
    me: types.Node,
    now: float,
    index: int,
    change: Callable[[Transaction], None] = lambda _: None,
) -> None:
    """Leave `me` as the only manager and replace all keys, as of `index`. `change` is made with it."""
    transaction = Transaction(state)
    _take_over(transaction, me)
    mark_keys_stale(transaction)
    change(transaction)
    replace_endpoint_key(transaction, now, older_state=True)
    period_s = terms_of(transaction.cluster()).period_s
    for scope in transaction.scan(types.KeyScope):
        replace_keys(transaction, scope, now, period_s)
    command = transaction.command(stamp(now))
    assert command is not None, "keys to replace"
    outcome = state.apply(index, command.SerializeToString())
    assert isinstance(outcome, Applied), "nobody else changes the state here"


def other_managers(state: State, node_id: str) -> tuple[str, ...]:
    """Hostnames of all managers but this one."""
    return tuple(
        node.hostname
        for node in state.all(types.Node)
        if node.role == types.ROLE_MANAGER and node.meta.id != node_id
    )


def _take_over(transaction: Transaction, me: types.Node) -> None:
    told = {each.address for each in transaction.scan(types.Node) if each.role == types.ROLE_MANAGER}
    strand_workers(transaction, told, [me.address])
    for node in transaction.scan(types.Node):
        if node.role == types.ROLE_MANAGER and node.meta.id != me.meta.id:
            transaction.remove(node)
    known = transaction.get(types.Node, me.meta.id)
    changed = transaction.edit(me if known is None else known)
    if known is None:
        changed.index = next_node_index(transaction)
    changed.address, changed.bootstrap_address = me.address, me.bootstrap_address
    changed.capabilities.cluster_version = CURRENT
    changed.role, changed.desired_role = me.role, types.ROLE_UNSPECIFIED  # whatever was on its way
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
    """The state that this manager, whose Raft is stopped, would start with. Blocks.

    SwarmnetError when there is none, or a damaged one.
    """
    stored = directory.open_existing(settings.raft_dir, kek)
    try:
        return _state_of(stored)
    finally:
        stored.close()


# A lost majority


async def check_majority_lost(active: ActiveManager) -> RaftStatus:
    """Raft's status, if nobody leads. FailedPrecondition while a manager leads, or while the others listen
    to another host with this manager's identity: nothing is lost then."""
    if active.is_duplicate():
        raise FailedPrecondition(
            active.blocked_reason(), hint="Nothing is lost: the swarm has that other manager."
        )
    status = await active.peers.raft().status()
    if status.leader_id is not None:
        raise FailedPrecondition(
            f"the swarm has a leader, {status.leader_id}: its majority is not lost",
            hint="Take managers that are gone out with `swarmnet node rm --force`; new ones can join then.",
        )
    return status


def force_new_cluster(settings: Settings, node_id: str, kek: SecretBytes) -> ForcedCluster:
    """Make this manager, whose Raft is stopped, the only member of its swarm. Blocks.

    Killed at any instant it was done wholly or not at all. Internal for a damaged directory, OSError for a
    full disk: nothing has changed then.
    """
    stored = directory.open_existing(settings.raft_dir, kek)
    try:
        state = _state_of(stored)
        removed, last_index = other_managers(state, node_id), stored.journal.last.index
        become_only_manager(state, _this_manager(settings, node_id), time.time(), last_index + 2)
        directory.restart_from(stored, settings.member(node_id), state.freeze()(), state.index)
    finally:
        stored.close()
    return ForcedCluster(last_index, removed)


def _state_of(stored: directory.Storage) -> State:
    """The state that the snapshot and all of the journal make, agreed on or not."""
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
        except Exception:  # as RaftNode has it: a command that cannot be applied changes nothing
            log.exception("a command could not be applied", index=entry.index)
    return state


# A backup


async def restore_swarm(
    settings: Settings, files: ManagerFiles, backup: Backup, *, keep_workers: bool
) -> tuple[ActiveManager, tuple[str, ...]]:
    """Makes a swarm of this one manager; returns it, and the hostnames of the managers in the backup. The
    identity is saved last: before, there is nothing to start from."""
    if time.time() < backup.header.created_at.ToSeconds():
        raise FailedPrecondition(
            f"the backup was made at {backup.header.created_at.ToJsonString()}, and this host's clock is not "
            "there yet",
            hint="Set the clock. New keys are numbered by it, so that none has the number of an older one.",
        )
    files.begin()
    state = _state_in(backup)
    transaction = Transaction(state)
    node_id = make_id(secrets.token_bytes(16))
    cluster, known = transaction.cluster(), secrets_of(transaction)
    if cluster.autolock:
        files.lock.make(cluster.lock_generation, SecretBytes(known.unlock_key))
    by = issuing(cluster, known)
    credentials = own_credentials(by, node_id, cluster.meta.id)
    removed = other_managers(state, node_id)
    change = revoke_credentials if keep_workers else revoke_credentials_and_workers
    await asyncio.to_thread(_write_log, settings, files, state, node_id, change)
    active = ActiveManager(settings, files, credentials)
    await active.start()
    try:
        await active.wait_until_leading(FIRST_LEAD_S)
        files.save(active.credentials)
    except BaseException:
        await active.stop()
        raise
    return active, removed


def revoke_credentials(transaction: Transaction) -> None:
    """Replaces the join tokens and removes all clients. Since the backup a token may have been replaced
    because somebody knew it, and a client removed."""
    remove_all_clients(transaction)
    held = transaction.edit(secrets_of(transaction))
    held.worker_token_secret, held.manager_token_secret = (secrets.token_bytes(TOKEN_BYTES) for _ in range(2))
    transaction.put(held)


def revoke_credentials_and_workers(transaction: Transaction) -> None:
    """Revoke credentials, and mark all workers as unconfirmed: any of them may have been removed since the
    backup, so an operator must confirm each."""
    revoke_credentials(transaction)
    for node in transaction.scan(types.Node):
        if node.role == types.ROLE_WORKER:
            changed = transaction.edit(node)
            changed.unconfirmed, changed.state = True, types.NODE_STATE_UNKNOWN
            changed.stranded = transaction.cluster().stranded
            changed.message = _UNCONFIRMED
            transaction.put(changed)


def unconfirmed_workers(state: State) -> list[str]:
    """Hostnames of the workers that wait for an operator's word."""
    return sorted(node.hostname for node in state.all(types.Node) if node.unconfirmed)


def _write_log(
    settings: Settings,
    files: ManagerFiles,
    state: State,
    node_id: str,
    change: Callable[[Transaction], None],
) -> None:
    me = _this_manager(settings, node_id)
    become_only_manager(state, me, time.time(), state.index + 2, change)
    member = settings.member(node_id)
    directory.create_from(settings.raft_dir, files.lock.keks()[-1], member, state.freeze()(), state.index)


def _state_in(backup: Backup) -> State:
    state = new_state()
    try:
        state.restore(backup.state)
    except DecodeError:
        state = new_state()
    if state.cluster() is None:
        raise InvalidArgument(
            "the backup opens, but holds no swarm",
            hint="Restore it with the version of swarmnet that made it, or take another backup.",
        )
    check_supported(state, CURRENT, "this manager")
    return state
