"""Errors on the wire: google.rpc.Status with one ErrorInfo, the form that gRPC clients of any language read.

https://google.aip.dev/193: domain "swarmnet", a stable reason, and the next step as metadata "hint".
"""

from __future__ import annotations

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
"""The trailing metadata key by which a manager tells a client that its certificate should be renewed."""
_TRAILERS_BYTES: Final = 7500
"""gRPC's clients take 8 KiB of trailing metadata. Of more they tell only that it was too large."""
_SHORTENED_BYTES: Final = 1200
_PRINTABLE: Final = frozenset(range(0x20, 0x7F)) - {ord("%")}


class Refusal(NamedTuple):
    """What a call ends with for an error, and nothing else of it.

    gRPC keeps a server's last call until the next one comes, with any error that was being handled when it
    was aborted, and so with all that the error went through: connections, secrets. A server therefore takes
    this out of its `except`, and aborts after it.
    """

    status: str
    message: str
    trailers: tuple[tuple[str, bytes], ...]


def refusal_of(error: SwarmnetError) -> Refusal:
    said = _fitting(error)
    return Refusal(error.status, said.message, ((TRAILER, encode(said)),))


def _fitting(error: SwarmnetError) -> SwarmnetError:
    """The error, without the middle of its texts if these are too long to arrive."""
    escaped = sum(1 if byte in _PRINTABLE else 3 for byte in error.message.encode())  # as `grpc-message`
    if escaped + len(encode(error)) * 4 // 3 <= _TRAILERS_BYTES:  # in base64
        return error
    return BY_REASON.get(error.reason, SwarmnetError)(_shortened(error.message), hint=_shortened(error.hint))


def _shortened(text: str) -> str:
    raw, half = text.encode(), _SHORTENED_BYTES // 2
    if len(raw) <= _SHORTENED_BYTES:
        return text
    return f"{raw[:half].decode(errors='ignore')} ... {raw[-half:].decode(errors='ignore')}"


def encode(error: SwarmnetError) -> bytes:
    """The encoded Status of an error."""
    info = ErrorInfo(reason=error.reason, domain=DOMAIN, metadata={"hint": error.hint} if error.hint else {})
    status = Status(code=Code.Value(error.status), message=error.message)
    status.details.add().Pack(info)
    return bytes(status.SerializeToString())


def decode(raw: bytes) -> SwarmnetError | None:
    """The error that `encode` saw; None when the bytes are not one of ours."""
    try:
        status = Status.FromString(raw)
        info = ErrorInfo()
        for detail in status.details:
            if detail.Unpack(info) and info.domain == DOMAIN:
                kind = BY_REASON.get(info.reason, SwarmnetError)
                return kind(status.message, hint=info.metadata.get("hint", ""))
    except DecodeError:
        return None
    return None


def error_in(trailing_metadata: Iterable[Any] | None) -> SwarmnetError | None:
    """The error of swarmnet's that came with the end of a call, if there was one."""
    for key, value in trailing_metadata or ():
        if key == TRAILER and isinstance(value, bytes) and (error := decode(value)) is not None:
            return error
    return None
