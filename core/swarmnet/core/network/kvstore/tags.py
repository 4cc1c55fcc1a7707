"""Authentication of the cluster store's records with the key file.

    key     HKDF-SHA256 of a line of the key file, info = "swarmnet/1 record tags"
    tag     HMAC-SHA256 of: cluster id . 0 . store key . 0 . the serialized record without its tag
    value   the serialized record . its field 15 with the tag

The tag is the value's last field, so it covers exact bytes, and older releases still parse the record. The
first line of the file makes tags and every line verifies them, as in sealing.py.
"""

import hmac
from collections.abc import Sequence
from typing import Final

from swarmnet.core.hkdf import hkdf
from swarmnet.core.network.kvstore.records import Tagged
from swarmnet.core.secret import SecretBytes

_LABEL: Final = b"swarmnet/1 record tags"
_TAG_BYTES: Final = 32
_FIELD: Final = bytes([15 << 3 | 2, _TAG_BYTES])
"""Protobuf's header of field 15 with that many bytes."""


class Tags:
    """Makes and verifies tags with the keys of a key file. Without keys it makes none, and none is valid."""

    def __init__(self, key_file: Sequence[SecretBytes]) -> None:
        self._keys = [SecretBytes(hkdf(each.reveal(), _LABEL, _TAG_BYTES)) for each in key_file]

    def serialize(self, cluster_id: str, key: str, record: Tagged) -> bytes:
        """Return the value to store under `key`. This clears the tag that `record` was read with."""
        record.ClearField("tag")
        body = record.SerializeToString(deterministic=True)
        return body + _tag(self._keys[0], cluster_id, key, body) if self._keys else body

    def is_valid(self, cluster_id: str, key: str, value: bytes) -> bool:
        end = -len(_FIELD) - _TAG_BYTES
        body, tag = value[:end], value[end:]
        return any(hmac.compare_digest(tag, _tag(each, cluster_id, key, body)) for each in self._keys)


def _tag(secret: SecretBytes, cluster_id: str, key: str, body: bytes) -> bytes:
    message = b"\0".join((cluster_id.encode(), key.encode(), body))
    return _FIELD + hmac.digest(secret.reveal(), message, "sha256")
