"""Merging of a service's definitions in several stack files, by the rules of docker's client.

Maps are merged key by key, lists are appended, and other values are replaced unless the later one is empty.
"""

from __future__ import annotations

from typing import Any, Final

from swarmnet.core.docker.compose.context import Location
from swarmnet.core.docker.objects import Document
from swarmnet.core.errors import InvalidArgument
from swarmnet.core.text.quantities import duration_ns, size_bytes

_MERGE_KEYS: Final = {"ports": "published", "volumes": "target", "secrets": "source", "configs": "source"}
"""The merge key of each list. An entry from a later file replaces an earlier entry with the same key."""
_COUNTS: Final = ("replicas", "parallelism", "max_attempts", "retries")
"""The numbers that a later file can set to 0."""
_DURATIONS: Final = ("stop_grace_period", "delay", "monitor", "window", "interval", "timeout", "start_period",
                     "start_interval")  # fmt: skip


def merge_service(before: Document, after: Document, at: Location) -> Document:
    """Return the service definition `before`, merged with the overrides of a later stack file.

    Raise InvalidArgument if a list to merge has different entries with one merge key, such as a port number.
    """
    service = _merge_maps(before, after, at)
    for name, key in _MERGE_KEYS.items():
        if name in before:
            entries = _by_key(before[name], key, at / name) | _by_key(after.get(name, []), key, at / name)
            service[name] = [entries[each] for each in sorted(entries)]
    kept = {_describe_port(each) for each in service.get("ports", ())}
    for port in map(_describe_port, before.get("ports", ())):
        if port not in kept:
            (at / "ports").warn(f"{port} is replaced: as in docker, ports are merged by `published` alone")
    return service


def _describe_port(port: Document) -> str:
    return f"{port['published'] or port['target']}/{port.get('protocol') or 'tcp'}"


def _by_key(entries: list[Document], key: str, at: Location) -> dict[Any, Document]:
    found: dict[Any, Document] = {}
    for entry in entries:
        if found.setdefault(entry[key], entry) != entry:
            raise InvalidArgument(
                f"{at}: docker merges files by `{key}`, and would keep only one of the entries with "
                f"{key} {entry[key] or 'unset'}",
                hint="Move the whole list to the last file that has this service.",
            )
    return found


def _merge_maps(before: Document, after: Document, at: Location) -> Document:
    return before | {
        key: _merge(key, before[key], value, at / key) if key in before else value
        for key, value in after.items()
    }


def _merge(key: str, before: Any, after: Any, at: Location) -> Any:
    if isinstance(before, dict) and isinstance(after, dict):
        return _merge_section(key, before, after, at)
    if isinstance(before, list) and isinstance(after, list) and key not in ("command", "entrypoint"):
        if key == "test" and before and after:
            at.warn("is appended to the earlier file's test, as in docker; set it in one file only")
        return before + after
    return after if key in _COUNTS or not _is_empty(key, after) else _keep(before, after, at)


def _merge_section(key: str, before: Document, after: Document, at: Location) -> Document:
    match key:
        case "labels" | "sysctls" | "ulimits":
            return before | after
        case "networks":
            return before | {name: before.get(name) if each is None else each for name, each in after.items()}
        case "environment":
            return before | {
                name: each if each or before.get(name) is None else _keep(before[name], each, at / name)
                for name, each in after.items()
            }
        case "logging":
            return _merge_logging(before, after, at)
    return _merge_maps(before, after, at)


def _merge_logging(before: Document, after: Document, at: Location) -> Document:
    old, new = before.get("driver", ""), after.get("driver", "")
    if old and new and old != new:
        return after
    if "options" in before:
        return {"driver": old or new, "options": before["options"] | after.get("options", {})}
    if after.get("options"):
        (at / "options").warn("ignored, as in docker, unless the earlier file has `options` too")
    return {"driver": old or new}


def _is_empty(key: str, value: Any) -> bool:
    if key in _DURATIONS:
        return duration_ns(str(value)) == 0
    return size_bytes(str(value)) == 0 if key == "memory" else not value


def _keep(before: Any, after: Any, at: Location) -> Any:
    if before != after:
        at.warn(
            "keeps the earlier file's value: as in docker, an empty, zero or false value overrides nothing"
        )
    return before
