"""The wire encoding of errors: a google.rpc.Status with one ErrorInfo, which any gRPC client can read.

As in https://google.aip.dev/193, it has the domain "swarmnet", a stable reason, and the metadata key "hint".
"""

from collections.abc import Iterable
from typing import Any, Final, NamedTuple

from google.protobuf.message import DecodeError
from google.rpc.code_pb2 import Code
from google.rpc.error_details_pb2 import ErrorInfo
from google.rpc.status_pb2 import Status

from swarmnet.core.errors import BY_REASON, SwarmnetError

DOMAIN: Final = "swarmnet"
TRAILER: Final = "grpc-status-details-bin"
"""The trailing metadata key that carries an encoded Status."""
RENEW: Final = "swarmnet-renew"
"""The trailing metadata key with which a manager asks a client to renew its certificate."""
_TRAILERS_BYTES: Final = 7500
"""gRPC clients accept 8 KiB of trailing metadata. Beyond that they report only a size error."""
_SHORTENED_BYTES: Final = 1200
_DETAIL_BYTES: Final = 255
_PRINTABLE: Final = frozenset(range(0x20, 0x7F)) - {ord("%")}


class Refusal(NamedTuple):
    """The status code, message and trailers with which to abort a failed call.

    gRPC keeps a server's last call until the next one arrives, including any exception that was being handled
    at the abort. Its traceback would keep connections and secrets alive. So a server builds a Refusal inside
    its `except` block and aborts after it.
    """

    status: str
    message: str
    trailers: tuple[tuple[str, bytes], ...]


def refusal_of(error: SwarmnetError) -> Refusal:
    fitted = _fit_to_trailers(error)
    return Refusal(error.status, fitted.message, ((TRAILER, encode(fitted)),))


def _fit_to_trailers(error: SwarmnetError) -> SwarmnetError:
    """Return the error, with its message and hint shortened if they would exceed gRPC's metadata limit."""
    escaped = sum(1 if byte in _PRINTABLE else 3 for byte in error.message.encode())  # as `grpc-message`
    if escaped + len(encode(error)) * 4 // 3 <= _TRAILERS_BYTES:  # in base64
        return error
    details = {key: value for key, value in error.details.items() if len(value.encode()) <= _DETAIL_BYTES}
    return BY_REASON.get(error.reason, SwarmnetError)(
        _elide_middle(error.message), hint=_elide_middle(error.hint)
    ).with_details(**details)


def _elide_middle(text: str) -> str:
    raw, half = text.encode(), _SHORTENED_BYTES // 2
    if len(raw) <= _SHORTENED_BYTES:
        return text
    return f"{raw[:half].decode(errors='ignore')} ... {raw[-half:].decode(errors='ignore')}"


def encode(error: SwarmnetError) -> bytes:
    """Encode an error as a google.rpc.Status."""
    metadata = error.details | ({"hint": error.hint} if error.hint else {})
    info = ErrorInfo(reason=error.reason, domain=DOMAIN, metadata=metadata)
    status = Status(code=Code.Value(error.status), message=error.message)
    status.details.add().Pack(info)
    return bytes(status.SerializeToString())


def decode(raw: bytes) -> SwarmnetError | None:
    """Decode a google.rpc.Status. Return None if it is malformed or not a swarmnet error."""
    try:
        status = Status.FromString(raw)
        info = ErrorInfo()
        for detail in status.details:
            if detail.Unpack(info) and info.domain == DOMAIN:
                kind = BY_REASON.get(info.reason, SwarmnetError)
                details = dict(info.metadata)
                hint = details.pop("hint", "")
                return kind(status.message, hint=hint).with_details(**details)
    except DecodeError:
        return None
    return None


def error_in(trailing_metadata: Iterable[Any] | None) -> SwarmnetError | None:
    """Return the swarmnet error in a call's trailing metadata, or None."""
    for key, value in trailing_metadata or ():
        if key == TRAILER and isinstance(value, bytes) and (error := decode(value)) is not None:
            return error
    return None
