"""The one decision on how far the swarm goes to keep a service's data safe.

It is derived from the spec and the workers' reports, and never stored, so that no deploy can drop it.
"""

from enum import IntEnum, auto

from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.compat.features import Feature, is_enabled
from swarmnet.core.compat.version import OLDEST, supported_version
from swarmnet.core.orchestrator.mounts import is_single_writer, local_mounts
from swarmnet.core.orchestrator.slots.volumes.homes import Homes
from swarmnet.core.orchestrator.slots.volumes.names import slot_task
from swarmnet.core.store.state import State, Transaction


class Protection(IntEnum):
    """What a service's tasks are kept from. Each level includes the lower ones."""

    NONE = auto()
    ONE_WRITER = auto()
    """Its task is not replaced while its host provably still runs."""
    STAYS = auto()
    """It also updates stop-first, stays on its host while it can, and takes no other's empty directory."""
    STATEFUL = auto()
    """A slot also never runs twice, and waits for the node that has its volumes."""


def protection_of(view: State | Transaction, service: types.Service) -> Protection:
    if service.spec.stateful:
        return Protection.STATEFUL
    if not is_single_writer(service.spec) or not is_enabled(view, Feature.SINGLE_WRITERS):
        return Protection.NONE
    return protection_by_storage(view.get_index(Homes), slot_task(service, 1))


def protection_by_storage(homes: Homes, task: types.Task) -> Protection:
    """Return the protection of a single replica that has neither asked for one nor opted out."""
    if any(not mount.read_only for mount in local_mounts(homes.own_part(task).spec)):
        return Protection.STATEFUL
    if homes.directories.own(task):
        return Protection.STAYS
    return Protection.ONE_WRITER if homes.directories.may_share_data(task) else Protection.NONE


def service_of(view: State | Transaction, task: types.Task) -> types.Service:
    """Return a task's service, or if that was removed, one with the task's spec."""
    service = view.peek(types.Service, task.service_id)
    return service or types.Service(meta=types.Meta(id=task.service_id), spec=task.spec)


def is_stateful(view: State | Transaction, service: types.Service) -> bool:
    return protection_of(view, service) is Protection.STATEFUL


def is_held(view: State | Transaction, task: types.Task) -> bool:
    """Report whether a task counts as alive although its worker is down, because it probably still writes."""
    node = view.peek(types.Node, task.node_id)
    if node is None or not task.spec.mounts:
        return False
    if supported_version(node) < OLDEST:  # it is down only because this release refuses it
        return is_single_writer(task.spec) and not task.spec.stateful
    if not node.host_runs:
        return False
    return Protection.NONE < protection_of(view, service_of(view, task)) < Protection.STATEFUL
