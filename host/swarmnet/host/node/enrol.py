"""Enrolment of a node: verify the swarm's root CA against the join token, then exchange the token for a
certificate.

The first connection accepts any certificate and only fetches the root. If the root matches the digest in the
token, a second connection trusts that root alone and sends the token. Until then the server is
unauthenticated, so its error texts are neither shown nor trusted.
"""

import asyncio
import ssl
from collections.abc import Sequence
from contextlib import aclosing
from dataclasses import dataclass
from typing import Final

import grpc.aio

from swarmnet.api.v1 import ca_pb2, ca_pb2_grpc, local_pb2
from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.compat.version import CURRENT
from swarmnet.core.errors import BadToken, FailedPrecondition, Internal, InvalidArgument, Unavailable
from swarmnet.core.identity.certificates import is_anchored, pinned_root
from swarmnet.core.identity.tokens import JoinToken
from swarmnet.core.limits import BOOTSTRAP_PORT, MANAGER_PORT
from swarmnet.core.text import hostport
from swarmnet.host.aio.reachability import Port, probe_addresses
from swarmnet.host.node.channel import await_response, bootstrap_channel, unreachable
from swarmnet.host.node.identity import MANAGER, WORKER, Identity, SigningRequest, make_request

CONNECT_TIMEOUT_S: Final = 5.0
CALL_TIMEOUT_S: Final = 10.0
_ROLES: Final = {types.ROLE_MANAGER: MANAGER, types.ROLE_WORKER: WORKER}


@dataclass(frozen=True, slots=True)
class Enrolment:
    """The result of joining: the node's identity, and the managers' API addresses as host:port."""

    identity: Identity
    managers: tuple[str, ...]


def _make_probe() -> ssl.SSLContext:
    """Return a TLS client context that accepts any server certificate."""
    probe = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    probe.check_hostname = False
    probe.verify_mode = ssl.CERT_NONE
    probe.minimum_version = ssl.TLSVersion.TLSv1_3
    probe.set_alpn_protocols(["h2"])
    return probe


async def enrol(
    token: JoinToken, addresses: Sequence[str], request: ca_pb2.IssueCertificateRequest
) -> Enrolment:
    """Request a node certificate from the first reachable manager's bootstrap port.

    `request` describes the node; the token, key and version are filled in here. Raise the manager's error,
    such as BadToken or InvalidArgument, or Unavailable if no manager is reachable.
    """
    if not addresses:
        raise InvalidArgument(
            "no manager address was given",
            hint="Run `swarmnet swarm join-token` on a manager to print the join command.",
        )
    targets = [hostport.with_port(each, BOOTSTRAP_PORT) for each in addresses]
    # Docker joins at the API's port, which here admits only nodes that already have a certificate.
    given = [hostport.split(each, BOOTSTRAP_PORT) for each in targets]
    targets += [hostport.join(host, BOOTSTRAP_PORT) for host, number in given if number == MANAGER_PORT]
    signing = await asyncio.to_thread(make_request)
    failures = []
    async with aclosing(probe_addresses(targets)) as probes:
        async for address, port in probes:
            try:
                if port is Port.SILENT:
                    raise unreachable(address, port)
                return await _enrol_at(address, token, request, signing)
            except Unavailable as error:
                failures.append(error)
    if len(failures) == 1:
        raise failures[0]
    raise Unavailable("; ".join(each.message for each in failures), hint=failures[-1].hint)


async def _enrol_at(
    address: str, token: JoinToken, request: ca_pb2.IssueCertificateRequest, signing: SigningRequest
) -> Enrolment:
    root_pem = await _pinned_root(address, token)
    full = ca_pb2.IssueCertificateRequest()
    full.CopyFrom(request)
    full.token, full.csr_pem = token.text(), signing.pem.decode()
    full.cluster_version = CURRENT
    async with bootstrap_channel(root_pem, address) as channel:
        stub = ca_pb2_grpc.BootstrapStub(channel)
        answer = await await_response(stub.IssueCertificate(full, timeout=CALL_TIMEOUT_S), address)
    identity = identity_from_response(answer, signing, root_pem)
    if identity.role != _ROLES[request.role]:
        given, wanted = (each.removeprefix("swarmnet-") for each in (identity.role, _ROLES[request.role]))
        raise InvalidArgument(
            f"the join token is for a {given}, and this is a {wanted}",
            hint=f"Print the right one on a manager: `swarmnet swarm join-token {wanted}`.",
        )
    return Enrolment(identity, tuple(answer.manager_addresses))


def identity_from_response(
    answer: ca_pb2.IssueCertificateResponse, request: SigningRequest, trusted_pem: bytes
) -> Identity:
    """Build an identity from a signing request and the certificate that the managers issued for it.

    Raise Internal unless the certificate, key and roots match and the certificate chains to `trusted_pem`.
    During a root rotation the old root cross-signs the new one.
    """
    identity = request.certified(answer.certificate_pem, answer.root_certificate_pem)
    if identity is None or not is_anchored(identity.certificate_pem, trusted_pem):
        raise Internal("the managers sent a certificate that does not match the request")
    return identity


async def _pinned_root(address: str, token: JoinToken) -> bytes:
    presented = await presented_certificate(address)
    async with bootstrap_channel(presented, address) as channel:
        stub = ca_pb2_grpc.BootstrapStub(channel)
        try:
            answer = await stub.GetRootCertificate(ca_pb2.GetRootCertificateRequest(), timeout=CALL_TIMEOUT_S)
        except grpc.aio.AioRpcError as error:
            code = error.code().name.lower().replace("_", " ")
            raise unreachable(address, f"the server did not return a root CA certificate ({code})") from None
    try:
        return pinned_root(answer.root_certificate_pem.encode(), token.digest)
    except ValueError as error:
        raise BadToken(
            f"remote CA does not match the token's fingerprint: {error} at {address}, "
            f"{token.digest} in the token",
            hint="The token belongs to another swarm, or another server is using that address. "
            "Print the token again with `swarmnet swarm join-token` on a manager.",
        ) from None


async def presented_certificate(address: str) -> bytes:
    """Return the server's TLS certificate as PEM, unverified. Raise Unavailable if the connection fails."""
    host, port = hostport.split(address, BOOTSTRAP_PORT)
    probe = await asyncio.to_thread(_make_probe)
    try:
        async with asyncio.timeout(CONNECT_TIMEOUT_S):
            _, writer = await asyncio.open_connection(host, port, ssl=probe)
    except TimeoutError:
        raise unreachable(address, f"no answer within {CONNECT_TIMEOUT_S:g} s") from None
    except OSError as error:
        raise unreachable(address, error.strerror or str(error)) from error
    presented = writer.get_extra_info("ssl_object").getpeercert(binary_form=True)
    writer.transport.abort()
    return ssl.DER_cert_to_PEM_cert(presented).encode()


def identity_from_take_over(
    request: local_pb2.TakeOverRequest, offered: SigningRequest | None, role: str
) -> Identity:
    """Return the identity that this daemon takes over from the host's other daemon on a role change.

    `offered` holds the key that this daemon generated for it. Raise FailedPrecondition if there is none, and
    InvalidArgument unless the certificate matches that key and `role`.
    """
    if offered is None:
        raise FailedPrecondition(
            "cannot take over the node: no key was offered for its new certificate",
            hint="Fetch this daemon's signing request first.",
        )
    identity = offered.certified(request.certificate_pem, request.root_certificate_pem)
    if identity is None or identity.role != role:
        raise InvalidArgument(
            f"the certificate is not a {role.removeprefix('swarmnet-')} certificate for the offered key",
            hint="Run `swarmnet node promote` or `swarmnet node demote` again.",
        )
    return identity
