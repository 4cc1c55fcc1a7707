"""Docker Engine API streams: events and task logs."""

import json
import re
import struct
from collections.abc import Iterator, Mapping
from typing import Final

from google.protobuf.timestamp_pb2 import Timestamp

from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.docker.filters import Predicates, has_label
from swarmnet.core.docker.objects import Document, format_time
from swarmnet.core.errors import InvalidArgument
from swarmnet.core.text.quantities import duration_ns
from swarmnet.core.text.timestamps import seconds

_TYPES: Final = {
    types.EVENT_TYPE_NODE: "node",
    types.EVENT_TYPE_NETWORK: "network",
    types.EVENT_TYPE_SERVICE: "service",
    types.EVENT_TYPE_CONFIG: "config",
    types.EVENT_TYPE_SECRET: "secret",
}
"""Docker's event types. Key events have no equivalent and appear only in `swarmnet events`."""
_ENGINE_TYPES: Final = ("container", "image", "volume", "daemon", "plugin")
_OUT, _ERROR, _SYSTEM = 1, 2, 3
_CONTENT_TYPE: Final = re.compile(rb"\r\ncontent-type:[ \t]*([^\r;]*)")
_CHUNKED: Final = re.compile(rb"\r\ntransfer-encoding:[ \t]*chunked")


def event_documents(event: types.Event) -> Iterator[Document]:
    """Yield one Docker event for each object that a swarmnet event concerns."""
    if (kind := _TYPES.get(event.type)) is None:
        return
    at_ns = event.meta.created_at.ToNanoseconds()
    for subject in event.subjects:
        yield {
            "Type": kind,
            "Action": event.action,
            "Actor": {"ID": subject.id, "Attributes": {"name": subject.name, **event.attributes}},
            "scope": "swarm",
            "time": at_ns // 10**9,
            "timeNano": at_ns,
        }


def _object_filter(kind: str) -> Predicates[Document]:
    return {
        kind: lambda each, value: (
            each["Type"] == kind
            and (
                each["Actor"]["ID"].startswith(value) or each["Actor"]["Attributes"]["name"].startswith(value)
            )
        )
    }


EVENT_FILTERS: Final[Predicates[Document]] = {
    "type": lambda each, value: each["Type"] == value,
    "event": lambda each, value: each["Action"] == value,
    "scope": lambda each, value: each["scope"] == value,
    "label": lambda each, value: has_label(each["Actor"]["Attributes"], value),
    **{name: test for kind in _TYPES.values() for name, test in _object_filter(kind).items()},
    **{name: lambda each, value: False for name in _ENGINE_TYPES},
}


def parse_timestamp(text: str, what: str) -> Timestamp:
    """Parse a Unix timestamp or an RFC 3339 time. Raise InvalidArgument for anything else."""
    timestamp = Timestamp()
    whole, _, fraction = text.partition(".")
    try:
        if whole.isdecimal() and whole.isascii():
            timestamp.FromNanoseconds(int(whole) * 10**9 + int(fraction.ljust(9, "0")[:9] or 0))
        else:
            timestamp.FromJsonString(text)
    except ValueError:
        raise InvalidArgument(
            f"invalid {what} {text!r}", hint="Use a Unix timestamp or an RFC 3339 time."
        ) from None
    return timestamp


def parse_until(text: str, now_s: float) -> float:
    """Parse an absolute time, or a duration before now such as `1h30m`, into Unix seconds."""
    if (before := duration_ns(text)) is not None:
        return now_s - before / 1e9
    return seconds(parse_timestamp(text, "until"))


def log_frame(line: types.LogLine, task: types.Task | None, *, timestamps: bool, details: bool) -> bytes:
    """Encode a log line as a Docker stream frame: stream ID, length, optional timestamp and details, text.

    The output of a task with a terminal is not framed.
    """
    head = f"{format_time(line.at)} " if timestamps else ""
    if details:
        head += (
            ",".join(f"com.docker.swarm.{name}={value}" for name, value in _origin(line, task).items()) + " "
        )
    data = head.encode() + line.data + (b"" if line.continued else b"\n")
    return data if task is not None and task.spec.tty else _frame(_ERROR if line.error else _OUT, data)


def gap_notice(gap: types.LogGap, now: Timestamp) -> types.LogLine:
    """Return a gap as a line on its task's stderr, as Docker's streams have no warnings."""
    at, text = gap.before if gap.HasField("before") else now, f"swarmnet: warning: {gap.message}"
    return types.LogLine(task_id=next(iter(gap.task_ids), ""), at=at, error=True, data=text.encode())


def error_frame(reason: str) -> bytes:
    """Encode the final frame of an interrupted stream, which the docker CLI prints as an engine error."""
    return _frame(_SYSTEM, reason.encode())


def stream_error_trailer(response: bytes, reason: str) -> bytes:
    """Encode an error to append to an interrupted engine response, in that response's format.

    `response` holds the response's headers. A tar archive cannot carry an error, so the result is then empty.
    """
    head = response.partition(b"\r\n\r\n")[0].lower() + b"\r\n"
    kind = _CONTENT_TYPE.search(head)
    if kind is not None and kind[1] == b"application/x-tar":
        return b""
    if kind is not None and kind[1] == b"application/json":
        payload = json.dumps({"errorDetail": {"message": reason}, "error": reason}).encode() + b"\r\n"
    else:
        payload = error_frame(reason)
    return b"%x\r\n%b\r\n0\r\n\r\n" % (len(payload), payload) if _CHUNKED.search(head) else payload


def disconnect_event(reason: str, at_ns: int) -> Document:
    """Build the `disconnect` event that a client receives just before its event stream is closed."""
    return {
        "Type": "daemon",
        "Action": "disconnect",
        "Actor": {"ID": "swarmnet", "Attributes": {"name": "swarmnet", "reason": reason}},
        "scope": "local",
        "time": at_ns // 10**9,
        "timeNano": at_ns,
    }


def _frame(stream: int, data: bytes) -> bytes:
    return struct.pack(">BxxxL", stream, len(data)) + data


def _origin(line: types.LogLine, task: types.Task | None) -> Mapping[str, str]:
    node_id, service_id = (task.node_id, task.service_id) if task is not None else ("", "")
    return {"node.id": node_id, "service.id": service_id, "task.id": line.task_id}
