"""Files with settings for tasks, as `--env-file` and stacks name them: NAME=VALUE a line, as for docker."""

from __future__ import annotations

import re
from collections import defaultdict
from collections.abc import Container, Iterator
from typing import Final

from swarmnet.core.errors import InvalidArgument

_QUOTES: Final = "\"'`\u201c\u201d\u201e\u2018\u2019"
"""The plain quotes, and the typographic ones that word processors put in their place."""
_ALONE: Final = re.compile(r"[^\W\d][\w.-]*")
_COMMENT: Final = re.compile(r"\s#")
_SEPARATORS: Final = (",", ";")


def settings_in(text: str, file: str) -> Iterator[str]:
    """NAME=VALUE, or a NAME alone, of each line that is no comment. `text` as `saved_text` has it."""
    for number, setting in _numbered(text):
        if why := _fault(setting):  # the line is not told: it may be a part of a secret
            raise InvalidArgument(
                f"line {number} of {file!r} has {why}",
                hint="Write NAME=VALUE in one line, without `export`, and no space, quote or $ before the =.",
            )
        yield setting


def doubts(text: str, file: str, own: Container[str]) -> Iterator[str]:
    """What docker reads in one way, and many who write such files mean in another. `own`: the variables of
    whoever reads the file, which a NAME alone stands for."""
    places: dict[str, list[int]] = defaultdict(list)
    settings = list(_numbered(text))
    if any(_fault(setting) for _, setting in settings):
        return  # which is an error
    values = [setting.partition("=")[2] for _, setting in settings]
    separated = len(values) > 1 and all(value.endswith(_SEPARATORS) for value in values)
    for (number, setting), value in zip(settings, values, strict=True):
        if "=" not in setting:
            if setting not in own:
                places["there is no =, and no such variable here, so that nothing is set"].append(number)
        elif len(value) > 1 and value[0] in _QUOTES and value[-1] in _QUOTES:
            places["the quotes are a part of the value"].append(number)
        elif separated:
            places["the separator at the end is a part of the value"].append(number)
        elif _COMMENT.search(value):
            places["# and what follows are a part of the value"].append(number)
        elif value != value.rstrip():
            places["the spaces at the end are a part of the value"].append(number)
    for what, numbers in places.items():
        lines = f"line{'s' if len(numbers) > 1 else ''} {', '.join(map(str, numbers))}"
        yield f"{lines} of {file!r}: {what}"


def _numbered(text: str) -> Iterator[tuple[int, str]]:
    """The lines that are neither empty nor comments."""
    for number, line in enumerate(text.split("\n"), 1):
        setting = line.lstrip()
        if setting and not setting.startswith("#"):
            yield number, setting


def _fault(setting: str) -> str:
    """Why this is no setting; empty if it is one."""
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
    return "" if equals or _ALONE.fullmatch(name) else "no ="
