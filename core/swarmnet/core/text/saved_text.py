"""Decoding of text files: UTF-8 or UTF-16, with any byte order mark and line endings."""

import re
from io import BytesIO, TextIOWrapper
from json import detect_encoding


def decode(raw: bytes, errors: str = "replace") -> str:
    return TextIOWrapper(BytesIO(raw), detect_encoding(raw), errors).read()


def saved_text(raw: bytes) -> str:
    """Decode a file. Raise ValueError, which names a line but no content, if it is not plain text."""
    try:
        text = decode(raw, "strict")
    except UnicodeDecodeError as error:
        line = raw.count(b"\n", 0, error.start) + 1
        raise ValueError(f"line {line} is not valid UTF-8 or UTF-16") from None
    if found := re.search("[\0\x1a]|^\ufeff", text, re.MULTILINE):  # would become part of a name or value
        line = text.count("\n", 0, found.start()) + 1
        raise ValueError(f"line {line} has the invisible character U+{ord(found[0]):04X}")
    return text


def unindented(raw: bytes) -> bytes:
    """Return a key file, such as PEM, as ASCII without blank lines or spaces around its lines."""
    lines = decode(raw).encode("ascii", "ignore").splitlines()
    return b"".join(line + b"\n" for line in map(bytes.strip, lines) if line)
