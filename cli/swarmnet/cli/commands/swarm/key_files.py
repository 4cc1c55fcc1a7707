"""Reading of join tokens, unlock keys and recovery keys, however they were copied and saved."""

import re
from typing import BinaryIO, Final

from swarmnet.core.text.saved_text import decode

MAX_KEY_FILE_BYTES: Final = 64 * 1024


def find_key(raw: bytes, prefix: str) -> str:
    """Return the one key with this prefix in a file, which may have other text around it.

    If there is none, or more than one, return the whole text, for the key's parser to reject.
    """
    text = decode(raw).strip()
    keys: set[str] = set(re.findall(rf"{prefix}-[\w+/=-]+", text, re.ASCII))
    return keys.pop() if len(keys) == 1 else text


def read_key(stream: BinaryIO, prefix: str) -> str:
    """Read a key from a stream. Stop at the key's line, because the writer may keep the stream open."""
    raw = b""
    while line := stream.readline(MAX_KEY_FILE_BYTES - len(raw)):
        raw += line
        if prefix.encode() in line or stream.isatty():
            break
    return find_key(raw, prefix)
