"""Loads a manager's identity from its state directory, and reissues a lost or expired certificate.

The replicated state holds the root key, so a manager that can open its state can sign its own certificate. It
certifies its previous private key, which the state lists. The other managers still decide whether the node is
a member.

A certificate that is expired or not yet valid stays on disk, because the clock may be wrong.
"""

from contextlib import suppress
from datetime import datetime

import structlog

from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.errors import FailedPrecondition, Internal, SwarmnetError
from swarmnet.core.identity.certificates import has_valid_root, validity_problem
from swarmnet.core.store.state import State, Transaction
from swarmnet.host.node.identity import Identity
from swarmnet.manager.ca.cluster_secrets import secrets_of
from swarmnet.manager.ca.files import ManagerFiles
from swarmnet.manager.ca.roots import issuing
from swarmnet.manager.raft.storage import directory
from swarmnet.manager.settings import Settings
from swarmnet.manager.transitions.init_and_join import own_credentials
from swarmnet.manager.transitions.recovery import state_on_disk

log = structlog.get_logger()


def own_identity(settings: Settings, files: ManagerFiles, now: datetime) -> Identity:
    """Return the identity of a manager that is in a swarm, reissued if lost or expired. Blocks.

    Raise SwarmLocked while locked. Raise FailedPrecondition, and change nothing, if the state is unusable.
    """
    stored, why = _load(files, now)
    if stored is not None and stored.is_valid(now):
        files.remember(stored.node_id)
        if files.spare_key() is None:  # state format 1 has none
            with suppress(OSError):  # on a full disk, retry at the next start
                files.save(stored)
        return stored
    try:
        reissued = _reissue(settings, files, stored, now)
    except (SwarmnetError, OSError) as error:
        raise _unusable(settings, why, error) from error
    if stored is None:
        files.save(reissued)
        _log_reissue(reissued.node_id, why or "it was lost")
    return reissued


def temporary_identity(state: State, old: Identity, now: datetime) -> Identity:
    """Certify the key of a certificate that is not valid now. Return `old` if no root is valid either."""
    transaction = Transaction(state)
    issuer = issuing(transaction.cluster(), secrets_of(transaction))
    if not has_valid_root(issuer.authority.root_pem, now):
        return old
    _log_reissue(old.node_id, f"it {validity_problem(old.certificate_pem, now)}")
    return own_credentials(issuer, old.node_id, transaction.cluster().meta.id, old.key)


def stored_identity(files: ManagerFiles) -> Identity | None:
    """Return the identity on disk, or None if it is lost or damaged."""
    try:
        return files.load()
    except Internal:
        return None


def _log_reissue(node_id: str, reason: str) -> None:
    log.warning("certificate reissued from the local state", node=node_id, reason=reason)


def _load(files: ManagerFiles, now: datetime) -> tuple[Identity | None, str]:
    """Load the manager's identity, or None, with the reason to report if its certificate must be reissued."""
    try:
        stored = files.load()
    except Internal as error:
        return None, error.message
    return stored, f"it {validity_problem(stored.certificate_pem, now)}" if stored is not None else ""


def _reissue(settings: Settings, files: ManagerFiles, stored: Identity | None, now: datetime) -> Identity:
    """Sign a new certificate for this manager with the root key in its local state."""
    if not files.lock.exists:
        raise FailedPrecondition(f"the key file {files.lock.path} is missing")
    state = state_on_disk(settings, directory.find_kek(settings.raft_dir, files.lock.keks()))
    if state.cluster() is None:
        raise FailedPrecondition("its Raft log has no root key")
    if stored is not None:
        return temporary_identity(state, stored, now)
    transaction = Transaction(state)
    cluster = transaction.cluster()
    node_id = files.node_id() or _node_id_by_address(state, settings.address)
    return own_credentials(
        issuing(cluster, secrets_of(transaction)), node_id, cluster.meta.id, files.spare_key()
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
