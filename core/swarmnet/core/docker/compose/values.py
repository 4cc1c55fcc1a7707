"""Parsers for stack file values, which accept alternative forms: `80` or `"80"`, a list or a map.

Each returns one canonical form, or raises InvalidArgument with the path of a bad value.
"""

import re
from collections.abc import Callable, Collection, Mapping
from typing import Any, Final, TypeAlias

from swarmnet.core.docker.compose.context import MAX_KEY_CHARACTERS, Location
from swarmnet.core.docker.compose.numerals import Numeral, format_number
from swarmnet.core.errors import InvalidArgument
from swarmnet.core.text.quantities import duration_ns, size_bytes

Parser: TypeAlias = Callable[[Any, Location], Any]
_FLAGS: Final = dict.fromkeys(("true", "yes", "y", "on"), True) | dict.fromkeys(
    ("false", "no", "n", "off"), False
)
_MAX_RATIO: Final = 1e9
_SPELLING_HINT: Final = "Check the spelling and the indentation. Prefix keys of your own with `x-`."
_MEANINGFUL_EXTENSIONS: Final = ("x-swarmnet", "x-cluster-spec")
"""Prefixes of the `x-` keys that look like options, which therefore must not be skipped silently."""


def record(
    parsers: Mapping[str, Parser], required: tuple[str, ...] = (), refused: Mapping[str, str] | None = None
) -> Parser:
    """Return a parser for a map with fixed keys. It omits null values and `x-` extensions.

    `refused` has a hint for each unsupported key that is no misspelling.
    """

    def parse(value: Any, at: Location) -> dict[str, Any]:
        given = mapping(value, at)
        if unknown := [key for key in given if key not in parsers and not key.startswith("x-")][:10]:
            hints = dict.fromkeys((refused or {}).get(key, _SPELLING_HINT) for key in unknown)
            raise InvalidArgument(
                f"unsupported keys: {', '.join(str(at / key) for key in unknown)}", hint=" ".join(hints)
            )
        if missing := [key for key in required if given.get(key) is None]:
            raise InvalidArgument(f"{at} has no {missing[0]}", hint=f"Set `{missing[0]}`.")
        for key in given:
            if key.startswith(_MEANINGFUL_EXTENSIONS):
                (at / key).warn("is an extension and has no effect")
        return {
            key: parsers[key](each, at / key)
            for key, each in given.items()
            if key in parsers and each is not None
        }

    return parse


def zero_if_empty(parser: Parser) -> Parser:
    """Return a parser that reads an empty string, such as an unset variable, as 0."""

    def parse(value: Any, at: Location) -> Any:
        if value != "":
            return parser(value, at)
        at.warn("is empty and counts as 0")
        return 0

    return parse


def list_of(parser: Parser) -> Parser:
    def parse(value: Any, at: Location) -> list[Any]:
        if not isinstance(value, list):
            raise at.must_be("a list")
        return [parser(each, at / index) for index, each in enumerate(value)]

    return parse


def map_of(parser: Parser) -> Parser:
    """Return a parser for a map whose keys the user chooses."""
    return lambda value, at: {key: parser(each, at / key) for key, each in mapping(value, at).items()}


def mapping(value: Any, at: Location) -> dict[str, Any]:
    if not isinstance(value, dict | None):
        raise at.must_be("a map")
    return value or {}


def anything(value: Any, _at: Location) -> Any:
    return value


def without_effect(value: Any, at: Location) -> Any:
    """Accept, with a warning, a key that docker drops silently."""
    at.warn("has no effect in a stack")
    return value


def text(value: Any, at: Location) -> str:
    """Parse a string. An unquoted number keeps its spelling."""
    if isinstance(value, bool) or not isinstance(value, str | int | float | None):
        raise at.must_be("a string or a number", "Put the value in quotes.")
    return "" if value is None else str(value)


def object_name(value: Any, at: Location) -> str:
    if len(name := text(value, at)) > MAX_KEY_CHARACTERS:
        raise at.must_be(f"at most {MAX_KEY_CHARACTERS} characters long")
    return name


def scalar(value: Any, at: Location) -> str:
    """Return a value as text. Format an unquoted number as docker does, and warn if its spelling changes."""
    if not isinstance(value, Numeral):
        return text(value, at)
    if (printed := format_number(value.value)) != value:  # the warning omits the value, which may be a secret
        at.warn("the unquoted number is reformatted, as in docker; quote it to keep its spelling")
    return printed


def number(value: Any, at: Location) -> int:
    if isinstance(value, Numeral) and value.value == int(value.value):
        value = int(value.value)
    if not re.fullmatch(r"[-+]?[0-9]{1,19}", raw := text(value, at)):
        raise at.must_be("a whole number")
    return int(raw)


def ratio(value: Any, at: Location) -> float:
    try:
        parsed = float(value.value if isinstance(value, Numeral) else text(value, at))
    except ValueError:
        raise at.must_be("a number") from None
    if not 0 <= parsed < _MAX_RATIO:
        raise at.must_be("a number such as 0.5")
    return int(parsed) if parsed.is_integer() else parsed


def flag(value: Any, at: Location) -> bool:
    if (parsed := _FLAGS.get(str(value).lower())) is None:
        raise at.must_be("true or false")
    return parsed


def texts(value: Any, at: Location) -> list[str]:
    """Parse a single string or a list of strings into a list."""
    if isinstance(value, list):
        return [text(each, at / index) for index, each in enumerate(value)]
    return [text(value, at)]


def pairs(value: Any, at: Location) -> dict[str, str | None]:
    """Parse a map or a list of KEY=VALUE strings. A key without a value maps to None."""
    if isinstance(value, dict):
        return {name: None if each is None else _pair_value(each, at / name) for name, each in value.items()}
    entries = (each.partition("=") for each in texts(value, at))
    return {name: raw if equals else None for name, equals, raw in entries}


def _pair_value(value: Any, at: Location) -> str:
    return str(value).lower() if isinstance(value, bool) else scalar(value, at)


def labels(value: Any, at: Location) -> dict[str, str]:
    return {name: each or "" for name, each in pairs(value, at).items()}


def labels_with_lists(names: Collection[str]) -> Parser:
    """Return a parser for labels, of which those with these names may be lists. Commas join the items."""

    def parse(value: Any, at: Location) -> dict[str, str]:
        if isinstance(value, dict):
            value = {
                name: _joined(each, at / name) if name in names and isinstance(each, list | dict) else each
                for name, each in value.items()
            }
        elif isinstance(value, list):
            for index, each in enumerate(value):
                if isinstance(each, dict) and (name := next((key for key in each if key in names), None)):
                    raise (at / index).must_be("KEY=VALUE", f"Write {name}=VALUE, or remove the dash.")
        return labels(value, at)

    return parse


def _joined(value: Any, at: Location) -> str:
    """Flatten a list. A map is what YAML makes of `db: 5432`; the rule's parser prints the right form."""
    if isinstance(value, list):
        return ", ".join(_joined(each, at / index) for index, each in enumerate(value))
    if isinstance(value, dict):
        return ", ".join(f"{key}: {_joined(each, at)}" for key, each in value.items())
    return text(value, at)


def size(value: Any, at: Location) -> str:
    """Check a size such as `128M`, and return its text."""
    raw = str(number(value, at)) if isinstance(value, Numeral) else text(value, at).strip()
    if size_bytes(raw) is None:
        raise at.must_be("a size such as 128M")
    return raw


def duration(value: Any, at: Location) -> str:
    """Check a duration such as `1m30s`, and return its text."""
    if duration_ns(raw := text(value, at).strip()) is None:
        raise at.must_be("a duration such as 1m30s")
    return raw
