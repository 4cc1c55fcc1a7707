"""Output of values: unchanged in a pipe, and with control characters escaped on a terminal."""

import sys

import click

from swarmnet.core.text.plain import CONTROL, plain


class LabelsText(str):
    """Labels as `key=value,...`. It keeps the pairs for `.Label`, because a value may contain commas."""

    __slots__ = ("pairs",)
    pairs: dict[str, str]


class Base64Text(str):
    """Bytes in base64, which a template's `printf "%s"` decodes."""

    __slots__ = ()


def escape_if_terminal(text: str) -> str:
    """Return the text unchanged for a pipe, or with control characters escaped if stdout is a terminal."""
    return plain(text, "\t\n") if sys.stdout.isatty() else text


def print_line(text: str) -> None:
    """Print a line verbatim. A pipe gets bytes, because click would strip escape sequences from text."""
    click.echo(text if sys.stdout.isatty() else text.encode(errors="surrogateescape"))


def to_json(value: object, indent: int | None = None) -> str:
    """Encode a value as JSON, also escaping the control characters that `json` leaves in place."""
    import json  # deferred for start-up time

    text = json.dumps(value, indent=indent, ensure_ascii=False)
    return CONTROL.sub(lambda match: "\n" if match[0] == "\n" else f"\\u{ord(match[0]):04x}", text)


def to_text(value: object) -> str:
    """Return a string unchanged, and any other value as JSON."""
    return value if isinstance(value, str) else to_json(value)
