"""Loads a manager's identity from its state directory, and reissues a lost or expired certificate.

The replicated state holds the root key, so a manager that can open its state can sign its own certificate. It
certifies its previous private key, which the state lists. The other managers still decide whether the node is
a member.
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
    """Return this manager's identity, reissued if lost or expired, or None if it is in no swarm. Blocks.

    Raise SwarmLocked while locked. Raise FailedPrecondition, and change nothing, if the state is unusable.
    """
    stored, why = _stored_identity(files)
    if stored is not None and stored.is_valid(now):
        files.remember(stored.node_id)
        if files.spare_key() is None:  # releases 0.1.0 and 0.2.0 kept none
            with suppress(OSError):  # on a full disk, retry at the next start
                files.save(stored)
        return stored
    if not why and not directory.has_log(settings.raft_dir) and not files.node_id():
        return None
    try:
        reissued = _reissue(settings, files, stored.key if stored is not None else None)
    except (SwarmnetError, OSError) as error:
        raise _unusable(settings, why, error) from error
    if reissued is None:
        return None
    files.save(reissued)
    log.warning(
        "certificate reissued from the local state", node=reissued.node_id, reason=why or "it was lost"
    )
    return reissued


def _stored_identity(files: ManagerFiles) -> tuple[Identity | None, str]:
    """Load the manager's identity, or None, with the reason to report if its certificate must be reissued."""
    try:
        stored = files.load()
    except Internal as error:
        return None, error.message
    return stored, f"it expired at {stored.expires_at():%Y-%m-%d %H:%M} UTC" if stored is not None else ""


def _reissue(settings: Settings, files: ManagerFiles, key: SecretBytes | None) -> Identity | None:
    """Sign a new certificate for this manager with the root key in its local state.

    Return None if an interrupted init or join left no cluster.
    """
    if not files.lock.exists:
        raise FailedPrecondition(f"the key file {files.lock.path} is missing")
    state = state_on_disk(settings, directory.find_kek(settings.raft_dir, files.lock.keks()))
    if state.cluster() is None:
        return None
    transaction = Transaction(state)
    cluster = transaction.cluster()
    node_id = files.node_id() or _node_id_by_address(state, settings.address)
    return own_credentials(
        issuing(cluster, secrets_of(transaction)), node_id, cluster.meta.id, key or files.spare_key()
    )


def _node_id_by_address(state: State, address: str) -> str:
    """Find this manager's node id by its address. Fail rather than risk taking another manager's identity."""
    managers = [node for node in state.all(types.Node) if node.role == types.ROLE_MANAGER]
    candidates = [node.meta.id for node in managers if node.address == address or len(managers) == 1]
    if len(candidates) != 1:
        raise FailedPrecondition(
            f"cannot determine this manager's node id: none of the swarm's managers has the address {address}"
        )
    return candidates[0]


def _unusable(settings: Settings, why: str, error: SwarmnetError | OSError) -> FailedPrecondition:
    """Return the error for an unusable state directory. The cause's own hint takes priority, because the
    remedy for a lost key would do harm after a lost log.
    """
    lost = f"cannot be used: {why}" if why else "is lost"
    message, hint = (error.message, error.hint) if isinstance(error, SwarmnetError) else (str(error), "")
    return FailedPrecondition(
        f"this manager's certificate {lost}; the state in {settings.state_dir} cannot issue a new one: "
        f"{message}",
        hint=hint
        or "Restore the missing files, or correct the host's clock, and restart swarmnet-manager. If that is "
        "not possible and other managers are running, remove this one there with `swarmnet node rm "
        "--force`. Once that is done, erase its state here with `swarmnet swarm leave --force`, and join "
        "again.",
    )
