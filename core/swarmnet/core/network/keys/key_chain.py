"""Keys on their way to a worker, sealed once more inside of TLS: what TLS leaves in memory opens nothing.

A library that decrypts a stream keeps what it decrypted in buffers of its own, for as long as it likes. So
that a key is gone from a worker's memory when the worker forgets it, each message's keys are sealed under one
that is used for this message only and forgotten on both sides.

    shared  = X25519(the worker's pair of this session, the manager's pair of this session)      RFC 7748
    link 0  = shared, then the worker's public key, then the manager's
    step    = HKDF-SHA256(link n, info "swarmnet/1 key chain") -> key n (32 bytes), link n+1 (32 bytes)
    sealed  = AES-256-GCM(key n, nonce of zeros: the key is used once)

Who the other side is, TLS has proved already.
"""

from __future__ import annotations

from collections.abc import Collection
from typing import Final, TypeVar

from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.asymmetric.x25519 import X25519PrivateKey, X25519PublicKey
from cryptography.hazmat.primitives.ciphers.aead import AESGCM
from google.protobuf.message import DecodeError

from swarmnet.api.v1 import dispatcher_pb2 as dispatcher
from swarmnet.core.errors import Internal
from swarmnet.core.hkdf import hkdf
from swarmnet.core.secret import SecretBytes

MessageT = TypeVar("MessageT", dispatcher.Keys, dispatcher.AssignedBlob)

PUBLIC_KEY_BYTES: Final = 32
_LABEL: Final = b"swarmnet/1 key chain"
_NONCE: Final = bytes(12)


class KeyChain:
    """One end of a session: what one end seals, the other opens, each message once and in order."""

    def __init__(self, link: SecretBytes) -> None:
        self._link = link

    def seal(self, plain: bytes) -> bytes:
        return AESGCM(self._next()).encrypt(_NONCE, plain, None)

    def open(self, sealed: bytes) -> bytes:
        """ValueError for what is not the next message of the other end; the chain is of no use after that."""
        try:
            return AESGCM(self._next()).decrypt(_NONCE, sealed, None)
        except InvalidTag:
            raise ValueError("not sealed by the other end of this session, or out of order") from None

    def _next(self) -> bytes:
        derived = hkdf(self._link.reveal(), _LABEL, 64)
        self._link.erase()
        self._link = SecretBytes(derived[32:])
        return derived[:32]


class KeyOffer:
    """A key pair for one session, made of 32 random bytes. It is forgotten once it has made its chain."""

    def __init__(self, random32: bytes) -> None:
        self._private = X25519PrivateKey.from_private_bytes(random32)
        self.public = self._private.public_key().public_bytes_raw()

    def workers_end(self, managers_public: bytes) -> KeyChain:
        """The worker's end of the chain. ValueError for what is no public key."""
        return self._chain(managers_public, self.public + managers_public)

    def managers_end(self, workers_public: bytes) -> KeyChain:
        """The manager's end of the chain. ValueError for what is no public key."""
        return self._chain(workers_public, workers_public + self.public)

    def _chain(self, other: bytes, public_keys: bytes) -> KeyChain:
        return KeyChain(
            SecretBytes(self._private.exchange(X25519PublicKey.from_public_bytes(other)) + public_keys)
        )


class Opener:
    """The worker's end: opens the keys of one session's assignments, and what secrets and configs hold."""

    def __init__(self, random32: bytes) -> None:
        offer = KeyOffer(random32)
        self.public = offer.public
        self._offer: KeyOffer | None = offer
        self._chain: KeyChain | None = None
        self._blobs: dict[str, bytes] = {}
        self._networks: dict[str, dispatcher.AssignedNetwork] = {}

    def take(self, sealed: dispatcher.SealedBlob) -> None:
        """Keep it for the assignments that refer to it. Internal as below."""
        self._hear(sealed.key_offer)
        blob = self._open(sealed.sealed, dispatcher.AssignedBlob, "what a secret or config holds")
        self._blobs[blob.id] = blob.data

    def opened(self, assignment: dispatcher.Assignment) -> dispatcher.Assignment:
        """The assignment with its keys, blobs and networks. Internal for what cannot be opened: the session
        is of no use."""
        self._hear(assignment.key_offer)
        self.recall(assignment.networks)
        if assignment.sealed_keys:
            what = f"keys of assignment {assignment.sequence}"
            assignment.keys.extend(self._open(assignment.sealed_keys, dispatcher.Keys, what).scopes)
        self._blobs = {blob.id: self._blobs[blob.id] for blob in assignment.blobs if blob.id in self._blobs}
        for blob in assignment.blobs:
            blob.data = self._blobs.get(blob.id, b"")
        return assignment

    def recall(self, networks: Collection[dispatcher.AssignedNetwork]) -> None:
        """Put in what the last assignment said of those that have not changed."""
        for assigned in networks:
            if assigned.unchanged:
                if (known := self._networks.get(assigned.network.meta.id)) is None:
                    raise Internal(
                        f"network {assigned.network.meta.id} is said to be as before, and is not known"
                    )
                assigned.CopyFrom(known)
        self._networks = {each.network.meta.id: each for each in networks}

    def _hear(self, offer: bytes) -> None:
        if self._offer is not None and offer:
            self._chain, self._offer = self._offer.workers_end(offer), None

    def _open(self, sealed: bytes, kind: type[MessageT], what: str) -> MessageT:
        try:
            if self._chain is None:
                raise ValueError("the manager made no offer")
            return kind.FromString(self._chain.open(sealed))
        except (ValueError, DecodeError) as error:
            raise Internal(
                f"{what} cannot be opened: {error}", hint="Look at the versions of managers and workers."
            ) from None
