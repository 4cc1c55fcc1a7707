"""Authentication and role checks on the manager's listeners: nodes (2377), bootstrap (2378), unix socket.

Each rpc's .proto lists the roles that may call it. The caller is the subject of the peer's certificate, which
TLS has verified against the cluster's root. For a call that a manager forwards, the caller is in the
metadata.
"""

import re
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass
from functools import lru_cache
from typing import Any, Final, Protocol

from google.protobuf.descriptor import FileDescriptor, MethodDescriptor
from google.protobuf.descriptor_pb2 import MethodOptions
from google.protobuf.message import Message
from google.protobuf.message_factory import GetMessageClass

from swarmnet.api.v1 import ca_pb2, control_pb2, dispatcher_pb2, local_pb2, options_pb2, raft_pb2
from swarmnet.api.v1.options_pb2 import Roles
from swarmnet.core.errors import PermissionDenied, SwarmnetError, Unauthenticated
from swarmnet.core.identity.listed_keys import credential_in, decode_credential
from swarmnet.manager.identity import Caller, CallerRole

FORWARDED_NODE: Final = "swarmnet-forwarded-node"
FORWARDED_ROLE: Final = "swarmnet-forwarded-role"
FORWARDED_CREDENTIAL: Final = "swarmnet-forwarded-credential"
FORWARDED_SOURCE: Final = "swarmnet-forwarded-source"
_SUBJECT: Final = re.compile(
    r"CN=(?P<node>[0-9a-z]{25}),OU=(?P<role>swarmnet-[a-z]+),O=(?P<cluster>[0-9a-z]{25})"
)
_ANONYMOUS: Final = ""


class PeerContext(Protocol):
    """The part of gRPC's ServicerContext that admission uses."""

    def auth_context(self) -> Mapping[str, Iterable[bytes]]: ...
    def peer(self) -> str: ...
    def invocation_metadata(self) -> Any: ...


Admit = Callable[[str, PeerContext], Caller]
"""A function of (rpc path, context) that returns the caller, or raises Unauthenticated or PermissionDenied.
"""


def nodes_admission(cluster_id: str) -> Admit:
    """Return the admission check of the mTLS listener, which enforces each rpc's roles.

    Only managers may call the unauthenticated bootstrap rpcs here, since they forward them to the leader.
    """

    def admit(path: str, context: PeerContext) -> Caller:
        peer = _authenticate(context, cluster_id)
        caller = _resolve_forwarded(peer, context)
        roles = roles_of(path)
        if roles.anyone:
            _check(path, peer, Roles(manager=True))
        else:
            _check(path, caller, roles)
        return caller

    return admit


def bootstrap_admission(limit: Callable[[str], None]) -> Admit:
    """Return the admission check of the bootstrap listener: only unauthenticated rpcs,
    limited per address."""

    def admit(path: str, context: PeerContext) -> Caller:
        if not roles_of(path).anyone:
            raise Unauthenticated(
                f"{path} needs a certificate of this swarm",
                hint="Call it on the managers' port 2377 with a client certificate: "
                "create one with `swarmnet swarm credentials create DIR`.",
            )
        _check_tls_version(context.auth_context())
        limit(peer_host(context.peer()))
        return Caller(_ANONYMOUS, CallerRole.CLIENT)

    return admit


def admit_local(path: str, context: PeerContext) -> Caller:
    """Admit a call on the unix socket. Its mode is 0600, so the caller is root and counts as an operator."""
    caller = Caller(_ANONYMOUS, CallerRole.CLIENT)
    roles = roles_of(path)
    if not roles.anyone:
        _check(path, caller, roles)
    return caller


def peer_host(peer: str) -> str:
    """Return the host in a gRPC peer string such as `ipv4:192.0.2.1:55555` or `ipv6:%5B::1%5D:55555`."""
    return peer.partition(":")[2].rpartition(":")[0] or peer


def source_of(caller: Caller, context: PeerContext) -> str:
    """Return the `peer_host` of a stream at the manager that it first reached, or "" if that is unknown."""
    if caller.via:
        return str(dict(context.invocation_metadata()).get(FORWARDED_SOURCE, ""))
    return peer_host(context.peer())


def claimed_caller(context: PeerContext) -> Caller | None:
    """Return the identity in a refused caller's TLS-verified certificate, or None if it has none."""
    subject = b"".join(context.auth_context().get("x509_subject", ()))
    match = _SUBJECT.fullmatch(subject.decode("utf-8", "replace"))
    try:
        return _resolve_forwarded(Caller(match["node"], _role(match["role"])), context) if match else None
    except SwarmnetError:
        return None


def _authenticate(context: PeerContext, cluster_id: str) -> Caller:
    auth_context = context.auth_context()
    caller = _caller_from_certificate(
        b"".join(auth_context.get("x509_subject", ())),
        b"".join(auth_context.get("x509_pem_cert", ())),
        cluster_id,
    )
    _check_tls_version(auth_context)
    return caller


@lru_cache(maxsize=1024)
def _caller_from_certificate(subject: bytes, certificate_pem: bytes, cluster_id: str) -> Caller:
    match = _SUBJECT.fullmatch(subject.decode("utf-8", "replace"))
    if match is None or match["cluster"] != cluster_id:
        raise Unauthenticated(
            "the certificate names no node of this swarm",
            hint="Join this swarm, or get a client certificate with `swarmnet swarm credentials create DIR`.",
        )
    credential = credential_in(certificate_pem) if certificate_pem else None
    return Caller(match["node"], _role(match["role"]), credential=credential)


def _check_tls_version(auth_context: Mapping[str, Iterable[bytes]]) -> None:
    if list(auth_context.get("ssl_tls_version", ())) != [b"TLSv1.3"]:
        raise Unauthenticated("the connection is not TLS 1.3", hint="Use a client that speaks TLS 1.3.")


def _resolve_forwarded(peer: Caller, context: PeerContext) -> Caller:
    if not (given := context.invocation_metadata()):
        return peer
    metadata = dict(given)
    if FORWARDED_ROLE not in metadata:
        return peer
    if peer.role is not CallerRole.MANAGER:
        raise PermissionDenied(
            "only managers forward calls", hint="Leave out the swarmnet-forwarded metadata."
        )
    role = _role(str(metadata[FORWARDED_ROLE]))
    credential = decode_credential(str(metadata.get(FORWARDED_CREDENTIAL, "")))
    return Caller(
        str(metadata.get(FORWARDED_NODE, _ANONYMOUS)), role, peer.node_id, credential, peer.credential
    )


def _role(name: str) -> CallerRole:
    try:
        return CallerRole(name)
    except ValueError:
        raise Unauthenticated(f"{name} is not a known role", hint="Join the swarm again.") from None


def _check(path: str, caller: Caller, roles: Roles) -> None:
    if _includes(roles, caller.role):
        return
    named = " or ".join(role.value for role in CallerRole if _includes(roles, role)) or "no role at all"
    reason = f"It requires {named}."
    if caller.role is CallerRole.READER:
        reason = (
            "These credentials are read-only. Those from --update-images may also update a stack's images."
        )
    raise PermissionDenied(
        f"a certificate of role {caller.role.value} may not call {path}",
        hint=f"{reason} For an operator's certificate, run `swarmnet swarm credentials "
        "create DIR` on a manager.",
    )


def _includes(roles: Roles, role: CallerRole) -> bool:
    match role:
        case CallerRole.MANAGER:
            return roles.manager
        case CallerRole.WORKER:
            return roles.worker
        case CallerRole.CLIENT:
            return roles.client
        case CallerRole.READER:
            return roles.reader or roles.image_updater


@dataclass(frozen=True, slots=True)
class Rpc:
    """The description of one gRPC method. Empty `roles` refuse every caller; `reads` means
    no side effects."""

    path: str
    service: str
    name: str
    request: type[Message]
    answer: type[Message]
    client_streams: bool
    server_streams: bool
    reads: bool
    roles: options_pb2.Roles


def _rpc(method: MethodDescriptor) -> Rpc:
    service = method.containing_service.full_name
    return Rpc(
        path=f"/{service}/{method.name}",
        service=service,
        name=method.name,
        request=GetMessageClass(method.input_type),
        answer=GetMessageClass(method.output_type),
        client_streams=method.client_streaming,
        server_streams=method.server_streaming,
        reads=method.GetOptions().idempotency_level == MethodOptions.NO_SIDE_EFFECTS,
        roles=method.GetOptions().Extensions[options_pb2.roles],
    )


def _rpcs_of(files: Iterable[FileDescriptor]) -> Mapping[str, Rpc]:
    rpcs = (
        _rpc(method)
        for file in files
        for service in file.services_by_name.values()
        for method in service.methods
    )
    return {rpc.path: rpc for rpc in rpcs}


RPCS: Final = _rpcs_of(
    module.DESCRIPTOR for module in (ca_pb2, control_pb2, dispatcher_pb2, local_pb2, raft_pb2)
)

_ANY_CERTIFICATE: Final = options_pb2.Roles(manager=True, worker=True, client=True, reader=True)
_STANDARD: Final = {
    "grpc.health.v1.Health": _ANY_CERTIFICATE,
    "grpc.reflection.v1alpha.ServerReflection": options_pb2.Roles(manager=True, client=True, reader=True),
}
"""The allowed roles of standard gRPC services, whose .proto files cannot be annotated."""


def service_of(path: str) -> str:
    """Return the service name in an rpc's path."""
    return path.strip("/").partition("/")[0]


def roles_of(path: str) -> options_pb2.Roles:
    """Return the roles that may call the rpc at this path; none for an unknown rpc."""
    if (rpc := RPCS.get(path)) is not None:
        return rpc.roles
    return _STANDARD.get(service_of(path), options_pb2.Roles())
