"""The checks before a worker's expired certificate is reissued.

TLS rejects such a certificate, so the request arrives unauthenticated. The new certificate is for the same
key and changes no state. A copy or a replay therefore gains nothing over a copy of a valid certificate.
"""

from collections.abc import Callable
from datetime import datetime

from cryptography.exceptions import UnsupportedAlgorithm

from swarmnet.api.v1 import ca_pb2
from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.errors import FailedPrecondition, Internal, SwarmnetError, Unauthenticated
from swarmnet.core.identity.certificates import (
    is_anchored,
    is_anchored_directly,
    is_valid_at,
    parse_certificates,
)
from swarmnet.core.identity.listed_keys import credential_of, is_listed
from swarmnet.core.store.state import State, Transaction
from swarmnet.manager.ca.authority import proven_key, subject_of
from swarmnet.manager.ca.roots import trusted_roots
from swarmnet.manager.identity import Caller, CallerRole
from swarmnet.manager.server.role_check import check_worker

Refused = Callable[[str, SwarmnetError], None]


def check_reissue(
    state: State, request: ca_pb2.ReissueCertificateRequest, now: datetime, refused: Refused
) -> str:
    """Return the id of the worker whose listed key signed the request, or raise the refusal.

    `refused` is called only if the caller holds a key that the swarm has certified for that node.
    """
    key, pem = proven_key(request.csr_pem.encode()), request.certificate_pem.encode()
    roots = trusted_roots(Transaction(state).cluster())
    try:
        certificate, *chain = parse_certificates(pem)
        subject = subject_of(certificate)
        is_proven = len(chain) <= 1 and certificate.public_key() == key and is_anchored(pem, roots)
    except ValueError, UnsupportedAlgorithm, Internal:
        is_proven = False
    if not is_proven or subject.role is not CallerRole.WORKER:
        raise Unauthenticated(
            "the request is not signed with the key of a worker's certificate from this swarm",
            hint="Run `swarmnet swarm leave` on that host, and join again.",
        )
    check_worker(state, Caller(subject.node_id, subject.role))
    node = state.get(types.Node, subject.node_id)
    assert node is not None, "it is a worker"
    error: SwarmnetError
    if is_valid_at(certificate, now):
        error = FailedPrecondition(
            "the node's certificate is valid by the leader's clock, but not by its own",
            hint="Correct the clock that is wrong.",
        )
    elif not is_listed(node.listed_keys, credential_of(certificate), types.ROLE_WORKER):
        error = Unauthenticated(
            "this swarm does not list the key of the node's expired certificate",
            hint="Run `swarmnet swarm leave` on that host and join again. Then remove the old entry with "
            f"`swarmnet node rm {subject.node_id}`.",
        )
    else:
        return subject.node_id
    if is_anchored_directly(certificate, roots):  # any member can sign a chain that names another node
        refused(subject.node_id, error)
    raise error
