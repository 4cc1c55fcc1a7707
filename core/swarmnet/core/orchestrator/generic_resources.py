"""Generic resources, such as GPUs, which an operator declares on a node by name or by count.

A task reserves a number of one kind, and learns from its environment which ones it got.

      swarmnet-worker --generic-resource gpu=GPU-45cb --generic-resource gpu=GPU-45cc --generic-resource ssd=3
      swarmnet service create --generic-resource gpu=1 ...        its tasks get DOCKER_RESOURCE_GPU=GPU-45cb
"""

from collections.abc import Iterable, Iterator, Mapping
from typing import Final

from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.errors import InvalidArgument
from swarmnet.core.ids import check_name

_VARIABLE: Final = "DOCKER_RESOURCE_"


def parse_owned(texts: Iterable[str]) -> list[types.GenericResource]:
    """Parse a node's resources, each given as KIND=NAME or KIND=NUMBER. Raise InvalidArgument if invalid."""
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
                f"--generic-resource {text!r} conflicts with another value for {kind}",
                hint="For each kind, give either distinct names or a single count.",
            )
        if is_number:
            owned.count = _count(value, text)
        else:
            owned.names.append(value)
    return list(resources.values())


def parse_wanted(texts: Iterable[str]) -> dict[str, int]:
    """Parse a task's reservations, given as KIND=NUMBER, into counts by kind. Raise InvalidArgument."""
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


def remaining(
    owned: Iterable[types.GenericResource], taken: Iterable[types.GenericResource]
) -> dict[str, types.GenericResource]:
    """Return a node's unreserved generic resources, by kind."""
    resources = {}
    for resource in owned:
        resources[resource.kind] = types.GenericResource(
            kind=resource.kind, names=resource.names, count=resource.count
        )
    for resource in taken:
        if (mine := resources.get(resource.kind)) is not None:
            names = [name for name in mine.names if name not in resource.names]
            mine.names[:] = names[resource.count :]  # reserved before they had names
            mine.count = max(0, mine.count - amount(resource))
    return resources


def amount(resource: types.GenericResource | None) -> int:
    return (len(resource.names) or resource.count) if resource is not None else 0


def choose(
    free: Mapping[str, types.GenericResource], wanted: Mapping[str, int]
) -> Iterator[types.GenericResource]:
    """Yield the resources to assign to a task. `free` must have enough of each wanted kind."""
    for kind, number in sorted(wanted.items()):
        if names := free[kind].names:
            yield types.GenericResource(kind=kind, names=names[:number])
        else:
            yield types.GenericResource(kind=kind, count=number)


def variables(given: Iterable[types.GenericResource]) -> Iterator[str]:
    """Yield docker's DOCKER_RESOURCE_* environment variables for the resources assigned to a task."""
    for each in given:
        yield f"{_VARIABLE}{each.kind.upper()}={','.join(each.names) or each.count}"
