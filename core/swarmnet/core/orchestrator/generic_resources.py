"""Resources that only an operator knows, such as GPUs. A node has them by name or by number; a task reserves
so many of a kind, and is told which it got.

    swarmnet-worker --generic-resource gpu=GPU-45cb --generic-resource gpu=GPU-45cc --generic-resource ssd=3
    swarmnet service create --generic-resource gpu=1 ...        its tasks have DOCKER_RESOURCE_GPU=GPU-45cb
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from typing import Final

from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.errors import InvalidArgument
from swarmnet.core.ids import check_name

_VARIABLE: Final = "DOCKER_RESOURCE_"


def parse_owned(texts: Iterable[str]) -> list[types.GenericResource]:
    """What a node has: KIND=NAME for each, or KIND=NUMBER. InvalidArgument."""
    resources: dict[str, types.GenericResource] = {}
    for text in texts:
        kind, _, value = text.partition("=")
        check_name(kind, "resource")
        if not value or "," in value:
            raise InvalidArgument(f"invalid --generic-resource {text!r}", hint="Write gpu=NAME or ssd=3.")
        owned = resources.setdefault(kind, types.GenericResource(kind=kind))
        is_number = value.isascii() and value.isdecimal()
        if owned.count or (owned.names and is_number) or value in owned.names:
            raise InvalidArgument(
                f"--generic-resource {text!r} does not fit another one of {kind}",
                hint="Name each of a kind once, or say how many there are.",
            )
        if is_number:
            owned.count = _count(value, text)
        else:
            owned.names.append(value)
    return list(resources.values())


def parse_wanted(texts: Iterable[str]) -> dict[str, int]:
    """How many a task reserves: KIND=NUMBER. InvalidArgument."""
    counts = {}
    for text in texts:
        kind, _, value = text.partition("=")
        check_name(kind, "resource")
        counts[kind] = _count(value, text)
    return counts


def _count(value: str, text: str) -> int:
    if not (value.isascii() and value.isdecimal() and len(value) <= 10 and 0 < int(value) < 1 << 32):
        raise InvalidArgument(f"invalid --generic-resource {text!r}", hint="Write KIND=NUMBER, e.g. gpu=1.")
    return int(value)


def left(
    owned: Iterable[types.GenericResource], taken: Iterable[types.GenericResource]
) -> dict[str, types.GenericResource]:
    """What a node has left, by kind."""
    resources = {}
    for resource in owned:
        resources[resource.kind] = types.GenericResource(
            kind=resource.kind, names=resource.names, count=resource.count
        )
    for resource in taken:
        if (mine := resources.get(resource.kind)) is not None:
            names = [name for name in mine.names if name not in resource.names]
            mine.names[:] = names[resource.count :]  # taken while they were only counted: nobody knows which
            mine.count = max(0, mine.count - amount(resource))
    return resources


def amount(resource: types.GenericResource | None) -> int:
    return (len(resource.names) or resource.count) if resource is not None else 0


def choose(
    free: Mapping[str, types.GenericResource], wanted: Mapping[str, int]
) -> Iterator[types.GenericResource]:
    """The resources that a task gets. There must be enough of each kind."""
    for kind, number in sorted(wanted.items()):
        if names := free[kind].names:
            yield types.GenericResource(kind=kind, names=names[:number])
        else:
            yield types.GenericResource(kind=kind, count=number)


def variables(given: Iterable[types.GenericResource]) -> Iterator[str]:
    """The environment variables that tell a task its resources, with the names that docker gives them."""
    for each in given:
        yield f"{_VARIABLE}{each.kind.upper()}={','.join(each.names) or each.count}"
