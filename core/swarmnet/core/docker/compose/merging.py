"""Merging of the definitions in several stack files, by the rules of docker's client.

Maps are merged key by key, lists are appended, and other values are replaced unless the later one is empty.
Where docker would lose an entry or a protection, or fail, the Compose specification applies instead.
"""

import json
from typing import Any, Final

from swarmnet.core.docker.compose.context import Location
from swarmnet.core.docker.objects import Document
from swarmnet.core.text.quantities import duration_ns, size_bytes

_MERGE_KEYS: Final = {"ports": "published", "volumes": "target", "secrets": "source", "configs": "source"}
"""The merge key of each list. An entry from a later file replaces an earlier entry with the same key."""
_COUNTS: Final = ("replicas", "parallelism", "max_attempts", "retries")
"""The numbers that a later file can set to 0."""
_DURATIONS: Final = ("stop_grace_period", "delay", "monitor", "window", "interval", "timeout", "start_period",
                     "start_interval")  # fmt: skip
_PROTECTIONS: Final = frozenset({"encrypted", "policy", "internal"})
_MAX_DNS_SERVERS: Final = 3
"""The limit of resolv.conf."""


def is_external(definition: Document) -> bool:
    return definition.get("external", False) is not False


def lacks_file(kind: str, definition: Document) -> bool:
    return kind in ("secrets", "configs") and not is_external(definition) and "file" not in definition


def merge_definition(kind: str, before: Document, after: Document, at: Location) -> Document:
    """Return a network, volume, secret or config that a later file redefines.

    `after` replaces `before`, unless that would drop a protection or leave the definition incomplete.
    """
    old, new = ({*each, *each.get("driver_opts", ())} for each in (before, after))
    lost = old - new
    if is_external(after):  # it has no setting but its name
        lost &= {"name"} if after["external"] is True else set()
    if not lost:
        return after
    keys = ", ".join(sorted(lost))
    if lost & _PROTECTIONS or lacks_file(kind, after) or ("ipam" in lost and after.get("enable_ipv6")):
        at.warn(f"the definitions are merged, but docker would drop {keys}; repeat them to suit both")
        return dict(_merge_deeply(before, after))
    at.warn(f"a later file replaces the whole definition, as in docker, and drops {keys}")
    return after


def _merge_deeply(before: Any, after: Any) -> Any:
    if isinstance(before, dict) and isinstance(after, dict):
        return before | {key: _merge_deeply(before.get(key), each) for key, each in after.items()}
    if isinstance(before, list) and isinstance(after, list):
        return _unique(before + after)
    return after


def _unique(entries: list[Any]) -> list[Any]:
    return list({json.dumps(each, sort_keys=True): each for each in entries}.values())


def merge_service(before: Document, after: Document, at: Location) -> Document:
    """Return the service definition `before`, merged with the overrides of a later stack file."""
    service = _merge_maps(before, after, at)
    for name, key in _MERGE_KEYS.items():
        if name in before:
            service[name] = _merge_entries(
                _unique(before[name]), _unique(after.get(name, [])), key, at / name
            )
    kept = {_describe_port(each) for each in service.get("ports", ())}
    for port in map(_describe_port, before.get("ports", ())):
        if port not in kept:
            (at / "ports").warn(f"{port} is replaced: as in docker, ports are merged by `published` alone")
    return service


def _describe_port(port: Document) -> str:
    return f"{port['published'] or port['target']}/{port.get('protocol') or 'tcp'}"


def _merge_entries(before: list[Document], after: list[Document], key: str, at: Location) -> list[Document]:
    old, new = ({each[key]: each for each in entries} for entries in (before, after))
    if len(old) == len(before) and len(new) == len(after):
        return [entry for _, entry in sorted((old | new).items())]
    at.warn(
        f"entries with the same `{key}` are kept, but docker would keep only one; "
        "move the list to the last file that has this service to suit both"
    )
    return [entry for group in (_group(before, key) | _group(after, key)).values() for entry in group]


def _group(entries: list[Document], key: str) -> dict[object, list[Document]]:
    """Group entries by their merge key. Ports also differ by protocol and, if unpublished, by target."""
    groups: dict[object, list[Document]] = {}
    for entry in entries:
        groups.setdefault((entry[key], key == "published" and _describe_port(entry)), []).append(entry)
    return groups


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
        if key == "dns" and len({*before, *after}) <= _MAX_DNS_SERVERS < len(before + after):
            at.warn("each server is used once, but docker would repeat them; set them in one file only")
            return _unique(before + after)
        return before + after
    return after if key in _COUNTS or not _is_empty(key, after) else _keep(before, after, at)


def _merge_section(key: str, before: Document, after: Document, at: Location) -> Document:
    match key:
        case "labels" | "sysctls":
            return before | after
        case "ulimits":
            if any(isinstance(each, dict) and each.keys() != {"soft", "hard"} for each in after.values()):
                at.warn("the limits are merged, but docker would need `soft` and `hard` in each file")
            return dict(_merge_deeply(before, after))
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
