"""Derives endpoints and taken addresses from tasks and services, for the network's indexes.

A task has an endpoint on each of its networks from its assignment until it has really ended, so that a task
that is being stopped can still answer. These endpoints are not stored: starting a task costs no extra write.
"""

from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.network.addressing.addresses import Lease, TakenAddresses
from swarmnet.core.network.index import EndpointIndex, endpoint_conflict_keys
from swarmnet.core.orchestrator.attached import task_view
from swarmnet.core.orchestrator.fixed_addresses import reserved_by
from swarmnet.core.orchestrator.placement import is_on_node


def index_task(index: EndpointIndex, old: types.Task | None, new: types.Task | None) -> None:
    """Apply a change of a task to the endpoint index."""
    before, after = _endpoints(old), _endpoints(new)
    if new is not None:
        for node_id, network_id in after - before:
            index.add(types.Task, new.meta.id, node_id, network_id)
    if old is not None:
        for node_id, network_id in before - after:
            index.remove(old.meta.id, node_id, network_id)


def _endpoints(task: types.Task | None) -> set[tuple[str, str]]:
    """Return the node id and network id of each of the task's endpoints."""
    if task is None or not is_on_node(task):
        return set()
    # Slices, here and below: protobuf's iterators end by raising an exception, which is slow.
    return {(task.node_id, network_id) for network_id in task.spec.networks[:]}


def index_stored(
    index: EndpointIndex, old: types.NetworkEndpoint | None, new: types.NetworkEndpoint | None
) -> None:
    """Apply a change of a stored endpoint to the endpoint index.

    An attachment leaves the index when it ends, before the reaper removes it. The commit that orphans it also
    requests a key rotation, and the lost node must not be entitled to the new key.
    """
    index.replace_stored(_unless_ended(old), _unless_ended(new))


def stored_conflict_keys(
    old: types.NetworkEndpoint | None, new: types.NetworkEndpoint
) -> list[tuple[str, ...]]:
    """Return the conflict keys of a stored endpoint's write. A resumed lease counts as a new endpoint."""
    is_resumed = _unless_ended(old) is None and _unless_ended(new) is not None
    return endpoint_conflict_keys(None if is_resumed else old, new)


def _unless_ended(endpoint: types.NetworkEndpoint | None) -> types.NetworkEndpoint | None:
    view = task_view(endpoint)
    return None if view is not None and _is_ended(view) else endpoint


def lease_task_addresses(taken: TakenAddresses, old: types.Task | None, new: types.Task | None) -> None:
    """Update the taken overlay addresses after a task was created, changed or removed."""
    if old is not None and new is not None and _is_ended(old) == _is_ended(new):  # noqa: SIM102
        if old.attachments == new.attachments:  # the usual case, and ten times as fast as reading them
            return
    taken.replace(_task_leases(old), _task_leases(new))


def lease_virtual_addresses(
    taken: TakenAddresses, old: types.Service | None, new: types.Service | None
) -> None:
    """Update the taken overlay addresses with a changed service's virtual IPs and fixed addresses."""
    taken.replace(_service_leases(old), _service_leases(new))
    if new is not None and (old is None or old.upcoming_addresses != new.upcoming_addresses):
        for each in new.upcoming_addresses[:]:
            taken.allocate_last(each.network, each.address)


def _is_ended(task: types.Task) -> bool:
    return task.state >= types.TASK_STATE_COMPLETE


def _task_leases(task: types.Task | None) -> list[Lease]:
    if task is None:
        return []
    return [(each.network_id, each.address, _is_ended(task)) for each in task.attachments[:]]


def _service_leases(service: types.Service | None) -> list[Lease]:
    if service is None:
        return []
    virtual = [(each.network_id, each.address) for each in service.virtual_addresses[:]]
    return [(network_id, address, False) for network_id, address in virtual + reserved_by(service)]


def task_conflict_keys(old: types.Task | None, new: types.Task) -> list[tuple[str, ...]]:
    """Return the keys on which a task write conflicts with others, if it assigns addresses or a node."""
    keys: list[tuple[str, ...]] = []
    if old is None or not old.attachments:
        keys += [("addresses", each.network_id) for each in new.attachments[:]]
    if is_on_node(new) and not (old is not None and is_on_node(old)) and new.spec.networks:
        keys.append(("keys", new.node_id))
    return keys
