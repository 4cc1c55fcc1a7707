"""Merging of several stack files in order, as in `-c base.yml -c production.yml`."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any, Final

from swarmnet.core.docker.compose.services import Service

_MERGE_KEYS: Final[Mapping[str, Callable[[dict[str, Any]], object]]] = {
    "ports": lambda each: (each["published"] or each["target"], each["protocol"] or "tcp"),
    "volumes": lambda each: each.get("target"),
    "secrets": lambda each: each.get("source"),
    "configs": lambda each: each.get("source"),
}
"""The merge key of each list. An entry from a later file replaces an earlier entry with the same key."""
_REPLACED: Final = ("command", "entrypoint")


def merge_service(before: Service, after: Service) -> Service:
    service = dict(before)
    for name, value in after.items():
        if name in _MERGE_KEYS and name in before:
            key = _MERGE_KEYS[name]
            service[name] = list({key(each): each for each in (*before[name], *value)}.values())
        elif name in _REPLACED:
            service[name] = value or before.get(name, value)
        else:
            service[name] = merge_values(before.get(name), value)
    return service


def merge_values(before: Any, after: Any) -> Any:
    """Merge two YAML values: maps key by key, lists by appending new items. Otherwise `after` wins if set."""
    if isinstance(before, dict) and isinstance(after, dict):
        return before | {name: merge_values(before.get(name), value) for name, value in after.items()}
    if isinstance(before, list) and isinstance(after, list):
        return before + [each for each in after if each not in before]
    return before if after is None else after
