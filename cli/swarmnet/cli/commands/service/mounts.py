"""Parser for `--mount`. As in docker, the value is CSV, so a field with commas must be quoted."""

import os
from collections.abc import Iterable, Mapping
from typing import Final

from swarmnet.api.v1 import types_pb2 as types
from swarmnet.cli.parsing.booleans import parse_boolean
from swarmnet.cli.parsing.values import parse_bytes, parse_choice, parse_fields, parse_number, split_csv
from swarmnet.core.errors import InvalidArgument

_TYPES: Final = {
    "volume": types.MOUNT_TYPE_VOLUME,
    "bind": types.MOUNT_TYPE_BIND,
    "tmpfs": types.MOUNT_TYPE_TMPFS,
}
_PAIRS: Final = ("volume-opt", "volume-label")
"""Repeatable fields whose values are KEY=VALUE pairs."""
_KNOWN: Final = (
    "type",
    "source",
    "target",
    "readonly",
    "tmpfs-size",
    "tmpfs-mode",
    "bind-propagation",
    "volume-driver",
    "volume-nocopy",
    "volume-subpath",
)
_UNSUPPORTED: Final[Mapping[str, str]] = {
    "consistency": "Omit it: mounts are always consistent.",
    **dict.fromkeys(
        ("bind-nonrecursive", "bind-recursive"),
        "Omit it: submounts are always included. Bind a directory that has none.",
    ),
    "image-subpath": "Mount a volume, or a directory of the node.",
}
"""Unsupported docker fields, each with a workaround."""


def parse_mount(text: str) -> types.Mount:
    """Parse `type=volume,source=data,target=/data[,readonly][,"volume-opt=o=addr=192.0.2.1,rw"]`."""
    pairs: dict[str, dict[str, str]] = {name: {} for name in _PAIRS}
    parts = []
    for part in split_csv(text, f"--mount {text!r}"):
        name, _, pair = part.partition("=")
        if name.strip().lower() in _PAIRS:
            key, _, value = pair.partition("=")
            pairs[name.strip().lower()][key] = value
        else:
            parts.append(part)
    _reject_unsupported(text, parts)
    fields = parse_fields(parts, f"--mount {text!r}", _KNOWN, "--mount type=volume,source=data,target=/data")
    flags = {name: parse_boolean(fields.get(name, "false"), name) for name in ("readonly", "volume-nocopy")}
    return types.Mount(
        type=parse_choice(fields, "type", _TYPES, "volume"),  # type: ignore[arg-type]
        source=_absolute(fields.get("source", "")),
        target=fields.get("target", ""),
        read_only=flags["readonly"],
        tmpfs_size_bytes=parse_bytes(fields.get("tmpfs-size", "0")),
        tmpfs_mode=parse_number(fields.get("tmpfs-mode", "0"), "tmpfs-mode", 8, 0o7777),
        bind_propagation=fields.get("bind-propagation", "").lower(),
        volume_driver=fields.get("volume-driver", ""),
        volume_options=pairs["volume-opt"],
        volume_labels=pairs["volume-label"],
        volume_nocopy=flags["volume-nocopy"],
        volume_subpath=fields.get("volume-subpath", ""),
    )


def _reject_unsupported(text: str, parts: Iterable[str]) -> None:
    for name in (part.partition("=")[0].strip().lower() for part in parts):
        if name in _UNSUPPORTED:
            raise InvalidArgument(
                f"invalid --mount {text!r}: {name} is not supported", hint=_UNSUPPORTED[name]
            )


def _absolute(source: str) -> str:
    """Resolve `.` and `./PATH` against the current directory, and return other sources unchanged."""
    return os.path.abspath(source) if source == "." or source.startswith("./") else source
