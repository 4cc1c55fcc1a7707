"""Values as text: unchanged for a program that reads them, without control characters for a terminal."""

from __future__ import annotations

import sys

import click

from swarmnet.core.text.plain import CONTROL, plain


def exact(text: str) -> str:
    """A value that --format or -q asks for: a program gets it as it is, a terminal as text."""
    return plain(text, "\t\n") if sys.stdout.isatty() else text


def write(text: str) -> None:
    """Prints a line of such values. For a program, click would remove escape sequences from text, so it gets
    bytes."""
    click.echo(text if sys.stdout.isatty() else text.encode(errors="surrogateescape"))


def to_json(value: object, indent: int | None = None) -> str:
    """The value as JSON. Control characters that json leaves are escaped, new lines are not."""
    import json  # most commands print a line of text and start faster without it

    text = json.dumps(value, indent=indent, ensure_ascii=False)
    return CONTROL.sub(lambda match: "\n" if match[0] == "\n" else f"\\u{ord(match[0]):04x}", text)


def to_text(value: object) -> str:
    """A value as a template prints it: text as it is, everything else as JSON."""
    return value if isinstance(value, str) else to_json(value)
