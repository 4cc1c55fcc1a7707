"""Mutual TLS for Raft connections: TLS 1.3, only this swarm's roots, and the current certificate."""

import os
import ssl
from collections.abc import Callable
from contextlib import suppress
from typing import Final

from cryptography import x509

from swarmnet.core.errors import Internal
from swarmnet.core.identity.key_exchange import negotiated_group
from swarmnet.host.node.identity import Identity
from swarmnet.host.system import libc
from swarmnet.manager.ca.authority import subject_of
from swarmnet.manager.identity import CallerRole
from swarmnet.manager.raft.transport.trust import Judge, Trust

_PROTOCOL: Final = "swarmnet-raft/1"


class PeerSecurity:
    """Provides Raft's TLS contexts. `current` returns this manager's identity; `judge` checks
    a peer's key."""

    def __init__(self, current: Callable[[], Identity], judge: Judge) -> None:
        self._current = current
        self._judge = judge
        self._group = ""
        self._loaded: tuple[Identity, ssl.SSLContext, ssl.SSLContext] | None = None

    def client(self) -> ssl.SSLContext:
        """Return the TLS context for outgoing connections, which verifies the peer's name."""
        return self._contexts()[0]

    def server(self) -> ssl.SSLContext:
        """Return the TLS context for an incoming connection."""
        return self._contexts()[1]

    def manager_of(self, certificate: bytes) -> str | None:
        """Return the node id in a TLS-verified DER certificate, or None unless it is a manager
        of this swarm."""
        try:
            subject = subject_of(x509.load_der_x509_certificate(certificate))
        except ValueError, Internal:
            return None
        cluster_id = self._current().cluster_id
        return (
            subject.node_id
            if (subject.role, subject.cluster_id) == (CallerRole.MANAGER, cluster_id)
            else None
        )

    def judge(self, certificate: bytes, established: bool) -> Trust:
        return self._judge(certificate, established)

    def key_exchange(self) -> str:
        """Return the key exchange group that this host's OpenSSL negotiates, found by a
        handshake in memory."""
        if self._group:
            return self._group
        to_server, to_client = ssl.MemoryBIO(), ssl.MemoryBIO()
        client = self.client().wrap_bio(ssl.MemoryBIO(), to_server, server_hostname=self._current().node_id)
        server = self.server().wrap_bio(to_server, to_client, server_side=True)
        for end in (client, server):
            with suppress(ssl.SSLWantReadError):
                end.do_handshake()
        self._group = negotiated_group(to_client.read())
        return self._group

    def _contexts(self) -> tuple[ssl.SSLContext, ssl.SSLContext]:
        identity = self._current()
        if self._loaded is None or self._loaded[0] is not identity:
            client, server = (
                _context(identity, kind) for kind in (ssl.PROTOCOL_TLS_CLIENT, ssl.PROTOCOL_TLS_SERVER)
            )
            server.num_tickets = 0  # no resumption, so every connection checks the current certificate
            self._loaded = (identity, client, server)
        return self._loaded[1], self._loaded[2]


def _context(identity: Identity, kind: int) -> ssl.SSLContext:
    context = ssl.SSLContext(kind)
    context.minimum_version = ssl.TLSVersion.TLSv1_3
    context.verify_mode = ssl.CERT_REQUIRED
    context.load_verify_locations(cadata=identity.root_pem.decode())
    context.set_alpn_protocols([_PROTOCOL])
    _load(context, identity)
    return context


def _load(context: ssl.SSLContext, identity: Identity) -> None:
    """Load the certificate and key through a memfd, because OpenSSL reads keys only from files."""
    descriptor = libc.memfd_create("credentials")
    try:
        os.write(descriptor, identity.certificate_pem + identity.key.reveal())
        context.load_cert_chain(f"/proc/self/fd/{descriptor}")
    finally:
        os.close(descriptor)
