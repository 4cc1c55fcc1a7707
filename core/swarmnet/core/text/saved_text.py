"""Text files as people's editors save them."""

from __future__ import annotations

from codecs import BOM_UTF16_BE, BOM_UTF16_LE
from typing import Final

_MARK: Final = "\ufeff"
_END: Final = "\x1a"
"""What ends a text for DOS, and what `copy` there still writes after files that it joins."""
_DOCUMENTS: Final = {b"{\\rtf": "RTF", b"PK\x03\x04": "a document of an office program, or another archive"}


def saved_text(raw: bytes) -> str:
    """The text of a file in UTF-8, or in UTF-16 that begins with a byte order mark. Each line ends with a
    newline alone, and none begins with a mark, as in files that were joined. ValueError tells why it is no
    such text."""
    for beginning, document in _DOCUMENTS.items():
        if raw.startswith(beginning):
            raise ValueError(f"it is {document}, no plain text")
    encoding = "utf-16" if raw.startswith((BOM_UTF16_LE, BOM_UTF16_BE)) else "utf-8"
    try:
        text = raw.decode(encoding)
    except UnicodeDecodeError as error:
        line = raw.count(b"\n", 0, error.start) + 1
        raise ValueError(f"line {line} is no text in UTF-8 or UTF-16") from None
    if "\0" in text:
        raise ValueError("it has zero bytes, so it is no text in UTF-8, or in UTF-16 with a byte order mark")
    lines = text.replace("\r\n", "\n").replace("\r", "\n").removesuffix(_END).split("\n")
    return "\n".join(line.lstrip(_MARK) for line in lines)
