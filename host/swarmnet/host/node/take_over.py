"""A node that changes its role goes from one daemon of its host to the other: the new one makes the key."""

from __future__ import annotations

from swarmnet.api.v1 import local_pb2
from swarmnet.core.errors import FailedPrecondition, InvalidArgument
from swarmnet.host.node.identity import Identity, SigningRequest


def taken_over(request: local_pb2.TakeOverRequest, offered: SigningRequest | None, role: str) -> Identity:
    """Return the identity that this daemon takes over from the host's other daemon on a role change.

    `offered` holds the key that this daemon generated for it. Raise FailedPrecondition if there is none, and
    InvalidArgument unless the certificate matches that key and `role`.
    """
    if offered is None:
        raise FailedPrecondition("no key was offered", hint="Fetch this daemon's signing request first.")
    identity = offered.certified(request.certificate_pem, request.root_certificate_pem)
    if identity is None or identity.role != role:
        raise InvalidArgument(
            f"the certificate is not a {role.removeprefix('swarmnet-')} certificate for the offered key",
            hint="Run `swarmnet node promote` or `swarmnet node demote` again.",
        )
    return identity
