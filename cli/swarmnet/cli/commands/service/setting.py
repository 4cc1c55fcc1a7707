"""An option that a service has one value of, and how values are read."""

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
    """A score. Numbers far beyond what managers take are cut, as the API's field could not hold them."""
    return min(parse_count(text.removeprefix("-"), flag), 1 << 30) * (-1 if text[:1] == "-" else 1)


class Setting(NamedTuple):
    """`path` is the field in the spec, `parse` takes the text and the flag's name."""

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
        """`more`: other names for it."""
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
