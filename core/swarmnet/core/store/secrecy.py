"""Secret fields, which the .proto files mark with `debug_redact`.

`redact` hides them from every read-only interface: gRPC, the Docker API and the dashboard.
"""

from collections.abc import Iterable, Iterator, Mapping, Sequence
from functools import cache
from typing import Any, Final, TypeVar, cast

from google.protobuf.descriptor import Descriptor, FieldDescriptor
from google.protobuf.message import Message

from swarmnet.api.v1 import store_pb2 as store

SECRET_KINDS: Final = (store.ClusterSecrets, store.ScopeSecrets, store.SecretData)
"""The kinds that only managers may see, and whose secrets are erased from disk after removal. Marked fields
of other kinds are only redacted.
"""
_SECRETS: Final[Mapping[type[Message], Sequence[FieldDescriptor]]] = {
    kind: [field for field in kind.DESCRIPTOR.fields if field.GetOptions().debug_redact]
    for kind in SECRET_KINDS
}


def secrets_in(message: Message) -> frozenset[bytes]:
    """Return the values of a stored object's secret fields."""
    return frozenset(filter(None, _values(message)))


M = TypeVar("M", bound=Message)
REDACTED: Final = "[redacted]"


def redact(original: M) -> M:
    """Return a copy without the values of marked fields.

    Lists keep their length. Environment variables and maps keep their names, as in `KEY=[redacted]`.
    """
    message_copy = type(original)()
    message_copy.CopyFrom(original)
    _redact(message_copy)
    return message_copy


def _redact(message_copy: Message) -> None:
    for field, is_marked in _fields_with_secrets(message_copy.DESCRIPTOR):
        if not field.is_repeated:
            if is_marked:
                message_copy.ClearField(field.name)
            elif message_copy.HasField(field.name):
                _redact(getattr(message_copy, field.name))
        elif not (values := getattr(message_copy, field.name)):
            continue
        elif is_marked:
            _hide_values(field, values)
        else:
            for message in _items(field, values):
                _redact(cast("Message", message))


def _hide_values(field: FieldDescriptor, values: Any) -> None:
    if field.type == FieldDescriptor.TYPE_STRING:
        # Only in an environment variable is the text before "=" a name. In an argument it may be a password.
        values[:] = [_without_value(each) if field.name == "env" else REDACTED for each in values]
    elif _is_map(field) and all(isinstance(each, str) for each in values.values()):
        values.update(dict.fromkeys(values, REDACTED))
    else:
        values.clear()


def _without_value(variable: str) -> str:
    name, equals, _ = variable.partition("=")
    return f"{name}={REDACTED}" if equals else REDACTED


@cache
def _fields_with_secrets(kind: Descriptor) -> Sequence[tuple[FieldDescriptor, bool]]:
    """Return the protobuf fields that are secret (True) or may contain a secret field (False).

    Visiting only these keeps the redaction of 30,000 tasks cheap.
    """
    return [(each, each.GetOptions().debug_redact) for each in kind.fields if _leads_to_secret(each, set())]


def _leads_to_secret(field: FieldDescriptor, seen: set[Descriptor]) -> bool:
    if field.GetOptions().debug_redact:
        return True
    if field.message_type is None or field.message_type in seen:
        return False
    seen.add(field.message_type)
    return any(_leads_to_secret(each, seen) for each in field.message_type.fields)


def _is_map(field: FieldDescriptor) -> bool:
    return field.message_type is not None and field.message_type.GetOptions().map_entry


def _values(message: Message) -> Iterator[bytes]:
    for field in _SECRETS.get(type(message), ()):
        yield from cast("Iterable[bytes]", _items(field, getattr(message, field.name)))


def _items(field: FieldDescriptor, value: object) -> Iterable[object]:
    if _is_map(field):
        return cast("dict[object, object]", value).values()
    return cast("Iterable[object]", value) if field.is_repeated else (value,)
