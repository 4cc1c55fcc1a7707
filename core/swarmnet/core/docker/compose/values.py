"""Values of a stack file, as people write them: `80` or `"80"`, lists or maps. InvalidArgument says where."""

from __future__ import annotations

import re
from typing import Any, Final

from swarmnet.core.errors import InvalidArgument
from swarmnet.core.text.quantities import duration_ns, size_bytes

_FLAGS: Final = {"true": True, "yes": True, "on": True, "false": False, "no": False, "off": False}


class Section:
    """A map of the file. `left` has the keys that nobody took."""

    def __init__(self, value: Any, path: str) -> None:
        if value is not None and not isinstance(value, dict):
            raise wrong(path, "a map")
        self.path = path
        self._values = {str(name): each for name, each in (value or {}).items()}

    def __contains__(self, name: str) -> bool:
        return name in self._values

    def take(self, name: str) -> Any:
        return self._values.pop(name, None)

    def where(self, name: str) -> str:
        return f"{self.path}.{name}"

    def items(self) -> list[tuple[str, Any]]:
        """All entries that nobody took, without extensions, `x-…`."""
        return [(name, each) for name, each in self._values.items() if not name.startswith("x-")]

    def section(self, name: str) -> Section:
        return Section(self.take(name), self.where(name))

    def sections(self, name: str) -> list[Section]:
        """A list of maps."""
        given = self.take(name)
        if not isinstance(given, list | None):
            raise wrong(self.where(name), "a list")
        return [Section(each, f"{self.where(name)}[{place}]") for place, each in enumerate(given or ())]

    def unread(self) -> list[str]:
        """The paths of the keys that nobody took, without extensions, `x-…`."""
        return [self.where(name) for name in self._values if not name.startswith("x-")]

    def end(self) -> None:
        """InvalidArgument if a key is left: swarmnet does not know it."""
        if left := self.unread():
            raise InvalidArgument(f"swarmnet has no {', '.join(left)}", hint="Leave it out, or name it x-…")


def wrong(path: str, what: str) -> InvalidArgument:
    return InvalidArgument(f"{path} must be {what}")


def text(value: Any, path: str) -> str:
    if isinstance(value, bool) or not isinstance(value, str | int | float | None):
        raise wrong(path, "a text or a number")
    if isinstance(value, float):
        return f"{value:.15g}"
    return "" if value is None else str(value)


def number(value: Any, path: str) -> int:
    said = text(value, path)
    if not re.fullmatch(r"-?\d{1,18}", said, re.ASCII):
        raise wrong(path, "a whole number")
    return int(said)


def ratio(value: Any, path: str) -> float:
    try:
        return float(text(value, path))
    except ValueError:
        raise wrong(path, "a number") from None


def flag(value: Any, path: str) -> bool:
    if isinstance(value, bool):
        return value
    if str(value).lower() not in _FLAGS:
        raise wrong(path, "true or false")
    return _FLAGS[str(value).lower()]


def texts(value: Any, path: str) -> list[str]:
    """The texts of a value that is either one text or a list."""
    if value is None:
        return []
    return [text(each, path) for each in value] if isinstance(value, list) else [text(value, path)]


def pairs(value: Any, path: str) -> dict[str, str | None]:
    """The entries of a map, or of a list of KEY=VALUE. None for a key without a value."""
    if isinstance(value, dict):
        return {
            str(name): None if each is None else text(each, f"{path}.{name}") for name, each in value.items()
        }
    entries: dict[str, str | None] = {}
    for each in texts(value, path):
        name, equals, said = each.partition("=")
        entries[name] = said if equals else None
    return entries


def labels(value: Any, path: str) -> dict[str, str]:
    return {name: each or "" for name, each in pairs(value, path).items()}


def size(value: Any, path: str) -> int:
    """The bytes of a size such as `128M`."""
    if (in_bytes := size_bytes(text(value, path).strip())) is None:
        raise wrong(path, "a size such as 128M")
    return in_bytes


def duration(value: Any, path: str) -> int:
    """The nanoseconds of a time such as `1m30s`."""
    said = text(value, path).strip()
    if (in_ns := duration_ns(said)) is None:
        raise wrong(path, "a time such as 1m30s")
    return in_ns
