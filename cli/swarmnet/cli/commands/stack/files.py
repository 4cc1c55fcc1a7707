"""Loading of Compose files, and of the files that they name, from disk or standard input."""

import os
import re
import sys
from collections.abc import Mapping, Sequence
from functools import cache
from typing import Any, BinaryIO, Final

from swarmnet.cli.commands.stack.yaml_text import parse_yaml
from swarmnet.cli.output.printing import echo
from swarmnet.cli.parsing.arguments import SAVE_AS_TEXT
from swarmnet.core.docker.compose.context import MAX_FILE_BYTES, Budget, StackContext
from swarmnet.core.docker.compose.stack import Stack, read_stack
from swarmnet.core.docker.env_files import env_file_warnings
from swarmnet.core.errors import InvalidArgument
from swarmnet.core.text.saved_text import saved_text

_STDIN: Final = "-"
_NO_BREAK: Final = re.compile(r"^ *(?:- *)?(?:[\w.-]+: *)?\u00a0", re.MULTILINE)
"""Matches a no-break space in indentation or after a key, where YAML would treat it as a letter."""


def load_stack(files: Sequence[str], environment: Mapping[str, str]) -> Stack:
    """Load and merge Compose files, and print their warnings. Raise InvalidArgument if one is invalid."""
    folder = folder_of(files)
    read_env_file = cache(lambda name: _read_env_file(folder, name, environment))
    context = StackContext(folder, os.path.expanduser("~"), environment, read_env_file)
    stack = read_stack(map(_parse_file, files), context)
    for warning in dict.fromkeys(stack.warnings):
        echo(f"Warning: {warning}", err=True)
    return stack


def folder_of(files: Sequence[str]) -> str:
    """Return the folder against which a stack's relative paths are resolved: that of its first file.

    Like docker, prefer $PWD, in which symbolic links are not resolved.
    """
    folder, logical = os.path.dirname(files[0]), os.environ.get("PWD", "")
    if not os.path.isabs(folder) and os.path.realpath(logical) == os.getcwd():
        folder = os.path.join(logical, folder)
    return os.path.abspath(folder)


def read(folder: str, name: str) -> bytes:
    """Read a file relative to `folder`. Raise InvalidArgument if it is unreadable or too large."""
    if "\0" in name:
        raise InvalidArgument(f"invalid file name {name!r}: it contains a NUL character")
    path = os.path.join(folder, os.path.expanduser(name))
    try:
        with open(path, "rb") as file:
            return _read_limited(file, path)
    except OSError as error:
        raise InvalidArgument(
            f"cannot read {path}: {error.strerror}", hint="Check the paths in the command and the stack file."
        ) from None


def _read_limited(file: BinaryIO, name: str) -> bytes:
    if len(content := file.read(MAX_FILE_BYTES + 1)) > MAX_FILE_BYTES:
        raise InvalidArgument(f"{name} is larger than {MAX_FILE_BYTES} bytes")
    return content


def _read_env_file(folder: str, name: str, environment: Mapping[str, str]) -> str:
    """Return the text of an `env_file`, and print warnings about suspicious lines."""
    text = _text(read(folder, name), name)
    Budget().charge(name, text.count("\n"))
    for warning in env_file_warnings(text, name, environment):
        echo(f"Warning: {warning}", err=True)
    return text


def _text(raw: bytes, name: str) -> str:
    try:
        return saved_text(raw)
    except ValueError as error:
        raise InvalidArgument(f"cannot read {name}: {error}", hint=SAVE_AS_TEXT) from None


def _parse_file(file: str) -> Any:
    name = "standard input" if file == _STDIN else file
    text = _text(_read_limited(sys.stdin.buffer, name) if file == _STDIN else read("", file), name)
    if match := _NO_BREAK.search(text):
        line = text.count("\n", 0, match.end()) + 1
        raise InvalidArgument(
            f"line {line} of {name} contains a no-break space where YAML needs a regular space",
            hint="Text copied from a web page often has them. Retype the spaces on that line.",
        )
    return parse_yaml(text, name)
