"""Recorded requests of Docker clients and the responses of a real engine (20.10, API 1.41)."""

import json
from pathlib import Path
from typing import Any, Final

_FILE: Final = Path(__file__).parent / "core/docker/recorded.json"
CALLS: Final[list[dict[str, Any]]] = json.loads(_FILE.read_text())


def call(method: str, path: str, command: str = "") -> dict[str, Any]:
    """Return the first matching recorded call of a command that starts with `command`.

    `{ID}` in `path` matches any ID.
    """
    pattern = path.split("/")
    for call in CALLS:
        parts = call["path"].split("/")
        alike = len(parts) == len(pattern) and all(
            want in ("{ID}", part) for want, part in zip(pattern, parts, strict=True)
        )
        if call["method"] == method and alike and call["command"].startswith(command):
            return call
    raise LookupError(f"{method} {path} of {command!r} was not recorded")


def differences(expected: object, actual: object, path: str = "") -> list[str]:
    """Return the JSON paths at which `actual` lacks a key of `expected` or has a different type."""
    if isinstance(expected, dict) and isinstance(actual, dict):
        missing = [f"{path}.{key}" for key in expected if key not in actual]
        return missing + [
            difference
            for key in expected.keys() & actual.keys()
            for difference in differences(expected[key], actual[key], f"{path}.{key}")
        ]
    if isinstance(expected, list) and isinstance(actual, list):
        return differences(expected[0], actual[0], f"{path}[]") if expected and actual else []
    kinds = {type(expected), type(actual)}
    alike = len(kinds) == 1 or type(None) in kinds
    return [] if alike else [f"{path}: {type(actual).__name__} in place of {type(expected).__name__}"]
