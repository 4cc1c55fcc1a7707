"""Parsing of env files (`--env-file`, `env_file` in stacks) in docker's format: one NAME=VALUE per line."""

import re
from collections import defaultdict
from collections.abc import Container, Iterator
from typing import Final

from swarmnet.core.errors import InvalidArgument

_QUOTES: Final = "\"'`\u201c\u201d\u201e\u2018\u2019"
"""ASCII quotes, and the typographic quotes that word processors substitute for them."""
_BARE_NAME: Final = re.compile(r"[^\W\d][\w.-]*")
_COMMENT: Final = re.compile(r"\s#")
_SEPARATORS: Final = (",", ";")


def parse_env_file(text: str, file: str) -> Iterator[str]:
    """Yield each NAME=VALUE or bare NAME in an env file. Raise InvalidArgument for a malformed line.

    `text` is the content as decoded by `saved_text`; `file` is the name used in errors.
    """
    for number, setting in _numbered_lines(text):
        if error := _syntax_error(setting):  # the error omits the line, which may contain a secret
            raise InvalidArgument(
                f"line {number} of {file!r} has {error}",
                hint="Write NAME=VALUE on one line, with no `export`, space, quote or $ before the =.",
            )
        yield setting


def env_file_warnings(text: str, file: str, environment: Container[str]) -> Iterator[str]:
    """Yield warnings about env file lines that are valid but probably mistakes, such as quoted values.

    `environment` holds the names of the caller's variables, from which a bare NAME takes its value.
    """
    warnings: dict[str, list[int]] = defaultdict(list)
    settings = list(_numbered_lines(text))
    if any(_syntax_error(setting) for _, setting in settings):
        return  # reported as an error instead
    values = [setting.partition("=")[2] for _, setting in settings]
    separated = len(values) > 1 and all(value.endswith(_SEPARATORS) for value in values)
    for (number, setting), value in zip(settings, values, strict=True):
        if "=" not in setting:
            if setting not in environment:
                warnings["no = and no such variable in the environment, so nothing is set"].append(number)
        elif len(value) > 1 and value[0] in _QUOTES and value[-1] in _QUOTES:
            warnings["the quotes are part of the value"].append(number)
        elif separated:
            warnings["the trailing separator is part of the value"].append(number)
        elif _COMMENT.search(value):
            warnings["# and what follows are part of the value"].append(number)
        elif value != value.rstrip():
            warnings["the trailing spaces are part of the value"].append(number)
    for warning, numbers in warnings.items():
        lines = f"line{'s' if len(numbers) > 1 else ''} {', '.join(map(str, numbers))}"
        yield f"{lines} of {file!r}: {warning}"


def _numbered_lines(text: str) -> Iterator[tuple[int, str]]:
    """Yield the line number and text of each line that is neither blank nor a comment."""
    for number, line in enumerate(text.split("\n"), 1):
        setting = line.lstrip()
        if setting and not setting.startswith("#"):
            yield number, setting


def _syntax_error(setting: str) -> str:
    """Return the syntax error in one env file line, or an empty string if the line is valid."""
    name, equals, _ = setting.partition("=")
    if not name:
        return "no name"
    if any(map(str.isspace, name)):
        return "a space in the name"
    if any(each in _QUOTES for each in name):
        return "a quote in the name"
    if name.startswith("$"):
        return "a $ before the name"
    if not name.isprintable():
        return "an invisible character in the name"
    return "" if equals or _BARE_NAME.fullmatch(name) else "no ="
