"""The routes and the JSON of the read-only socket. Its data comes already redacted
(core/store/secrecy.py)."""

from __future__ import annotations

import re
from typing import Final

from swarmnet.core.docker.objects import Document
from swarmnet.core.docker.versions import split_path
from swarmnet.core.store.secrecy import REDACTED

_READING: Final = ("GET", "HEAD")
_SECRET: Final = re.compile(r"/(secrets|swarm)(/.*)?")
"""`/swarm` has the join tokens."""


def forbidden(method: str, path: str) -> str:
    """Why a request is refused; empty if it is not."""
    if method not in _READING:
        return "this socket is read-only"
    if _SECRET.fullmatch(split_path(path)[1]):
        return "this socket is read-only, and tells no secrets"
    return ""


def without_placeholders(document: Document) -> Document:
    """Return a redacted service or task in this socket's format: variables are bare names, and drivers'
    options are empty."""
    return {name: _without(name, value) for name, value in document.items()}


def _without(name: str, value: object) -> object:
    if name == "Env" and isinstance(value, list):
        return [entry.removesuffix(f"={REDACTED}") for entry in value]
    if name == "Options" and isinstance(value, dict):
        return {key: "" if each == REDACTED else each for key, each in value.items()}
    if isinstance(value, list):
        return [without_placeholders(each) if isinstance(each, dict) else each for each in value]
    return without_placeholders(value) if isinstance(value, dict) else value
