"""Parsing of Docker API request bodies by the engine's rules: keys ignore case, and null means unset.

Fields that the parser does not read are tracked, so that they can be rejected by name instead of being
dropped silently.
"""

import json
from typing import Any, Final, TypeVar

from swarmnet.core.errors import InvalidArgument

T = TypeVar("T")
_INT64_LIMIT: Final = 1 << 63
_UINT32_LIMIT: Final = 1 << 32


def parse(body: bytes | str) -> Any:
    """Parse JSON. Raise InvalidArgument if it is malformed or has a lone surrogate, which UTF-8 cannot
    encode.
    """
    try:
        value = json.loads(body or "null", parse_constant=_reject_constant)
        json.dumps(value, ensure_ascii=False).encode()
    except (ValueError, RecursionError) as error:
        raise InvalidArgument(f"invalid JSON: {error}") from None
    return value


def _reject_constant(word: str) -> float:
    raise ValueError(f"{word} is not a number that JSON allows")


def is_set(value: object) -> bool:
    """Report whether a JSON value, or any field in it, is non-zero. Go clients send zero for unset values."""
    if isinstance(value, dict):
        return any(map(is_set, value.values()))
    if isinstance(value, list):
        return bool(value)
    return value not in (None, "", 0, False)


class Fields:
    """A JSON object with typed, case-insensitive getters that records which fields were read.

    A getter raises InvalidArgument, naming the field, if the value has the wrong type.
    """

    def __init__(self, value: object, path: str = "") -> None:
        if value is not None and not isinstance(value, dict):
            raise InvalidArgument(f"invalid JSON: {path or 'the body'} must be an object")
        self._path = path
        # AngularJS dashboards add private keys such as `$$hashKey`.
        own = {key: each for key, each in (value or {}).items() if not key.startswith("$$")}
        self._values = {key.lower(): (key, each) for key, each in own.items()}
        self._inner: list[Fields] = []
        self._accepted: dict[str, object] = {}

    def text(self, name: str) -> str:
        return self._take(name, str, "a string") or ""

    def flag(self, name: str) -> bool:
        return self._take(name, bool, "true or false") or False

    def number(self, name: str) -> int:
        return self.optional_number(name) or 0

    def optional_number(self, name: str) -> int | None:
        """Return an integer field, or None if it is unset, which some clients distinguish from 0."""
        number = self._take(name, int, "an integer")
        if isinstance(number, bool) or (number is not None and abs(number) >= _INT64_LIMIT):
            raise self._type_error(name, "a 64-bit integer")
        return number

    def count(self, name: str) -> int:
        return self.optional_count(name) or 0

    def optional_count(self, name: str) -> int | None:
        number = self.optional_number(name)
        if number is not None and not 0 <= number < _UINT32_LIMIT:
            raise self._type_error(name, f"an integer from 0 to {_UINT32_LIMIT - 1}")
        return number

    def ratio(self, name: str) -> float:
        return self._take(name, (int, float), "a number") or 0.0

    def texts(self, name: str) -> list[str]:
        texts = self._take(name, list, "a list") or []
        if not all(isinstance(each, str) for each in texts):
            raise self._type_error(name, "a list of strings")
        return texts

    def labels(self, name: str) -> dict[str, str]:
        """Return a field that maps user-defined keys to strings."""
        labels = self._take(name, dict, "an object") or {}
        if not all(isinstance(each, str) for each in labels.values()):
            raise self._type_error(name, "an object with string values")
        return labels

    def fields(self, name: str) -> Fields:
        value = self._take(name, dict, "an object")
        inner = self._open(value, name)
        if value is not None:
            self._accepted[name] = inner
        return inner

    def has(self, name: str) -> bool:
        """Report whether a field is present and not null. An empty object counts as present."""
        return self._values.get(name.lower(), ("", None))[1] is not None

    def objects(self, name: str) -> list[Fields]:
        values = self._take(name, list, "a list")
        inner = [self._open(value, f"{name}[{index}]") for index, value in enumerate(values or [])]
        if values is not None:
            self._accepted[name] = inner
        return inner

    def ignore(self, *names: str) -> None:
        """Accept the named fields without using them. `document` returns them unchanged."""
        for name in names:
            _, value = self._values.pop(name.lower(), ("", None))
            if value is not None:
                self._accepted[name] = value

    def document(self) -> dict[str, object]:
        """Return all fields that were read or ignored, with keys spelled as the caller spelled them."""
        return {name: _plain(value) for name, value in self._accepted.items()}

    def unread(self) -> list[str]:
        """Return the paths of all fields, including nested ones, that are set but were never read."""
        own = [self._path_of(key) for key, value in self._values.values() if is_set(value)]
        return own + [path for each in self._inner for path in each.unread()]

    def _open(self, value: object, name: str) -> Fields:
        fields = Fields(value, self._path_of(name))
        self._inner.append(fields)
        return fields

    def _take(self, name: str, kind: type[T] | tuple[type[T], ...], what: str) -> T | None:
        _, value = self._values.pop(name.lower(), ("", None))
        if value is not None and not isinstance(value, kind):
            raise self._type_error(name, what)
        if value is not None:
            self._accepted[name] = value
        return value

    def _type_error(self, name: str, what: str) -> InvalidArgument:
        return InvalidArgument(f"invalid JSON: {self._path_of(name)} must be {what}")

    def _path_of(self, name: str) -> str:
        return f"{self._path}.{name}" if self._path else name


def _plain(value: object) -> object:
    if isinstance(value, Fields):
        return value.document()
    return [_plain(each) for each in value] if isinstance(value, list) else value


def reject_unread_fields(fields: Fields, what: str) -> None:
    """Raise InvalidArgument if the request sets fields that were never read, and so would be ignored."""
    if rest := fields.unread():
        raise InvalidArgument(
            f"swarmnet {what} do not support {', '.join(rest)}",
            hint="Remove the unsupported options.",
        )
