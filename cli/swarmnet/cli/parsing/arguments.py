"""Arguments that several commands share."""

from __future__ import annotations

import os
from collections.abc import Iterable, Mapping
from typing import Final

import click

from swarmnet.cli.output.output import say
from swarmnet.core.docker.env_files import doubts, settings_in
from swarmnet.core.errors import InvalidArgument
from swarmnet.core.text.saved_text import saved_text

FILE: Final = click.Path(readable=False)
"""The name of a file, for shells to complete: whoever opens the file tells what is wrong with it."""
_LONGEST_COUNT: Final = 18
"""Digits that 64 bits hold, whatever they are."""
env_file_option: Final = click.option(
    "--env-file",
    "env_files",
    multiple=True,
    metavar="FILE",
    type=FILE,
    help="Read environment variables from a file.",
)
SAVE_AS_TEXT: Final = "Save it as plain text, in UTF-8."
FOLDER: Final = click.Path(file_okay=False, readable=False)


def without_dashes(_: click.Context, __: click.Parameter, command: tuple[str, ...]) -> tuple[str, ...]:
    """Drops the `--` before a command: many programs want `NAME -- COMMAND` for `NAME COMMAND`."""
    return command[1:] if command[:1] == ("--",) else command


def parse_pairs(texts: Iterable[str], option: str) -> dict[str, str]:
    """`key=value` or `key` (an empty value) of a repeated option."""
    pairs = {}
    for text in texts:
        key, _, value = text.partition("=")
        if not key:
            raise InvalidArgument(f"invalid {option} {text!r}", hint=f"Write {option} KEY=VALUE.")
        pairs[key] = value
    return pairs


def parse_environment(texts: Iterable[str], environment: Mapping[str, str]) -> list[str]:
    """`--env KEY=VALUE`, or `--env KEY` to pass this process's own value on, if it has one."""
    settings = []
    for text in texts:
        key, equals, _ = text.partition("=")
        if not key:
            raise InvalidArgument(f"invalid --env {text!r}", hint="Write --env KEY=VALUE or --env KEY.")
        if equals:
            settings.append(text)
        elif key in environment:
            settings.append(f"{key}={environment[key]}")
    return settings


def read_text(file: str, named: str, hint: str = SAVE_AS_TEXT) -> str:
    """The text of a file, however an editor has saved it; `named`: what errors call it, `hint`: what to do if
    it is no text."""
    from pathlib import Path

    try:
        return saved_text(Path(file).read_bytes())
    except (OSError, ValueError) as error:
        why, hint = (error.strerror, "") if isinstance(error, OSError) else (error, hint)
        raise InvalidArgument(f"cannot read {named}: {why}", hint=hint) from error


def read_environment(file: str) -> list[str]:
    """The settings in the file of `--env-file`, one a line as with --env; empty lines and comments are passed
    over."""
    text = read_text(file, f"--env-file {file!r}")
    settings = parse_environment(settings_in(text, file), os.environ)
    for doubt in doubts(text, file, os.environ):
        say(f"Warning: {doubt}", err=True)
    return settings


def parse_count(text: str, what: str) -> int:
    """A number of things, 0 or more; InvalidArgument otherwise."""
    if not (text.isascii() and text.isdecimal() and len(text) <= _LONGEST_COUNT):
        raise InvalidArgument(
            f"invalid {what} {text!r}", hint="Give a whole number that is 0 or more, for example 3."
        )
    return int(text)
