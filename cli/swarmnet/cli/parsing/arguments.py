"""Arguments that several commands share."""

import os
from collections.abc import Iterable, Mapping
from typing import Final

import click

from swarmnet.cli.output.printing import echo
from swarmnet.core.docker.env_files import env_file_warnings, parse_env_file
from swarmnet.core.errors import InvalidArgument
from swarmnet.core.text.saved_text import saved_text

FILE: Final = click.Path(readable=False)
"""Parameter type for file names. It only enables completion; errors are reported on opening."""
_MAX_DIGITS: Final = 18
"""Maximum number of digits that always fits into 64 bits."""
env_file_option: Final = click.option(
    "--env-file",
    "env_files",
    multiple=True,
    metavar="FILE",
    type=FILE,
    help="Read environment variables from a file.",
)
SAVE_AS_TEXT: Final = "Save it as plain UTF-8 text."
FOLDER: Final = click.Path(file_okay=False, readable=False)


def without_dashes(_: click.Context, __: click.Parameter, command: tuple[str, ...]) -> tuple[str, ...]:
    """Drop a leading `--` from a command, so that `NAME -- COMMAND` means `NAME COMMAND`."""
    return command[1:] if command[:1] == ("--",) else command


def parse_pairs(texts: Iterable[str], option: str) -> dict[str, str]:
    """Parse the `key=value` values of a repeated option. A bare `key` gets an empty value."""
    pairs = {}
    for text in texts:
        key, _, value = text.partition("=")
        if not key:
            raise InvalidArgument(f"invalid {option} {text!r}", hint=f"Write {option} KEY=VALUE.")
        pairs[key] = value
    return pairs


def parse_environment(texts: Iterable[str], environment: Mapping[str, str]) -> list[str]:
    """Parse `--env` values. A bare `KEY` takes its value from `environment`, and is skipped if unset."""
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
    """Read a text file, detecting its encoding. Raise InvalidArgument if that fails.

    `named` describes the file in error messages, and `hint` is shown if it is not text.
    """
    from pathlib import Path

    try:
        return saved_text(Path(file).read_bytes())
    except (OSError, ValueError) as error:
        why, hint = (error.strerror, "") if isinstance(error, OSError) else (error, hint)
        raise InvalidArgument(f"cannot read {named}: {why}", hint=hint) from error


def read_environment(file: str) -> list[str]:
    """Return the variables in an `--env-file`, skipping empty lines and comments."""
    text = read_text(file, f"--env-file {file!r}")
    settings = parse_environment(parse_env_file(text, file), os.environ)
    for warning in env_file_warnings(text, file, os.environ):
        echo(f"Warning: {warning}", err=True)
    return settings


def parse_count(text: str, what: str) -> int:
    """Parse a non-negative integer. Raise InvalidArgument, naming `what`, if it is invalid."""
    if not (text.isascii() and text.isdecimal() and len(text) <= _MAX_DIGITS):
        raise InvalidArgument(f"invalid {what} {text!r}", hint="Give a non-negative integer, for example 3.")
    return int(text)
