"""The cluster's current join tokens, and the check of a presented one."""

from typing import Final

from swarmnet.api.v1 import store_pb2 as store
from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.errors import BadToken
from swarmnet.core.identity.tokens import JoinToken
from swarmnet.core.secret import SecretBytes

TOKEN_BYTES: Final = 16
"""The length of the secret in a join token."""


def token_of(role: types.Role.ValueType, cluster: types.Cluster, secrets: store.ClusterSecrets) -> JoinToken:
    """Return the current join token for a role."""
    manager = role == types.ROLE_MANAGER
    raw = secrets.manager_token_secret if manager else secrets.worker_token_secret
    return JoinToken(cluster.root_digest, SecretBytes(raw))


def role_of(token: JoinToken, cluster: types.Cluster, secrets: store.ClusterSecrets) -> types.Role.ValueType:
    """Return the role that a join token grants, comparing in constant time.

    Raise BadToken if the token belongs to another cluster or was rotated.
    """
    digest_fits = SecretBytes(token.digest.encode()) == SecretBytes(cluster.root_digest.encode())
    worker_fits = token.secret == SecretBytes(secrets.worker_token_secret)
    manager_fits = token.secret == SecretBytes(secrets.manager_token_secret)
    if digest_fits and manager_fits:
        return types.ROLE_MANAGER
    if digest_fits and worker_fits:
        return types.ROLE_WORKER
    raise BadToken(
        "A valid join token is necessary to join this cluster",
        hint="The token is for another swarm or was rotated. Print the current one on a manager: "
        "`swarmnet swarm join-token worker` (or `manager`).",
    )
