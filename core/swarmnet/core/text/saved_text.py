"""Decoding of text files in the encodings and line endings that common editors write."""

from codecs import BOM_UTF8, BOM_UTF16_BE, BOM_UTF16_LE
from contextlib import suppress
from typing import Final

_BOM: Final = "\ufeff"
_DOS_EOF: Final = "\x1a"
"""The DOS end-of-file character, which `copy` on Windows still appends when it concatenates files."""
_DOCUMENTS: Final = {b"{\\rtf": "RTF", b"PK\x03\x04": "an office document or a ZIP archive"}


def saved_text(raw: bytes) -> str:
    """Decode a file in UTF-8, or in UTF-16 with a byte order mark. Raise ValueError for anything else.

    Line endings become newlines. Byte order marks are removed from the start of every line, because
    concatenated files have them there.
    """
    for magic, document in _DOCUMENTS.items():
        if raw.startswith(magic):
            raise ValueError(f"the file is {document}, not plain text")
    encoding = "utf-16" if raw.startswith((BOM_UTF16_LE, BOM_UTF16_BE)) else "utf-8"
    try:
        text = raw.decode(encoding)
    except UnicodeDecodeError as error:
        line = raw.count(b"\n", 0, error.start) + 1
        raise ValueError(f"line {line} is not valid UTF-8 or UTF-16") from None
    if "\0" in text:
        raise ValueError("the file contains NUL bytes: expected UTF-8, or UTF-16 with a byte order mark")
    lines = text.replace("\r\n", "\n").replace("\r", "\n").removesuffix(_DOS_EOF).split("\n")
    return "\n".join(line.lstrip(_BOM) for line in lines)


def unindented(raw: bytes) -> bytes:
    """Return a key file, such as PEM, as UTF-8 without blank lines or spaces around its lines.

    A file that is not text is returned unchanged, for its parser to reject.
    """
    try:
        lines = saved_text(raw).split("\n")
    except ValueError:
        return raw
    return "".join(f"{line}\n" for line in map(str.strip, lines) if line).encode()


def first_line(raw: bytes) -> bytes:
    """Return the password in a file's first line. Its bytes are kept, unless it has a byte order mark."""
    if raw.startswith((BOM_UTF8, BOM_UTF16_LE, BOM_UTF16_BE)):
        with suppress(ValueError):
            raw = saved_text(raw).encode()
    return raw.partition(b"\n")[0].rstrip(b"\r")
