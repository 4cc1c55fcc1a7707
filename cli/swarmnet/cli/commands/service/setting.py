"""Single-valued service options, and parsers for their values."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from typing import Any, NamedTuple, TypeVar

import click

from swarmnet.api.v1 import types_pb2 as types
from swarmnet.cli.output.durations import parse_duration
from swarmnet.cli.parsing.arguments import parse_count
from swarmnet.core.errors import InvalidArgument

F = TypeVar("F", bound=Callable[..., Any])


def count(text: str, flag: str) -> int:
    return parse_count(text, flag)


def duration(text: str, flag: str) -> object:
    try:
        return parse_duration(text)
    except InvalidArgument as error:
        raise InvalidArgument(f"{error.message} for {flag}", hint=error.hint) from None


def _text(text: str, _: str) -> str:
    return text


def swappiness(text: str, flag: str) -> int:
    return min(parse_count(text, flag), 1 << 31)


def score(text: str, flag: str) -> int:
    """Parse an OOM score adjustment, clamped to fit the API's field. The managers check the range."""
    return min(parse_count(text.removeprefix("-"), flag), 1 << 30) * (-1 if text[:1] == "-" else 1)


class Setting(NamedTuple):
    """A single-valued option. `path` is its field in the spec; `parse` takes the value and the flag name."""

    flag: str
    path: str
    metavar: str
    help: str
    parse: Callable[[str, str], Any] = _text
    choices: Mapping[str, int] | None = None
    short: str = ""

    @property
    def name(self) -> str:
        return self.flag.removeprefix("--").replace("-", "_")

    def option(self, more: Sequence[str] = ()) -> Callable[[F], F]:
        """Return the click option, with `more` as additional flag names."""
        kind = click.Choice(list(self.choices), case_sensitive=False) if self.choices is not None else None
        flags = (*filter(None, (self.short,)), self.flag, *more)
        return click.option(*flags, self.name, type=kind, metavar=self.metavar or None, help=self.help)

    def apply(self, spec: types.ServiceSpec, text: str) -> None:
        value = self.choices[text] if self.choices is not None else self.parse(text, self.flag)
        *outer, last = self.path.split(".")
        message: Any = spec
        for each in outer:
            message = getattr(message, each)
        message.SetInParent()
        field = getattr(message, last)
        if hasattr(field, "CopyFrom"):
            field.CopyFrom(value)
        elif isinstance(value, list):
            field[:] = value
        else:
            setattr(message, last, value)
