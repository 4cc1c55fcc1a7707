"""Idempotent API calls: a request id may repeat only the call that first used it.

The state stores a digest of each applied call with its request id (requests.py), and the store refuses a
different call with that id. Request ids are eventually evicted, so the id of a created object is also derived
from the call, and a late retry still finds its object. The id is HMAC(ClusterSecrets.id_key, request id and
digest), which no caller can predict.
"""

import hmac
from collections.abc import Callable
from functools import cache
from hashlib import sha256
from typing import Any, Final, NamedTuple, TypeVar

from google.protobuf.message import Message

from swarmnet.api.v1 import store_pb2 as store
from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.errors import InvalidArgument, NoLeader
from swarmnet.core.ids import make_attachment_id, make_id
from swarmnet.core.store.state import Object, State, Transaction

M = TypeVar("M", bound=Object)
ID_KEY_BYTES: Final = 32
_DIGEST_BYTES: Final = 12
_ID_LABEL: Final = b"swarmnet/1 object id"
_NOT_DIGESTED: Final = frozenset(
    f"swarmnet.api.v1.{name}"
    for name in (
        "CreateSecretRequest.data",
        "UpdateSecretRequest.data",
        "RegistryAuth.password",
        "RegistryAuth.identity_token",
        "RotateRootCertificateRequest.root_key_pem",
    )
)
"""Secrets that are erased on removal. A digest would outlive them and let a thief test guesses, so the
handlers compare them with the stored value."""


class Call(NamedTuple):
    """The identity of an API call, for detecting retries: its request id and a digest of its request.

    `node_id` is set for a worker, so that its request ids cannot collide with those of other callers.
    """

    request_id: str = ""
    digest: bytes = b""
    node_id: str = ""

    @property
    def key(self) -> str:
        """The id under which the replicated state records that this API call was applied."""
        return f"{self.node_id}/{self.request_id}" if self.node_id else self.request_id


NO_CALL: Final = Call()


def call_of(request: Any, node_id: str = "") -> Call:
    """Return a request's id and digest, for detecting retries. It must have a `request_id` field."""
    if not request.request_id:
        return NO_CALL
    encoded = ascii((request.DESCRIPTOR.full_name, _canonical(request))).encode()
    return Call(request.request_id, sha256(encoded).digest()[:_DIGEST_BYTES], node_id)


def _canonical(value: Message) -> object:
    """Convert a message to lists and scalars. Its wire encoding may differ between protobuf libraries."""
    fields: list[tuple[int, object]] = []
    for field, content in value.ListFields():
        number, convert = _converter(field)
        fields.append((number, content if convert is None else convert(content)))
    return fields


@cache
def _converter(field: Any) -> tuple[int, Callable[[Any], object] | None]:
    """Return a field's number, and the function that makes its value canonical, or None for a scalar."""
    kind = field.message_type
    if field.full_name in _NOT_DIGESTED:
        return field.number, lambda _: None
    if kind is None:
        return field.number, list if field.is_repeated else None
    if not field.is_repeated:
        return field.number, _canonical
    if not kind.GetOptions().map_entry:
        return field.number, lambda items: [_canonical(each) for each in items]
    if kind.fields_by_name["value"].message_type is None:
        return field.number, lambda items: [(key, items[key]) for key in sorted(items)]
    return field.number, lambda items: [(key, _canonical(items[key])) for key in sorted(items)]


def reused(request_id: str) -> InvalidArgument:
    return InvalidArgument(
        f"request id {request_id!r} was already used for a different call",
        hint="Give each call a new request id, and reuse one only to repeat the same call.",
    )


def check_same_call(state: State, call: Call) -> None:
    """Raise InvalidArgument if the state remembers a different call with this request id.

    A manager's own commands have random ids and no digest, and are not checked.
    """
    if call.digest and state.request_digest(call.key) not in (b"", call.digest):
        raise reused(call.request_id)


def find_created(
    state: State,
    transaction: Transaction,
    call: Call,
    kind: type[M],
    *,
    matches: Callable[[M], bool] = lambda _: True,
    random16: bytes,
) -> tuple[str, bool]:
    """Return the id of the object that an API call creates, and whether an earlier try already created it.

    `matches` compares an existing object with the part of the request that the digest omits. Raise
    InvalidArgument if the id belongs to a different call.
    """
    to_id = make_attachment_id if kind is types.NetworkEndpoint else make_id
    if not call.request_id:
        return to_id(random16), False
    held = transaction.peek(store.ClusterSecrets, transaction.cluster().meta.id)
    if held is None or not held.id_key:
        raise NoLeader  # a leader creates the key before it serves
    id_ = to_id(hmac.digest(held.id_key, _ID_LABEL + call.digest + call.key.encode(), "sha256")[:16])
    if (found := transaction.get(kind, id_)) is not None:
        if not matches(found):
            raise reused(call.request_id)
        return id_, True
    if state.applied(call.key) and (kind is types.Secret or not state.request_digest(call.key)):
        # The command would be dropped as a duplicate, and nothing shows that this is the same call.
        raise InvalidArgument(
            f"request id {call.request_id!r} was already used, for a different call or a removed object",
            hint="Use a new request id.",
        )
    return id_, False
