"""A key ratchet that encrypts keys and secrets for a worker a second time, inside TLS.

TLS libraries keep plaintext in their own buffers indefinitely. So that a key is really gone from a worker's
memory once the worker erases it, each message is encrypted with a one-time key that both sides then erase.

    shared  = X25519(the worker's session key, the manager's session key)      RFC 7748
    link 0  = shared, then the worker's public key, then the manager's
    step    = HKDF-SHA256(link n, info "swarmnet/1 key chain") -> key n (32 bytes), link n+1 (32 bytes)
    sealed  = AES-256-GCM(key n, nonce of zeros: the key is used once)

TLS has already authenticated both sides.
"""

from typing import Final, TypeVar

from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.asymmetric.x25519 import X25519PrivateKey, X25519PublicKey
from cryptography.hazmat.primitives.ciphers.aead import AESGCM
from google.protobuf.message import DecodeError

from swarmnet.api.v1 import dispatcher_pb2 as dispatcher
from swarmnet.core.errors import Internal
from swarmnet.core.hkdf import hkdf
from swarmnet.core.network.assignment_deltas import Merger
from swarmnet.core.secret import SecretBytes

MessageT = TypeVar("MessageT", dispatcher.Keys, dispatcher.AssignedBlob)

_LABEL: Final = b"swarmnet/1 key chain"
_NONCE: Final = bytes(12)


class KeyChain:
    """One end of a session's key ratchet. The peer must decrypt each message once, in order."""

    def __init__(self, link: SecretBytes) -> None:
        self._link = link

    def seal(self, plain: bytes) -> bytes:
        return AESGCM(self._next()).encrypt(_NONCE, plain, None)

    def open(self, sealed: bytes) -> bytes:
        """Decrypt the peer's next message. Raise ValueError for anything else, which leaves the chain
        unusable.
        """
        try:
            return AESGCM(self._next()).decrypt(_NONCE, sealed, None)
        except InvalidTag:
            raise ValueError(
                "the message was not encrypted by this session's peer, or is out of order"
            ) from None

    def _next(self) -> bytes:
        derived = hkdf(self._link.reveal(), _LABEL, 64)
        self._link.erase()
        self._link = SecretBytes(derived[32:])
        return derived[:32]


class KeyOffer:
    """An ephemeral X25519 key pair from which one session's KeyChain is derived."""

    def __init__(self, random32: bytes) -> None:
        self._private = X25519PrivateKey.from_private_bytes(random32)
        self.public = self._private.public_key().public_bytes_raw()

    def workers_end(self, managers_public: bytes) -> KeyChain:
        """Return the worker's end of the key ratchet. Raise ValueError for an invalid public key."""
        return self._chain(managers_public, self.public + managers_public)

    def managers_end(self, workers_public: bytes) -> KeyChain:
        """Return the manager's end of the key ratchet. Raise ValueError for an invalid public key."""
        return self._chain(workers_public, workers_public + self.public)

    def _chain(self, other: bytes, public_keys: bytes) -> KeyChain:
        return KeyChain(
            SecretBytes(self._private.exchange(X25519PublicKey.from_public_bytes(other)) + public_keys)
        )


class Opener:
    """The worker's decoder for one dispatcher session. It decrypts keys, secrets and configs, and completes
    assignments.
    """

    def __init__(self, random32: bytes) -> None:
        offer = KeyOffer(random32)
        self.public = offer.public
        self._offer: KeyOffer | None = offer
        self._chain: KeyChain | None = None
        self._blobs: dict[str, bytes] = {}
        self._merger = Merger()

    def take(self, sealed: dispatcher.SealedBlob) -> None:
        """Decrypt a secret or config and keep it for later assignments. Raise Internal if that fails."""
        self._accept_offer(sealed.key_offer)
        blob = self._open(sealed.sealed, dispatcher.AssignedBlob, "a secret or config")
        self._blobs[blob.id] = blob.data

    def opened(self, assignment: dispatcher.Assignment) -> dispatcher.Assignment:
        """Fill in the assignment's decrypted keys, secrets, configs and unchanged parts, and return it.

        Raise Internal if that fails; the dispatcher session is then unusable.
        """
        self._accept_offer(assignment.key_offer)
        self._merger.complete(assignment)
        if assignment.sealed_keys:
            what = f"keys of assignment {assignment.sequence}"
            assignment.keys.extend(self._open(assignment.sealed_keys, dispatcher.Keys, what).scopes)
        self._blobs = {blob.id: self._blobs[blob.id] for blob in assignment.blobs if blob.id in self._blobs}
        for blob in assignment.blobs:
            blob.data = self._blobs.get(blob.id, b"")
        return assignment

    def _accept_offer(self, offer: bytes) -> None:
        if self._offer is not None and offer:
            self._chain, self._offer = self._offer.workers_end(offer), None

    def _open(self, sealed: bytes, kind: type[MessageT], what: str) -> MessageT:
        try:
            if self._chain is None:
                raise ValueError("the manager sent no public key for this dispatcher session")
            return kind.FromString(self._chain.open(sealed))
        except (ValueError, DecodeError) as error:
            raise Internal(
                f"cannot decrypt {what}: {error}", hint="Check the versions of the managers and workers."
            ) from None
