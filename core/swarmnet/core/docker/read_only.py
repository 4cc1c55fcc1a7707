"""Allowed routes and JSON format of the read-only Docker API socket.

The data arrives already redacted by core/store/secrecy.py.
"""

import re
from typing import Final

from swarmnet.core.docker.objects import Document
from swarmnet.core.docker.versions import split_path
from swarmnet.core.store.secrecy import REDACTED

_READ_METHODS: Final = ("GET", "HEAD")
_SECRET: Final = re.compile(r"/(secrets|swarm)(/.*)?")
"""Paths that expose secrets. `/swarm` includes the join tokens."""


def denial_reason(method: str, path: str) -> str:
    """Return the reason why the read-only socket denies a request, or an empty string if it is allowed."""
    if method not in _READ_METHODS:
        return "this socket is read-only"
    if _SECRET.fullmatch(split_path(path)[1]):
        return "this socket is read-only and does not expose secrets"
    return ""


def without_placeholders(document: Document) -> Document:
    """Strip redaction markers from a service or task, leaving bare variable names and empty options."""
    return {name: _strip_field(name, value) for name, value in document.items()}


def _strip_field(name: str, value: object) -> object:
    if name == "Env" and isinstance(value, list):
        return [entry.removesuffix(f"={REDACTED}") for entry in value]
    if name == "Options" and isinstance(value, dict):
        return {key: "" if each == REDACTED else each for key, each in value.items()}
    if isinstance(value, list):
        return [without_placeholders(each) if isinstance(each, dict) else each for each in value]
    return without_placeholders(value) if isinstance(value, dict) else value
