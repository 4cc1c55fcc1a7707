"""The Docker API's `filters` parameter: {"name": {"web": true}}, or {"name": ["web"]} from old clients."""

import re
from collections.abc import Callable, Collection, Iterable, Mapping
from fnmatch import fnmatchcase
from typing import Final, TypeAlias, TypeVar

from swarmnet.core.docker.json_fields import parse
from swarmnet.core.errors import InvalidArgument

T = TypeVar("T")
Filters: TypeAlias = Mapping[str, list[str]]
Predicates: TypeAlias = Mapping[str, Callable[[T, str], bool]]
"""Predicates by filter name. Each reports whether an object matches one filter value."""
Choices: TypeAlias = Mapping[str, Collection[str]]
"""The allowed values, in lower case, of each filter that accepts only a fixed set."""
_ANY: Final[Choices] = {}
_PATTERN: Final = re.compile(r"(\^?)((?:[^\\^$.*+?()[\]{}]|\\[._-]|\.\*?)*)(\$?)")
_WILDCARD: Final = re.compile(r"\\(.)|\.\*?")


def parse_filters(text: str) -> Filters:
    given = parse(text)
    if given is None:
        return {}
    if not isinstance(given, dict):
        raise InvalidArgument("invalid filters: expected a JSON object")
    return {name: _values(name, each) for name, each in given.items()}


def _values(name: str, given: object) -> list[str]:
    if isinstance(given, dict):
        return [value for value, wanted in given.items() if wanted]
    if isinstance(given, list) and all(isinstance(each, str) for each in given):
        return given
    raise InvalidArgument(f"invalid filter {name!r}: expected an object or a list of strings")


def select(
    objects: Iterable[T], filters: Filters, predicates: Predicates[T], choices: Choices = _ANY
) -> list[T]:
    """Return the objects that match every label, and at least one value of every other filter.

    Raise InvalidArgument for an unknown filter or a value outside `choices`, because an empty result would
    hide the mistake.
    """
    for name, given in filters.items():
        if name not in predicates:
            raise InvalidArgument(f"Invalid filter '{name}'")
        known = choices.get(name)
        for value in given:
            if known is not None and value.lower() not in known:
                raise InvalidArgument(f"Invalid {name} filter: '{value}'", hint=f"Use {', '.join(known)}.")
    wanted = [
        (all if name.endswith("label") else any, predicates[name], values)
        for name, values in filters.items()
        if values
    ]
    return [
        each
        for each in objects
        if all(combine(matches(each, v) for v in values) for combine, matches, values in wanted)
    ]


def matches_pattern(text: str, pattern: str) -> bool:
    """Report whether `text` contains a match of a regular expression with `^`, `$`, `.`, `.*` and `|`.

    Raise InvalidArgument for other operators, with which a client could make matching take exponential time.
    """
    globs = []
    for alternative in pattern.split("|"):
        if (parts := _PATTERN.fullmatch(alternative)) is None:
            raise InvalidArgument(
                f"unsupported filter pattern {pattern!r}: only a subset of regular expressions is allowed",
                hint="Use only ^ $ . .* and |.",
            )
        start, body, end = parts.groups()
        glob = _WILDCARD.sub(lambda found: found[1] or ("?" if found[0] == "." else "*"), body)
        globs.append(("" if start else "*") + glob + ("" if end else "*"))
    return any(fnmatchcase(text, each) for each in globs)


def has_label(labels: Mapping[str, str] | None, wanted: str) -> bool:
    """Report whether `labels` match `wanted`, which is KEY or KEY=VALUE."""
    name, equals, value = wanted.partition("=")
    return labels is not None and name in labels and (not equals or labels[name] == value)
