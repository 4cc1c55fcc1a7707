"""How a host becomes a node: pin the swarm's root by the token, then trade the token for a certificate.

The first connection trusts whatever certificate it meets, and only asks for the root. If that is the one root
whose digest is in the token, a new connection trusts it alone, and only there the token is sent. Until then
whoever answers is a stranger: nothing that he says is repeated or believed.
"""

from __future__ import annotations

import asyncio
import contextlib
import ssl
from collections.abc import Sequence
from contextlib import aclosing
from dataclasses import dataclass
from typing import Final

import grpc.aio

from swarmnet.api.v1 import ca_pb2, ca_pb2_grpc
from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.compat.version import CURRENT
from swarmnet.core.errors import BadToken, Internal, InvalidArgument, Unavailable
from swarmnet.core.identity.certificates import is_anchored, pinned_root
from swarmnet.core.identity.tokens import JoinToken
from swarmnet.core.limits import BOOTSTRAP_PORT
from swarmnet.core.text import hostport
from swarmnet.host.node.channel import answer_of, bootstrap_channel, unreachable
from swarmnet.host.node.identity import MANAGER, WORKER, Identity, SigningRequest, make_request
from swarmnet.host.reachability import Port, in_reach

CONNECT_S: Final = 5.0
CALL_S: Final = 10.0
_ROLES: Final = {types.ROLE_MANAGER: MANAGER, types.ROLE_WORKER: WORKER}


@dataclass(frozen=True, slots=True)
class Enrolment:
    """What the token was exchanged for. `managers` are host:port of the managers' API."""

    identity: Identity
    managers: tuple[str, ...]


@dataclass(frozen=True, slots=True)
class Preparation:
    """What joining takes that no manager is needed for. `probe` trusts whatever certificate it meets."""

    request: SigningRequest
    probe: ssl.SSLContext


def prepare() -> Preparation:
    """Blocks for some 10 ms, most of it for the first use of the TLS library."""
    probe = make_probe()
    with contextlib.suppress(ssl.SSLWantReadError):  # a hello to nobody
        probe.wrap_bio(ssl.MemoryBIO(), ssl.MemoryBIO()).do_handshake()
    return Preparation(make_request(), probe)


def make_probe() -> ssl.SSLContext:
    """Trusts whatever certificate it meets."""
    probe = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    probe.check_hostname = False
    probe.verify_mode = ssl.CERT_NONE
    probe.minimum_version = ssl.TLSVersion.TLSv1_3
    probe.set_alpn_protocols(["h2"])
    return probe


async def enrol(
    token: JoinToken,
    addresses: Sequence[str],
    request: ca_pb2.IssueCertificateRequest,
    prepared: Preparation,
) -> Enrolment:
    """Ask the managers' bootstrap ports for a certificate; the first that can be reached decides.

    `request` says what the node is; its token, key and version are filled in. BadToken, InvalidArgument and
    what else that manager says; Unavailable when none can be reached.
    """
    if not addresses:
        raise InvalidArgument(
            "no manager's address", hint="`swarmnet swarm join-token` on a manager prints the command."
        )
    places = [hostport.with_port(each, BOOTSTRAP_PORT) for each in addresses]
    failures = []
    async with aclosing(in_reach(places)) as round_:
        async for place, port in round_:
            try:
                if port is Port.SILENT:
                    raise unreachable(place, port)
                return await _enrol_at(place, token, request, prepared)
            except Unavailable as error:
                failures.append(error)
    if len(failures) == 1:
        raise failures[0]
    raise Unavailable("; ".join(each.message for each in failures), hint=failures[-1].hint)


async def _enrol_at(
    place: str, token: JoinToken, request: ca_pb2.IssueCertificateRequest, prepared: Preparation
) -> Enrolment:
    root_pem = await _pinned_root(place, token, prepared.probe)
    full = ca_pb2.IssueCertificateRequest()
    full.CopyFrom(request)
    full.token, full.csr_pem = token.text(), prepared.request.pem.decode()
    full.cluster_version = CURRENT
    async with bootstrap_channel(root_pem, place) as channel:
        stub = ca_pb2_grpc.BootstrapStub(channel)
        answer = await answer_of(stub.IssueCertificate(full, timeout=CALL_S), place)
    identity = granted(answer, prepared.request, root_pem)
    if identity.role != _ROLES[request.role]:
        given, wanted = (each.removeprefix("swarmnet-") for each in (identity.role, _ROLES[request.role]))
        raise InvalidArgument(
            f"the join token is for a {given}, and this is a {wanted}",
            hint=f"Print the right one on a manager: `swarmnet swarm join-token {wanted}`.",
        )
    return Enrolment(identity, tuple(answer.manager_addresses))


def granted(answer: ca_pb2.IssueCertificateResponse, request: SigningRequest, trusted_pem: bytes) -> Identity:
    """The identity that the managers' answer makes of a key.

    Internal unless all of it belongs together, and the roots that were trusted before vouch for it: while the
    root is replaced, the old one certifies the new one.
    """
    identity = request.certified(answer.certificate_pem, answer.root_certificate_pem)
    if identity is None or not is_anchored(identity.certificate_pem, trusted_pem):
        raise Internal("the managers sent a certificate that does not fit the request")
    return identity


async def _pinned_root(place: str, token: JoinToken, probe: ssl.SSLContext) -> bytes:
    presented = await presented_certificate(place, probe)
    async with bootstrap_channel(presented, place) as channel:
        stub = ca_pb2_grpc.BootstrapStub(channel)
        try:
            answer = await stub.GetRootCertificate(ca_pb2.GetRootCertificateRequest(), timeout=CALL_S)
        except grpc.aio.AioRpcError as error:
            code = error.code().name.lower().replace("_", " ")
            raise unreachable(place, f"who answers there does not show the swarm's root ({code})") from None
    try:
        return pinned_root(answer.root_certificate_pem.encode(), token.digest)
    except ValueError as error:
        raise BadToken(
            f"remote CA does not match the token's fingerprint: {error} at {place}, "
            f"{token.digest} in the token",
            hint="The token is of another swarm, or somebody else answers at that address. "
            "Print the token again with `swarmnet swarm join-token` on a manager.",
        ) from None


async def presented_certificate(place: str, probe: ssl.SSLContext) -> bytes:
    """The certificate (PEM) that whoever answers there presents, unchecked. Unavailable if nobody does."""
    host, port = hostport.split(place, BOOTSTRAP_PORT)
    try:
        async with asyncio.timeout(CONNECT_S):
            _, writer = await asyncio.open_connection(host, port, ssl=probe)
    except TimeoutError:
        raise unreachable(place, f"no answer within {CONNECT_S:g} s") from None
    except OSError as error:
        raise unreachable(place, error.strerror or str(error)) from error
    presented = writer.get_extra_info("ssl_object").getpeercert(binary_form=True)
    writer.transport.abort()
    return ssl.DER_cert_to_PEM_cert(presented).encode()
