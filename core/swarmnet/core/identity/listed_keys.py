"""The certificate allowlist: a certificate is accepted only if the replicated state lists its public key.

The root's signature is not enough. It is also on a certificate that a node has replaced, on one that a
restored copy of the swarm issued, and on one made with a stolen root key.

A node has one current key. A renewal adds a pending key, which replaces the others once the node uses it. So
after a crash or a lost response, whichever key is on the node's disk is listed. A client may have several
keys, because its copies renew independently.

Keys are listed from cluster version 0.3 on. Older certificates are listed when they are first used.
"""

from collections.abc import Iterable
from functools import lru_cache
from hashlib import sha256
from typing import Final, NamedTuple

from cryptography import x509
from cryptography.hazmat.primitives.serialization import Encoding, PublicFormat

from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.identity.certificates import parse_certificates
from swarmnet.core.limits import CERTIFICATE_LIFETIME_S, CLOCK_SKEW_S
from swarmnet.core.store.state import Transaction

PENDING_KEYS: Final = 4
"""Pending keys kept per node and role. A request that timed out may still commit after its retry."""
CLIENT_KEYS: Final = 32


class Credential(NamedTuple):
    """A certificate's public key fingerprint (SHA-256 in hex) and its issue and expiry times
    in Unix seconds."""

    fingerprint: str
    issued_at: int
    expires_at: int

    def encode(self) -> str:
        """Return the text with which a manager forwards the credential to the leader."""
        return f"{self.fingerprint}:{self.issued_at}:{self.expires_at}"


def decode_credential(text: str) -> Credential | None:
    """Parse the output of `Credential.encode`. Return None for any other text."""
    try:
        fingerprint, issued_at, expires_at = text.split(":")
        return Credential(fingerprint, int(issued_at), int(expires_at))
    except ValueError:
        return None


def credential_of(certificate: x509.Certificate) -> Credential:
    public = certificate.public_key().public_bytes(Encoding.DER, PublicFormat.SubjectPublicKeyInfo)
    issued_at = int(certificate.not_valid_before_utc.timestamp()) + CLOCK_SKEW_S
    return Credential(sha256(public).hexdigest(), issued_at, int(certificate.not_valid_after_utc.timestamp()))


@lru_cache(maxsize=4096)
def credential_in(chain_pem: bytes) -> Credential:
    """Return the key fingerprint and validity of the chain's first certificate, or raise ValueError."""
    return credential_of(parse_certificates(chain_pem)[0])


def is_listed(
    keys: Iterable[types.ListedKey], credential: Credential | None, role: int = types.ROLE_UNSPECIFIED
) -> bool:
    """Report whether a certificate's key is in the allowlist `keys` for `role`. Client keys have no role."""
    return credential is not None and any(
        key.fingerprint == credential.fingerprint and key.role == role for key in keys
    )


# Nodes


def accepts_node(node: types.Node, credential: Credential | None, role: int) -> bool:
    """Report whether the node's allowlist accepts this certificate for the role."""
    keys = node.listed_keys
    if not keys or is_listed(keys, credential, role):
        return True
    if credential is None or not node.listed_keys_stale:
        return False
    return credential.issued_at >= min(key.issued_at.seconds for key in keys)


def awaits_report(node: types.Node) -> bool:
    """Report whether the node's key allowlist is empty or stale, and so waits for its next certificate."""
    return not node.listed_keys or node.listed_keys_stale


def confirm_node_key(node: types.Node, credential: Credential, role: types.Role.ValueType) -> None:
    """Make a certificate's key the current one in the node's allowlist for `role`, dropping those it
    replaces.
    """
    changes_role = bool(node.desired_role) or node.demoted
    if changes_role and awaits_report(node):
        return  # the host's other daemon may hold a key that was never listed
    is_current = is_listed((key for key in node.listed_keys if not key.pending), credential, role)
    kept = [key for key in node.listed_keys if (is_current if key.role == role else changes_role)]
    _set_keys(node, kept if is_current else [*kept, _entry(credential, role)])
    node.listed_keys_stale = False


def add_node_key(node: types.Node, credential: Credential, role: types.Role.ValueType) -> None:
    """List a newly certified key as pending. Do nothing if the node's list is empty and so
    accepts any key."""
    if not node.listed_keys or is_listed(node.listed_keys, credential, role):
        return
    keys = [*node.listed_keys, _entry(credential, role, pending=True)]
    surplus = [key for key in keys if key.pending and key.role == role][:-PENDING_KEYS]
    _set_keys(node, [key for key in keys if key not in surplus])


def mark_keys_stale(transaction: Transaction) -> None:
    """Mark all nodes' key allowlists stale after a restore, so that their newer certificates are accepted."""
    for node in transaction.scan(types.Node):
        if not awaits_report(node):
            changed = transaction.edit(node)
            changed.listed_keys_stale = True
            transaction.put(changed)


def _set_keys(node: types.Node, keys: list[types.ListedKey]) -> None:
    copies = types.Node(listed_keys=keys).listed_keys
    del node.listed_keys[:]
    node.listed_keys.extend(copies)


# Clients


def predates_listing(cluster: types.Cluster, client: types.Client | None, credential: Credential) -> bool:
    """Report whether a client certificate is accepted because it is older than the key allowlist.

    `client` is None for an id that the state does not have. Such a certificate gets no allowance for clock
    skew, because that is what a restored copy of the swarm issues.
    """
    if not cluster.HasField("unlisted_clients_before"):
        return False
    before = cluster.unlisted_clients_before.seconds
    return (
        credential.issued_at <= before + (CLOCK_SKEW_S if client is not None else 0)
        and credential.expires_at <= before + CERTIFICATE_LIFETIME_S + CLOCK_SKEW_S
    )


def add_client_key(client: types.Client, credential: Credential) -> None:
    """List the key as the client's newest. Beyond CLIENT_KEYS, the one listed longest ago is dropped."""
    others = [key for key in client.listed_keys if key.fingerprint != credential.fingerprint]
    copies = types.Client(listed_keys=[*others, _entry(credential)][-CLIENT_KEYS:]).listed_keys
    del client.listed_keys[:]
    client.listed_keys.extend(copies)


def _entry(
    credential: Credential, role: types.Role.ValueType = types.ROLE_UNSPECIFIED, *, pending: bool = False
) -> types.ListedKey:
    key = types.ListedKey(fingerprint=credential.fingerprint, role=role, pending=pending)
    key.issued_at.FromSeconds(credential.issued_at)
    return key
