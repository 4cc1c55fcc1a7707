"""Variable interpolation in stack files: $A, ${A}, ${A:-x}, ${A-x}, ${A:?error}, ${A?error} and $$."""

from __future__ import annotations

import re
from collections.abc import Mapping
from typing import Any, Final

from swarmnet.core.errors import InvalidArgument

_VARIABLE: Final = re.compile(
    r"\$(?:(?P<dollar>\$)|(?P<name>[_a-zA-Z]\w*)|\{(?P<braced>[_a-zA-Z]\w*)(?:(?P<sign>:?[-?])(?P<word>[^}]*))?\}"
    r"|(?P<wrong>))",
    re.ASCII,
)


def interpolate(value: Any, environment: Mapping[str, str], path: str = "") -> Any:
    """Return `value` with variables substituted recursively. An unset variable becomes an empty string.

    Raise InvalidArgument for bad syntax or an unset required variable.
    """
    if isinstance(value, dict):
        return {
            name: interpolate(field, environment, f"{path}.{name}" if path else str(name))
            for name, field in value.items()
        }
    if isinstance(value, list):
        return [interpolate(each, environment, path) for each in value]
    if not isinstance(value, str) or "$" not in value:
        return value

    def substitute(match: re.Match[str]) -> str:
        if match["wrong"] is not None:
            raise InvalidArgument(
                f"invalid interpolation format for {path}: {value!r}",
                hint="Write $$ for a literal dollar sign.",
            )
        return "$" if match["dollar"] else _resolve_variable(match, environment, path)

    return _VARIABLE.sub(substitute, value)


def escape_dollars(value: Any) -> Any:
    """Return `value` with every `$` doubled, so that interpolation restores the original."""
    if isinstance(value, dict):
        return {name: escape_dollars(each) for name, each in value.items()}
    if isinstance(value, list):
        return [escape_dollars(each) for each in value]
    return value.replace("$", "$$") if isinstance(value, str) else value


def _resolve_variable(match: re.Match[str], environment: Mapping[str, str], path: str) -> str:
    groups = match.groupdict(default="")
    name, sign, word = groups["name"] or groups["braced"], groups["sign"], groups["word"]
    value = environment.get(name)
    if value is None or (not value and sign.startswith(":")):
        if sign.endswith("?"):
            raise InvalidArgument(f"{path}: required variable {name} is missing a value: {word}".rstrip(": "))
        return word if sign else ""
    return value
