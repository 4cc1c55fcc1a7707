"""Stack files from disk or standard input, read as docker's client reads YAML."""

from __future__ import annotations

import os
import re
import sys
from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING, Any, Final

from swarmnet.cli.output.output import say
from swarmnet.cli.parsing.arguments import SAVE_AS_TEXT
from swarmnet.core.docker.env_files import doubts
from swarmnet.core.errors import InvalidArgument, NotSupportedHere
from swarmnet.core.text.saved_text import saved_text

if TYPE_CHECKING:
    from swarmnet.core.docker.compose.stack import Stack

STDIN: Final = "-"
_MAX_BYTES: Final = 4 * 1024 * 1024
_NO_BREAK: Final = re.compile(r"^ *(?:- *)?(?:[\w.-]+: *)?\u00a0", re.MULTILINE)
"""At a line's beginning, or after the key that it begins with: YAML takes it for a letter."""


def load_stack(files: Sequence[str], environment: Mapping[str, str]) -> Stack:
    """Reads a stack. Paths in the files begin where the first file is. InvalidArgument."""
    from swarmnet.core.docker.compose.services import Place
    from swarmnet.core.docker.compose.stack import read_stack

    folder = os.getcwd() if files[0] == STDIN else os.path.dirname(os.path.abspath(files[0]))
    place = Place(
        folder, os.path.expanduser("~"), environment, lambda name: _settings(folder, name, environment)
    )
    return read_stack([_parsed(each) for each in files], place)


def read(folder: str, name: str) -> bytes:
    """A file that a stack file names. InvalidArgument if it cannot be read, or is too large for any use."""
    path = os.path.join(folder, os.path.expanduser(name))
    try:
        with open(path, "rb") as file:
            content = file.read(_MAX_BYTES + 1)
    except OSError as error:
        raise InvalidArgument(
            f"cannot read {path}: {error.strerror}", hint="The stack file names it."
        ) from None
    if len(content) > _MAX_BYTES:
        raise InvalidArgument(f"{path} is larger than {_MAX_BYTES} bytes")
    return content


def _settings(folder: str, name: str, environment: Mapping[str, str]) -> str:
    """The text of an `env_file`."""
    text = _text(read(folder, name), name)
    for doubt in doubts(text, name, environment):
        say(f"Warning: {doubt}", err=True)
    return text


def _text(raw: bytes, name: str) -> str:
    try:
        return saved_text(raw)
    except ValueError as error:
        raise InvalidArgument(f"cannot read {name}: {error}", hint=SAVE_AS_TEXT) from None


def _parsed(file: str) -> Any:
    try:
        import yaml
    except ImportError:
        raise NotSupportedHere(
            "stack files need PyYAML, which is not installed", hint="pip install 'swarmnet[stack]'"
        ) from None
    raw = sys.stdin.buffer.read(_MAX_BYTES + 1) if file == STDIN else read("", file)
    text = _text(raw, file)
    if unseen := _NO_BREAK.search(text):
        line = text.count("\n", 0, unseen.end()) + 1
        raise InvalidArgument(
            f"line {line} of {file} has a no-break space where YAML needs a plain one",
            hint="Text that is copied from a page may have them: type it anew.",
        )
    try:
        return yaml.load(text, _loader())  # noqa: S506 - a safe one
    except (yaml.YAMLError, ValueError, RecursionError) as error:
        raise InvalidArgument(f"{file} is not YAML: {error}") from None


def _loader() -> Any:
    """PyYAML's safe loader, but that it reads words as docker's client does: `on`, `22:22` and `2026-01-01`
    are texts. A key that is there twice is an error."""
    import yaml

    class Loader(yaml.SafeLoader):  # type: ignore[misc]
        yaml_implicit_resolvers: dict[str, Any] = {}  # noqa: RUF012

        def compose_mapping_node(self, anchor: Any) -> Any:
            node = super().compose_mapping_node(anchor)
            names = [each.value for each, _ in node.value if isinstance(each, yaml.ScalarNode)]
            if twice := {name for name in names if names.count(name) > 1}:
                raise ValueError(f"{min(twice)} is there twice, at line {node.start_mark.line + 1} and below")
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
