"""Encryption of epoch secrets for a cluster store that must not be able to read them.

    line of the key file   32 random bytes, base64
    key of a scope         HKDF-SHA256 of the line, info = "swarmnet/1 shared keys" . scope id
    sealed                 nonce (12 random bytes) . AES-256-GCM of a ScopeSecrets
    associated data        the serialized KeyScope, so that epoch numbers and roles cannot be changed

The first line encrypts and every line decrypts. To replace a key without downtime, append the new line on
every host, then move it to the top on every host, and drop the old line once all scopes have rotated.
"""

from base64 import b64decode
from binascii import Error
from collections.abc import Mapping, Sequence
from typing import Final

from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.ciphers.aead import AESGCM

from swarmnet.api.v1 import shared_pb2 as shared
from swarmnet.api.v1 import store_pb2 as store
from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.errors import FailedPrecondition, InvalidArgument
from swarmnet.core.hkdf import hkdf
from swarmnet.core.network.keys.rotation import progress
from swarmnet.core.secret import SecretBytes
from swarmnet.core.text.saved_text import unindented
from swarmnet.core.text.timestamps import stamp

KEY_BYTES: Final = 32
NONCE_BYTES: Final = 12
_LABEL: Final = b"swarmnet/1 shared keys"
_KEY_FILE_HINT: Final = "Make one with `head -c 32 /dev/urandom | base64`, and give every host the same file."


def parse_keys(text: bytes) -> tuple[SecretBytes, ...]:
    """Return the keys in a key file. Raise InvalidArgument unless each line is 32 bytes in base64."""
    try:
        raw = [b64decode(line, validate=True) for line in unindented(text).split()]
    except Error:
        raw = []
    if not raw or any(len(each) != KEY_BYTES for each in raw):
        raise InvalidArgument(
            f"invalid cluster store key file: each line must be {KEY_BYTES} bytes in base64",
            hint=_KEY_FILE_HINT,
        )
    return tuple(map(SecretBytes, raw))


def seal(
    keys: Sequence[SecretBytes], scope: types.KeyScope, secrets: Mapping[int, bytes], nonce: bytes
) -> shared.SharedKeys:
    """Encrypt a scope's epoch secrets (32 bytes each, by epoch number) with the first key."""
    public = scope.SerializeToString(deterministic=True)
    plain = store.ScopeSecrets(secrets=secrets).SerializeToString()
    return shared.SharedKeys(
        scope=public, sealed=nonce + _cipher(keys[0], scope).encrypt(nonce, plain, public)
    )


def read_scope(stored: shared.SharedKeys) -> types.KeyScope:
    """Return the unencrypted part of a stored key entry."""
    scope = types.KeyScope.FromString(stored.scope)
    # The scope decides, not the epoch, because a host of an older release may still create epochs.
    for epoch in scope.epochs:
        if 0 < scope.paired_from <= epoch.number:
            epoch.derivation = types.KEY_DERIVATION_PAIRS
    return scope


def with_pair_keys(scope: types.KeyScope, now: float) -> types.KeyScope:
    """Return the scope with pair keys from its next epoch on, which is due now."""
    changed = types.KeyScope()
    changed.CopyFrom(scope)
    changed.paired_from = progress(scope)[0] + 1
    changed.due_at.CopyFrom(stamp(now))
    return changed


def is_earlier(stored: shared.SharedKeys, known: shared.SharedKeys) -> bool:
    """Report whether `stored` is from an earlier rotation step than `known`, or lacks its pair keys."""
    then, now = read_scope(stored), read_scope(known)
    return progress(then) < progress(now) or (bool(now.paired_from) and not then.paired_from)


def unseal(keys: Sequence[SecretBytes], stored: shared.SharedKeys) -> dict[int, bytes]:
    """Return the decrypted secrets by epoch number. Raise FailedPrecondition if no key decrypts them."""
    scope = read_scope(stored)
    nonce, rest = stored.sealed[:NONCE_BYTES], stored.sealed[NONCE_BYTES:]
    for key in keys:
        try:
            plain = _cipher(key, scope).decrypt(nonce, rest, stored.scope)
        except InvalidTag, ValueError:
            continue
        return dict(store.ScopeSecrets.FromString(plain).secrets)
    raise FailedPrecondition(
        f"the keys of network {scope.meta.id} were sealed with other --cluster-store-keys than this host's, "
        "or changed in the store",
        hint="Give every host the same file.",
    )


def _cipher(key: SecretBytes, scope: types.KeyScope) -> AESGCM:
    return AESGCM(hkdf(key.reveal(), _LABEL + scope.meta.id.encode(), KEY_BYTES))
