"""The rule for when one service of a stack may be another under a name that the stack's file has dropped."""

import re
from typing import Final

from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.ids import STACK_LABEL
from swarmnet.core.orchestrator.image_names import familiar
from swarmnet.core.orchestrator.slots.volumes.names import locations_on, slot_task

_VERSION: Final = re.compile(r"[:@][^/]*$")


def is_renamed(service: types.Service, other: types.Service) -> bool:
    """Report whether one of two existing services seems to be the other's former name."""
    ours, theirs = service.stack_file, other.stack_file
    if service.meta.id == other.meta.id or other.meta.id in ours.listed or service.meta.id in theirs.listed:
        return False
    if other.meta.id in ours.omitted or service.meta.id in theirs.omitted:
        return True
    # Not every client says what its file lists.
    is_unknown = STACK_LABEL in service.spec.labels and not service.HasField("stack_file")
    return is_unknown and _program(service.spec) == _program(other.spec)


def is_alike(*services: types.Service) -> bool:
    """Tell a rename from unrelated programs with one mount in common, such as a directory for backups."""
    one, other = (locations_on(slot_task(each, 1), types.Node()).keys() for each in services)
    return one == other or len({repository_of(each.spec) for each in services}) == 1


def is_of_stack(spec: types.ServiceSpec, name: str) -> bool:
    """Report whether a service, of which only the name may be left, belonged to the stack of `spec`."""
    return STACK_LABEL in spec.labels and name.startswith(f"{spec.labels[STACK_LABEL]}_")


def repository_of(spec: types.ServiceSpec) -> str:
    return _VERSION.sub("", familiar(spec.image))


def _program(spec: types.ServiceSpec) -> tuple[object, ...]:
    image = repository_of(spec)
    return spec.labels.get(STACK_LABEL), image, list(spec.entrypoint), list(spec.command), sorted(spec.env)
