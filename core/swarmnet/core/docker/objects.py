"""Helpers shared by the Docker Engine API formats of all swarm objects."""

from collections.abc import Mapping
from typing import Any, Final, TypeAlias

from google.protobuf.timestamp_pb2 import Timestamp

from swarmnet.api.v1 import types_pb2 as types

Document: TypeAlias = dict[str, Any]
"""A JSON object."""
NEVER: Final = "0001-01-01T00:00:00Z"


def format_time(at: Timestamp) -> str:
    return at.ToJsonString() if at.seconds else NEVER


def meta(of: types.Meta) -> Document:
    return {
        "ID": of.id,
        "Version": {"Index": of.version},
        "CreatedAt": format_time(of.created_at),
        "UpdatedAt": format_time(of.updated_at),
    }


def overlay(base: Document, top: Document) -> Document:
    """Merge two documents recursively. Where they disagree, `top` wins."""
    nested = (name for name in top if isinstance(top[name], dict) and isinstance(base.get(name), dict))
    return base | top | {name: overlay(base[name], top[name]) for name in nested}


def ordered(pairs: Mapping[str, str]) -> dict[str, str]:
    """Return a protobuf map as a dict sorted by key, for stable output."""
    return dict(sorted(pairs.items()))


def enum_name(enum: Any, value: int, prefix: str, separator: str = "-") -> str:
    """Return Docker's name for an enum value, such as `on-failure` for RESTART_CONDITION_ON_FAILURE."""
    return str(enum.Name(value)).removeprefix(prefix).lower().replace("_", separator)
