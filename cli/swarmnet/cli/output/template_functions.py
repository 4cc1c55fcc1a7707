"""The functions of `--format` templates: Go's and Docker's."""

import base64
import operator
import re
from collections.abc import Callable, Mapping
from itertools import pairwise
from typing import Any, Final

from swarmnet.cli.output.formatting import Base64Text, to_json, to_text

_VERB: Final = re.compile(r"(%[-+ #0]*\d{0,4}(?:\.\d{0,4})?)(.?)")


def is_true(value: object) -> bool:
    """Report whether a condition holds. List rows contain only strings, so "false" also counts as false."""
    return bool(value) and value != "false"


def _equals(value: object, *others: object) -> bool:
    return value in others or value in [to_text(each) for each in others if isinstance(each, bool)]


def _index(value: Any, *keys: Any) -> object:
    """Index into nested containers. As in Go, a missing map key gives an empty value."""
    for key in keys:
        value = value.get(key, "") if isinstance(value, Mapping) else value[key]
    return value


def _truncate(first: Any, second: Any) -> str:
    """Shorten a value. Docker takes the length last, but a pipeline passes it first."""
    return to_text(second)[:first] if isinstance(first, int) else to_text(first)[:second]


def _print(*values: object) -> str:
    """Concatenate values, with a space between two of which neither is a string."""
    pairs = pairwise(("", *values))
    return "".join(" " * (not isinstance(a, str) and not isinstance(b, str)) + to_text(b) for a, b in pairs)


def _printf(text: str, *values: object) -> str:
    if (wanted := sum(verb != "%" for _, verb in _VERB.findall(text))) != len(values):
        raise ValueError(f"wrong number of values: expected {wanted}, got {len(values)}")
    left = iter(values)

    def expand(match: re.Match[str]) -> str:
        flags, verb = match.groups()
        if verb in {"s", "v", "t", "q"}:
            value = next(left)
            if isinstance(value, Base64Text) and verb in {"s", "q"}:
                value = base64.b64decode(value).decode(errors="surrogateescape")
            return f"{flags}s" % (to_json if verb == "q" else to_text)(value)
        return "%" if verb == "%" else match[0] % (next(left),)

    return _VERB.sub(expand, text)


FUNCTIONS: Final[Mapping[str, Callable[..., object]]] = {
    "json": to_json,
    "upper": lambda value: to_text(value).upper(),
    "lower": lambda value: to_text(value).lower(),
    "title": lambda value: to_text(value).title(),
    "truncate": _truncate,
    "pad": lambda value, before, after: value and " " * before + value + " " * after,
    "len": len,
    "index": _index,
    "slice": lambda value, start=0, end=None: value[start:end],
    "join": lambda elements, between: between.join(map(to_text, elements)),
    "split": lambda value, between: value.split(between),
    "print": _print,
    "printf": _printf,
    "println": lambda *values: " ".join(map(to_text, values)) + "\n",
    "eq": _equals,
    "ne": lambda value, other: not _equals(value, other),
    **{name: getattr(operator, name) for name in ("lt", "le", "gt", "ge")},
    "not": lambda value: not is_true(value),
    # The caller stops evaluating their arguments at the one that decides the result.
    **dict.fromkeys(("and", "or"), lambda first, *others: (first, *others)[-1]),
}
