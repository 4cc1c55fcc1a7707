"""Parsers for stack file values, which accept alternative forms: `80` or `"80"`, a list or a map.

Each raises InvalidArgument with the path of a bad value.
"""

from __future__ import annotations

import re
from typing import Any, Final

from swarmnet.core.errors import InvalidArgument
from swarmnet.core.text.quantities import duration_ns, size_bytes

_FLAGS: Final = {"true": True, "yes": True, "on": True, "false": False, "no": False, "off": False}


class Section:
    """A YAML map whose keys are consumed as they are read, so that unknown keys can be reported."""

    def __init__(self, value: Any, path: str) -> None:
        if value is not None and not isinstance(value, dict):
            raise type_error(path, "a map")
        self.path = path
        self._values = {str(name): each for name, each in (value or {}).items()}

    def __contains__(self, name: str) -> bool:
        return name in self._values

    def take(self, name: str) -> Any:
        return self._values.pop(name, None)

    def where(self, name: str) -> str:
        return f"{self.path}.{name}"

    def items(self) -> list[tuple[str, Any]]:
        """Return the unconsumed entries, except `x-` extension keys."""
        return [(name, each) for name, each in self._values.items() if not name.startswith("x-")]

    def section(self, name: str) -> Section:
        return Section(self.take(name), self.where(name))

    def sections(self, name: str) -> list[Section]:
        """Consume the key `name`, which must hold a list of maps, and return a Section for each map."""
        given = self.take(name)
        if not isinstance(given, list | None):
            raise type_error(self.where(name), "a list")
        return [Section(each, f"{self.where(name)}[{index}]") for index, each in enumerate(given or ())]

    def unread(self) -> list[str]:
        """Return the paths of the unconsumed keys, except `x-` extension keys."""
        return [self.where(name) for name in self._values if not name.startswith("x-")]

    def end(self) -> None:
        """Raise InvalidArgument if this stack file section has unsupported keys, which no parser read."""
        if unknown := self.unread():
            raise InvalidArgument(
                f"unsupported keys: {', '.join(unknown)}",
                hint="Remove the key, or prefix it with `x-`.",
            )


def type_error(path: str, what: str) -> InvalidArgument:
    return InvalidArgument(f"{path} must be {what}")


def text(value: Any, path: str) -> str:
    if isinstance(value, bool) or not isinstance(value, str | int | float | None):
        raise type_error(path, "a string or a number")
    if isinstance(value, float):
        return f"{value:.15g}"
    return "" if value is None else str(value)


def number(value: Any, path: str) -> int:
    raw = text(value, path)
    if not re.fullmatch(r"-?\d{1,18}", raw, re.ASCII):
        raise type_error(path, "a whole number")
    return int(raw)


def ratio(value: Any, path: str) -> float:
    try:
        return float(text(value, path))
    except ValueError:
        raise type_error(path, "a number") from None


def flag(value: Any, path: str) -> bool:
    if isinstance(value, bool):
        return value
    if str(value).lower() not in _FLAGS:
        raise type_error(path, "true or false")
    return _FLAGS[str(value).lower()]


def texts(value: Any, path: str) -> list[str]:
    """Parse a single string or a list of strings into a list."""
    if value is None:
        return []
    return [text(each, path) for each in value] if isinstance(value, list) else [text(value, path)]


def pairs(value: Any, path: str) -> dict[str, str | None]:
    """Parse a map or a list of KEY=VALUE strings. A key without a value maps to None."""
    if isinstance(value, dict):
        return {
            str(name): None if each is None else text(each, f"{path}.{name}") for name, each in value.items()
        }
    entries: dict[str, str | None] = {}
    for each in texts(value, path):
        name, equals, raw = each.partition("=")
        entries[name] = raw if equals else None
    return entries


def labels(value: Any, path: str) -> dict[str, str]:
    return {name: each or "" for name, each in pairs(value, path).items()}


def size(value: Any, path: str) -> int:
    """Parse a size such as `128M` into bytes."""
    if (in_bytes := size_bytes(text(value, path).strip())) is None:
        raise type_error(path, "a size such as 128M")
    return in_bytes


def duration(value: Any, path: str) -> int:
    """Parse a duration such as `1m30s` into nanoseconds."""
    raw = text(value, path).strip()
    if (in_ns := duration_ns(raw)) is None:
        raise type_error(path, "a duration such as 1m30s")
    return in_ns
