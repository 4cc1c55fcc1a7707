"""The rule for which writers of a copy keep a stateful task from starting there."""

from __future__ import annotations

import re
from typing import Final

from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.ids import STACK_LABEL
from swarmnet.core.orchestrator.image_names import familiar
from swarmnet.core.orchestrator.slots.volumes.copies import Copy
from swarmnet.core.orchestrator.slots.volumes.homes import SlotName

RENAME_ADVICE: Final = (
    "one of the two services seems to be the other's former name. Deploy the stack with --prune, or remove "
    "the old service. To share the data, run `swarmnet stack deploy` with both listed"
)
_VERSION: Final = re.compile(r"[:@][^/]*$")


def find_twin(copy: Copy, service: types.Service, slot: int, *, is_resident: bool) -> SlotName | None:
    """Return a writer of the copy beside which the slot must not start, or None.

    Slots that share a copy already keep doing so. `is_resident` says that the slot last ran on this copy.
    """
    own, recorded = SlotName(service.spec.name, slot), copy.recorded
    if own in recorded and own not in copy.left_by:
        return None
    for other, writer in copy.writers.items():
        if other.service == own.service:
            if other != own and not is_resident:
                return other
        elif writer.is_active and (recorded or not is_resident) and are_twins(service, writer.service):
            return other
    return None


def are_twins(service: types.Service, other: types.Service) -> bool:
    """Report whether one of two services may be the other under a name that its stack file has dropped."""
    if other.meta.id in service.stack_file.listed or service.meta.id in other.stack_file.listed:
        return False
    if service.HasField("stack_file"):
        return other.meta.id in service.stack_file.omitted or service.meta.id in other.stack_file.omitted
    # Not every client says what its file lists.
    is_alike = STACK_LABEL in service.spec.labels and _program(service.spec) == _program(other.spec)
    return is_alike or service.meta.id in other.stack_file.omitted


def _program(spec: types.ServiceSpec) -> tuple[object, ...]:
    image = repository_of(spec)
    return spec.labels.get(STACK_LABEL), image, list(spec.entrypoint), list(spec.command), sorted(spec.env)


def repository_of(spec: types.ServiceSpec) -> str:
    return _VERSION.sub("", familiar(spec.image))


def twin_reason(copy: Copy, service: types.Service, twin: SlotName) -> str:
    """Return why a stateful task does not start on a copy, and how to resolve that."""
    subject = f"{twin} writes to volume {copy.name} on node {copy.node.hostname}"
    if twin.service == service.spec.name:
        return (
            f"{subject}, and stateful replicas do not share a volume. Add a node, or give each replica its "
            f"own volume, such as {copy.name}-{{{{.Task.Slot}}}}"
        )
    return f"{subject}, and {RENAME_ADVICE}"
