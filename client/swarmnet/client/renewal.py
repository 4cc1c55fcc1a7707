"""Renewal of a client's certificate, once or in the background. The managers decide when it is due."""

import logging
import threading
from collections.abc import Callable
from contextlib import closing, suppress
from dataclasses import replace
from typing import TYPE_CHECKING, Final, Protocol

from swarmnet.api.v1 import control_pb2 as control
from swarmnet.client.control import BlockingCall
from swarmnet.client.identity import Identity
from swarmnet.core.errors import InvalidArgument, SwarmnetError
from swarmnet.host.system.private_files import write_private

if TYPE_CHECKING:
    from swarmnet.api.v1.ca_pb2 import IssueCertificateResponse

_WAKE_TIMEOUT_S: Final = 5.0
"""The time between two checks. Each also tells a root rotation that this client is connected."""
_PAUSE_S: Final = 1.0
_FINISH_TIMEOUT_S: Final = 10.0
FAILURES: Final = (OSError, ValueError, TypeError, SwarmnetError)
"""The errors of a renewal."""


def renewed(identity: Identity, certify: Callable[[str], IssueCertificateResponse]) -> Identity:
    """Return the identity with a new certificate and roots.

    The key is kept, so that concurrent processes always read a matching certificate and key.
    """
    from cryptography.hazmat.primitives import serialization
    from cryptography.hazmat.primitives.asymmetric import ec

    from swarmnet.host.node.identity import signing_request

    key = serialization.load_pem_private_key(identity.key_pem.reveal(), None)
    if not isinstance(key, ec.EllipticCurvePrivateKey):
        raise InvalidArgument("the client's key is not an ECDSA key")
    answer = certify(signing_request(key).decode())
    root_pem, certificate_pem = answer.root_certificate_pem.encode(), answer.certificate_pem.encode()
    return replace(identity, root_pem=root_pem, certificate_pem=certificate_pem)


def _is_whole(identity: Identity) -> bool:
    """Report whether all parts parse and the key is the certificate's, unlike halfway through a copy."""
    from cryptography.hazmat.primitives.serialization import load_pem_private_key

    from swarmnet.core.identity.certificates import parse_certificates

    try:
        parse_certificates(identity.root_pem)
        key = load_pem_private_key(identity.key_pem.reveal(), None)
        return key.public_key() == parse_certificates(identity.certificate_pem)[0].public_key()
    except ValueError, TypeError:
        return False


def save(identity: Identity) -> None:
    """Write the roots and the certificate to the identity's files, if it has any."""
    for file, content in zip(identity.files, (identity.root_pem, identity.certificate_pem), strict=False):
        write_private(file, content)


class Connection(Protocol):
    """The part of a blocking client that renewals use."""

    should_renew: bool

    @property
    def GetCluster(self) -> BlockingCall[control.GetClusterRequest, control.GetClusterResponse]: ...  # noqa: N802
    def certify(self, csr_pem: str) -> IssueCertificateResponse: ...
    def close(self) -> None: ...


class Renewer:
    """A client's current identity, and the thread that renews it and follows its files.

    The thread has its own connection, so it works whatever the program does with the client.
    """

    def __init__(self, identity: Identity, connect: Callable[[Renewer], Connection]) -> None:
        self.identity = self._on_disk = identity
        self._connect = connect
        self._thread: threading.Thread | None = None
        self._wake, self._stopping = threading.Event(), threading.Event()
        self._lock = threading.Lock()
        self._warning = ""
        self.is_due = False
        """True from a manager's request until the renewal has succeeded or failed."""

    def reload(self) -> Identity:
        """Return the identity, from its files if they have changed and are complete."""
        with self._lock:
            if (read := self._read()) != self._on_disk and _is_whole(read):
                self.identity = self._on_disk = read
        return self.identity

    def _read(self) -> Identity:
        with suppress(InvalidArgument):
            return Identity.in_files(*self._on_disk.files) if self._on_disk.files else self._on_disk
        return self._on_disk

    def start(self) -> None:
        if self._thread is None or self._stopping.is_set():
            self._wake, self._stopping = threading.Event(), threading.Event()
            self._thread = threading.Thread(
                target=self._run, args=(self._wake, self._stopping), name="swarmnet-renewal", daemon=True
            )
            self._thread.start()

    def request(self) -> None:
        """Check at once, because a response has asked for a renewal."""
        self.is_due = True
        self._wake.set()

    def stop(self) -> None:
        """End the thread. Wait for it if a renewal is due, so that a short-lived program renews too."""
        self._stopping.set()
        self._wake.set()
        if self.is_due and self._thread not in (None, threading.current_thread()):
            assert self._thread is not None
            self._thread.join(_FINISH_TIMEOUT_S)

    def _run(self, wake: threading.Event, stopping: threading.Event) -> None:
        with closing(self._connect(self)) as swarm:
            connected_as = self.identity
            while True:
                wake.wait(_WAKE_TIMEOUT_S)
                wake.clear()
                if self.is_due or not stopping.is_set():
                    if self.reload() is not connected_as:
                        connected_as = self.identity
                        swarm.close()
                    self._check(swarm)
                    self.is_due = False
                if stopping.wait(_PAUSE_S):
                    return

    def _check(self, swarm: Connection) -> None:
        identity, swarm.should_renew = self.identity, False
        try:
            is_rotating = swarm.GetCluster(control.GetClusterRequest()).cluster.HasField("root_rotation")
        except SwarmnetError:  # the program's own calls report it
            return
        if not swarm.should_renew and (is_rotating or not identity.trusts_several_roots):
            return
        self.is_due = True
        step = "renew the client certificate"
        try:
            new = renewed(identity, swarm.certify)
            step = "save the renewed certificate"
            self._adopt(identity, new)
        except FAILURES as error:
            if (warning := f"cannot {step}: {error}") != self._warning:
                logging.getLogger("swarmnet.client").warning(warning)
            self._warning = warning

    def _adopt(self, old: Identity, new: Identity) -> None:
        """Use and save a renewed identity, unless the files have been replaced meanwhile."""
        self.reload()
        with self._lock:
            if self.identity is not old:
                return
            self.identity = new
            with new.locked() as is_locked:
                if is_locked and self._read() == self._on_disk:  # otherwise somebody else is writing them
                    save(new)
                    self._on_disk = new
