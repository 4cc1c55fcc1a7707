"""The identity that a manager's state directory makes, also when a part of the directory is lost.

The replicated state has the root's key, so a manager that can open its state can make its own certificate
anew: after an absence longer than the certificate's life, and when `certificates/` is gone. It certifies the
key that it had, which the state lists. Whether the node is still a manager is for the others to say.
"""

from __future__ import annotations

from contextlib import suppress
from datetime import datetime

import structlog

from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.errors import FailedPrecondition, Internal, SwarmnetError
from swarmnet.core.secret import SecretBytes
from swarmnet.core.store.state import State, Transaction
from swarmnet.host.node.identity import Identity
from swarmnet.manager.ca.cluster_secrets import secrets_of
from swarmnet.manager.ca.files import ManagerFiles
from swarmnet.manager.ca.roots import issuing
from swarmnet.manager.cluster.init_and_join import own_credentials
from swarmnet.manager.cluster.recovery import state_on_disk
from swarmnet.manager.raft.storage import directory
from swarmnet.manager.settings import Settings

log = structlog.get_logger()


def own_identity(settings: Settings, files: ManagerFiles, now: datetime) -> Identity | None:
    """The identity of this state directory, made anew if it is lost or has expired. None for a directory
    without a swarm's state. Blocks.

    FailedPrecondition if the state cannot be used: nothing in it has changed, and nothing may take its place
    unasked. SwarmLocked before it is unlocked.
    """
    kept, why = _stored_identity(files)
    if kept is not None and kept.is_valid(now):
        files.remember(kept.node_id)
        if files.spare_key() is None:  # releases 0.1.0 and 0.2.0 kept none
            with suppress(OSError):  # on a full disk it is written at the next start
                files.save(kept)
        return kept
    if not why and not directory.has_log(settings.raft_dir) and not files.node_id():
        return None
    try:
        fresh = _made_anew(settings, files, kept.key if kept is not None else None)
    except (SwarmnetError, OSError) as error:
        raise _unusable(settings, why, error) from error
    if fresh is None:
        return None
    files.save(fresh)
    log.warning("certificate made anew from the state", node=fresh.node_id, reason=why or "it was lost")
    return fresh


def _stored_identity(files: ManagerFiles) -> tuple[Identity | None, str]:
    """The identity on disk, and what is wrong with it; neither when there is none."""
    try:
        kept = files.load()
    except Internal as error:
        return None, error.message
    return kept, f"it expired at {kept.expires_at():%Y-%m-%d %H:%M} UTC" if kept is not None else ""


def _made_anew(settings: Settings, files: ManagerFiles, key: SecretBytes | None) -> Identity | None:
    """A new identity from the state; None for what an interrupted `init` or `join` left: a log without a
    swarm in it."""
    if not files.lock.exists:
        raise FailedPrecondition(f"the key file {files.lock.path} is missing")
    state = state_on_disk(settings, directory.find_kek(settings.raft_dir, files.lock.keks()))
    if state.cluster() is None:
        return None
    transaction = Transaction(state)
    cluster = transaction.cluster()
    node_id = files.node_id() or _by_address(state, settings.address)
    return own_credentials(
        issuing(cluster, secrets_of(transaction)), node_id, cluster.meta.id, key or files.spare_key()
    )


def _by_address(state: State, address: str) -> str:
    """Only its address tells a manager from the others: to take the identity of another one would be worse
    than to have none."""
    managers = [node for node in state.all(types.Node) if node.role == types.ROLE_MANAGER]
    mine = [node.meta.id for node in managers if node.address == address or len(managers) == 1]
    if len(mine) != 1:
        raise FailedPrecondition(
            f"none of the swarm's managers is known at {address}, so this may be any of them"
        )
    return mine[0]


def _unusable(settings: Settings, why: str, error: SwarmnetError | OSError) -> FailedPrecondition:
    """With the error's own advice, if it has any: what helps against a lost key harms a lost log."""
    lost = f"cannot be used: {why}" if why else "is lost"
    message, hint = (error.message, error.hint) if isinstance(error, SwarmnetError) else (str(error), "")
    return FailedPrecondition(
        f"this manager's certificate {lost}; the state in {settings.state_dir} cannot make another: "
        f"{message}",
        hint=hint
        or "Put back what is missing, or set the host's clock if it is wrong, and start swarmnet-manager "
        "again. If that cannot be and other managers run, remove this one there with `swarmnet node rm "
        "--force`. Once that is done, erase its state here with `swarmnet swarm leave --force`, and join "
        "again.",
    )
