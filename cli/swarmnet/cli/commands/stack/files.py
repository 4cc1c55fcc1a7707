"""Loading of Compose files from disk or standard input, with the YAML rules of docker's client."""

from __future__ import annotations

import os
import re
import sys
from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING, Any, Final

from swarmnet.cli.output.printing import echo
from swarmnet.cli.parsing.arguments import SAVE_AS_TEXT
from swarmnet.core.docker.env_files import env_file_warnings
from swarmnet.core.errors import InvalidArgument, NotSupportedHere
from swarmnet.core.text.saved_text import saved_text

if TYPE_CHECKING:
    from swarmnet.core.docker.compose.stack import Stack

STDIN: Final = "-"
_MAX_BYTES: Final = 4 * 1024 * 1024
_NO_BREAK: Final = re.compile(r"^ *(?:- *)?(?:[\w.-]+: *)?\u00a0", re.MULTILINE)
"""Matches a no-break space in indentation or after a key, where YAML would treat it as a letter."""


def load_stack(files: Sequence[str], environment: Mapping[str, str]) -> Stack:
    """Load and merge Compose files, resolving paths against the first. Raise InvalidArgument if invalid."""
    from swarmnet.core.docker.compose.services import StackContext
    from swarmnet.core.docker.compose.stack import read_stack

    folder = os.getcwd() if files[0] == STDIN else os.path.dirname(os.path.abspath(files[0]))
    place = StackContext(
        folder, os.path.expanduser("~"), environment, lambda name: _read_env_file(folder, name, environment)
    )
    return read_stack([_parse_file(each) for each in files], place)


def read(folder: str, name: str) -> bytes:
    """Read a file relative to `folder`. Raise InvalidArgument if it is unreadable or too large."""
    path = os.path.join(folder, os.path.expanduser(name))
    try:
        with open(path, "rb") as file:
            content = file.read(_MAX_BYTES + 1)
    except OSError as error:
        raise InvalidArgument(
            f"cannot read {path}: {error.strerror}", hint="Check the paths in the command and the stack file."
        ) from None
    if len(content) > _MAX_BYTES:
        raise InvalidArgument(f"{path} is larger than {_MAX_BYTES} bytes")
    return content


def _read_env_file(folder: str, name: str, environment: Mapping[str, str]) -> str:
    """Return the text of an `env_file`, and print warnings about suspicious lines."""
    text = _text(read(folder, name), name)
    for warning in env_file_warnings(text, name, environment):
        echo(f"Warning: {warning}", err=True)
    return text


def _text(raw: bytes, name: str) -> str:
    try:
        return saved_text(raw)
    except ValueError as error:
        raise InvalidArgument(f"cannot read {name}: {error}", hint=SAVE_AS_TEXT) from None


def _parse_file(file: str) -> Any:
    try:
        import yaml
    except ImportError:
        raise NotSupportedHere(
            "stack files need PyYAML, which is not installed", hint="pip install 'swarmnet[stack]'"
        ) from None
    raw = sys.stdin.buffer.read(_MAX_BYTES + 1) if file == STDIN else read("", file)
    text = _text(raw, file)
    if match := _NO_BREAK.search(text):
        line = text.count("\n", 0, match.end()) + 1
        raise InvalidArgument(
            f"line {line} of {file} contains a no-break space where YAML needs a regular space",
            hint="Text copied from a web page often has them. Retype the spaces on that line.",
        )
    try:
        return yaml.load(text, _loader())  # noqa: S506 - derived from SafeLoader
    except (yaml.YAMLError, ValueError, RecursionError) as error:
        raise InvalidArgument(f"{file} is not valid YAML: {error}") from None


def _loader() -> Any:
    """Return a safe YAML loader that behaves like docker's client.

    `on`, `22:22` and `2026-01-01` are strings, and a duplicate key is an error.
    """
    import yaml

    class Loader(yaml.SafeLoader):  # type: ignore[misc]
        yaml_implicit_resolvers: dict[str, Any] = {}  # noqa: RUF012

        def compose_mapping_node(self, anchor: Any) -> Any:
            node = super().compose_mapping_node(anchor)
            names = [each.value for each, _ in node.value if isinstance(each, yaml.ScalarNode)]
            if duplicates := {name for name in names if names.count(name) > 1}:
                raise ValueError(
                    f"duplicate key {min(duplicates)} in the mapping at line {node.start_mark.line + 1}"
                )
            return node

    for tag, form, first in (
        ("bool", r"true|True|TRUE|false|False|FALSE", "tTfF"),
        ("int", r"[-+]?(0|[1-9]\d*|0o?[0-7]+|0x[0-9a-fA-F]+)", "-+0123456789"),
        ("float", r"[-+]?(\d+\.\d*|\.\d+|\d+(\.\d*)?[eE][-+]?\d+)", "-+.0123456789"),
        ("null", r"~|null|Null|NULL|", ["~", "n", "N", ""]),
        ("merge", r"<<", "<"),
    ):
        Loader.add_implicit_resolver(f"tag:yaml.org,2002:{tag}", re.compile(f"^(?:{form})$"), list(first))
    return Loader
