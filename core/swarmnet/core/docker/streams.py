"""What docker's clients get as streams: events, and the output of tasks."""

from __future__ import annotations

import json
import re
import struct
from collections.abc import Iterator, Mapping
from typing import Final

from google.protobuf.timestamp_pb2 import Timestamp

from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.docker.filters import Tests, has_label
from swarmnet.core.docker.objects import Document, moment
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
"""Docker has no events of keys: `swarmnet events` tells these."""
_OTHERS: Final = ("container", "image", "volume", "daemon", "plugin")
_OUT, _ERROR, _SYSTEM = 1, 2, 3
_KIND: Final = re.compile(rb"\r\ncontent-type:[ \t]*([^\r;]*)")
_CHUNKED: Final = re.compile(rb"\r\ntransfer-encoding:[ \t]*chunked")


def event_documents(event: types.Event) -> Iterator[Document]:
    """One document for each object that the event is about."""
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


def _is_of(kind: str) -> Tests[Document]:
    return {
        kind: lambda each, value: (
            each["Type"] == kind and value in (each["Actor"]["ID"], each["Actor"]["Attributes"]["name"])
        )
    }


EVENT_TESTS: Final[Tests[Document]] = {
    "type": lambda each, value: each["Type"] == value,
    "event": lambda each, value: each["Action"] == value,
    "scope": lambda each, value: each["scope"] == value,
    "label": lambda each, value: has_label(each["Actor"]["Attributes"], value),
    **{name: test for kind in _TYPES.values() for name, test in _is_of(kind).items()},
    **{name: lambda each, value: False for name in _OTHERS},
}


def parse_moment(text: str, what: str) -> Timestamp:
    """A time as seconds since 1970, or in the form of RFC 3339. InvalidArgument for anything else."""
    timestamp = Timestamp()
    whole, _, fraction = text.partition(".")
    try:
        if whole.isdecimal() and whole.isascii():
            timestamp.FromNanoseconds(int(whole) * 10**9 + int(fraction.ljust(9, "0")[:9] or 0))
        else:
            timestamp.FromJsonString(text)
    except ValueError:
        raise InvalidArgument(f"invalid {what} {text!r}", hint="Give seconds since 1970.") from None
    return timestamp


def parse_until(text: str, now_s: float) -> float:
    """Seconds since 1970, of a time or of how long ago it was: `24h`, `1h30m`."""
    if (before := duration_ns(text)) is not None:
        return now_s - before / 1e9
    return seconds(parse_moment(text, "until"))


def log_frame(line: types.LogLine, task: types.Task | None, *, timestamps: bool, details: bool) -> bytes:
    """A line as docker frames it: the stream, the length, then the line with its time and details if they are
    wanted."""
    head = f"{moment(line.at)} " if timestamps else ""
    if details:
        head += (
            ",".join(f"com.docker.swarm.{name}={value}" for name, value in _origin(line, task).items()) + " "
        )
    data = head.encode() + line.data + (b"" if line.continued else b"\n")
    return _frame(_ERROR if line.error else _OUT, data)


def error_frame(why: str) -> bytes:
    """The last frame of a stream that ends too soon: docker's client prints it as the engine's error."""
    return _frame(_SYSTEM, why.encode())


def last_words(answer: bytes, why: str) -> bytes:
    """The error that ends an interrupted stream of the engine, in the format of the stream. An archive ends
    without one."""
    head = answer.partition(b"\r\n\r\n")[0].lower() + b"\r\n"
    kind = _KIND.search(head)
    if kind is not None and kind[1] == b"application/x-tar":
        return b""
    if kind is not None and kind[1] == b"application/json":
        said = json.dumps({"errorDetail": {"message": why}, "error": why}).encode() + b"\r\n"
    else:
        said = error_frame(why)
    return b"%x\r\n%b\r\n0\r\n\r\n" % (len(said), said) if _CHUNKED.search(head) else said


def removal_document(why: str, at_ns: int) -> Document:
    """The last event that a client gets before its stream ends."""
    return {
        "Type": "daemon",
        "Action": "disconnect",
        "Actor": {"ID": "swarmnet", "Attributes": {"name": "swarmnet", "reason": why}},
        "scope": "local",
        "time": at_ns // 10**9,
        "timeNano": at_ns,
    }


def _frame(stream: int, data: bytes) -> bytes:
    return struct.pack(">BxxxL", stream, len(data)) + data


def _origin(line: types.LogLine, task: types.Task | None) -> Mapping[str, str]:
    node_id, service_id = (task.node_id, task.service_id) if task is not None else ("", "")
    return {"node.id": node_id, "service.id": service_id, "task.id": line.task_id}
