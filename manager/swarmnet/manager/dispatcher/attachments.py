"""Creates and ends attachments (core/orchestrator/attached.py) at a worker's request.

An attachment stays on the node that asked for it, and is never restarted or replaced.
"""

from __future__ import annotations

import asyncio
import secrets
import shlex
from collections.abc import Callable, Sequence
from functools import partial
from itertools import islice
from typing import Final
from weakref import WeakValueDictionary

from google.protobuf.timestamp_pb2 import Timestamp

from swarmnet.api.v1 import dispatcher_pb2 as dispatcher
from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.errors import (
    FailedPrecondition,
    InvalidArgument,
    ResourceExhausted,
    SwarmnetError,
    SwarmScoped,
    Unavailable,
)
from swarmnet.core.ids import check_name
from swarmnet.core.limits import MAX_ATTACHMENT_BYTES, MAX_ATTACHMENTS
from swarmnet.core.network.addresses import TakenAddresses
from swarmnet.core.orchestrator.attached import EXTERNAL_IMAGE, RUN_SPEC_FIELDS, owner_of, task_view
from swarmnet.core.orchestrator.placement import Placement
from swarmnet.core.orchestrator.task_names import endpoint_names
from swarmnet.core.orchestrator.task_table import find_task, put_task
from swarmnet.core.store.calls import call_of, find_created
from swarmnet.core.store.state import Transaction
from swarmnet.core.text.timestamps import seconds
from swarmnet.manager.compat.task_attachments import wait_until_placed
from swarmnet.manager.control import lookup
from swarmnet.manager.control.specs.service_spec import validated_spec
from swarmnet.manager.control.specs.templates import check_templates
from swarmnet.manager.network.endpoints import can_store_endpoints, create_endpoint
from swarmnet.manager.orchestrator.scheduler_filters import (
    FIXED,
    Requirements,
    apply_filters,
    no_suitable_node,
)
from swarmnet.manager.orchestrator.scheduler_usage import Usage
from swarmnet.manager.orchestrator.tasks import is_attachment
from swarmnet.manager.store import Store

_LONGEST_REQUEST_ID: Final = 128
"""Request ids are bounded because every manager keeps them long after their attachments have ended."""
Refused = Callable[[SwarmnetError, types.Network], None]


def not_attachable(network: types.Network, image: str, command: Sequence[str]) -> SwarmScoped:
    """Return the error for an attachment to a network that only services may use."""
    what = shlex.join([image, *command]) if image else "IMAGE COMMAND..."
    return SwarmScoped.of_network(network.name, what)


class Attachments:
    """The handlers of Attach and Detach. `refused` is called for each request on a non-attachable network."""

    def __init__(self, store: Store, refused: Refused) -> None:
        self._store = store
        self._refused = refused
        self._locks: WeakValueDictionary[str, asyncio.Lock] = WeakValueDictionary()
        """One lock per node, so that concurrent requests cannot exceed its quota."""

    async def attach(
        self, node_id: str, request: dispatcher.AttachTaskRequest
    ) -> dispatcher.AttachTaskResponse:
        """Create an attachment on the node and wait until it is assigned. Raise FailedPrecondition if it
        cannot be.
        """
        if len(request.request_id) > _LONGEST_REQUEST_ID:
            raise InvalidArgument(
                f"the request id is longer than {_LONGEST_REQUEST_ID} characters", hint="Use a shorter one."
            )
        call, spec = call_of(request, node_id), _spec(request)
        network = lookup.network(self._store.state, request.network)
        if not network.attachable:
            error = not_attachable(network, request.image, request.command)
            self._refused(error, network)
            raise error

        def matches(found: types.Task | types.NetworkEndpoint) -> bool:
            task = found if isinstance(found, types.Task) else task_view(found)
            if task is None or not is_attachment(task) or task.node_id != node_id:
                return False
            same_workload = (task.spec.image, task.spec.command) == (spec.image, spec.command)
            return same_workload and network.meta.id in task.spec.networks

        def decide(transaction: Transaction) -> str:
            find = partial(
                find_created,
                self._store.state,
                transaction,
                call,
                matches=matches,
                random16=secrets.token_bytes(16),
            )
            id_, exists = find(types.Task)  # a retry may come after the cluster version rose
            stored = not exists and can_store_endpoints(transaction)
            if stored:
                id_, exists = find(types.NetworkEndpoint)
            if not exists:
                task = _new_task(transaction, id_, node_id, network, spec)
                if stored:
                    _create_endpoint(transaction, task, network, self._store.now(), request.external_names)
                elif request.external_names:
                    raise Unavailable("attaching needs cluster version 0.3", hint="Upgrade all nodes.")
                else:
                    transaction.put(task)
            return id_

        async with self._locks.setdefault(node_id, asyncio.Lock()):
            task_id = await self._store.transact(decide, call)
        if problem := await wait_until_placed(self._store, task_id):
            await self.detach(node_id, task_id)
            raise _cannot_run(problem)
        return dispatcher.AttachTaskResponse(task_id=task_id)

    async def detach(self, node_id: str, task_id: str) -> None:
        """Stop and remove the attachment. Do nothing unless it belongs to this node."""

        def decide(transaction: Transaction) -> None:
            task = find_task(transaction, task_id)
            if task is not None and is_attachment(task) and task.node_id == node_id:
                changed = transaction.edit(task)
                changed.desired_state = types.TASK_STATE_REMOVE
                put_task(transaction, changed)

        await self._store.transact(decide)


def _cannot_run(problem: str) -> FailedPrecondition:
    return FailedPrecondition(
        f"this node cannot run the command or container: {problem}",
        hint="Run `swarmnet node ls` to check the node's status.",
    )


def _create_endpoint(
    transaction: Transaction, task: types.Task, network: types.Network, now: Timestamp, names: Sequence[str]
) -> None:
    """Store a network attachment as an endpoint. Raise if its node fails the scheduler's filters."""
    node = transaction.get(types.Node, task.node_id)
    needs = Requirements.of(task, Usage(transaction.get_index(Placement), seconds(now)), [network])
    fitting, reasons = apply_filters(
        FIXED, needs, [node] if node is not None and node.role == types.ROLE_WORKER else []
    )
    if node is None or not fitting:
        raise _cannot_run(no_suitable_node(reasons))
    task.state = types.TASK_STATE_ASSIGNED
    task.state_at.CopyFrom(now)
    names = names or endpoint_names(task, node)
    create_endpoint(transaction, task.meta.id, task.node_id, network.meta.id, owner_of(task), names=names)


def _spec(request: dispatcher.AttachTaskRequest) -> types.ServiceSpec:
    """Build the attachment's spec. Raise InvalidArgument for invalid options and those that only services
    have.
    """
    if request.external_names:
        return _external_spec(request)
    if request.image == EXTERNAL_IMAGE:
        raise InvalidArgument(f"invalid image reference {request.image!r}")
    for field, _ in request.spec.ListFields():
        if field.name not in RUN_SPEC_FIELDS:
            raise InvalidArgument(
                f"`swarmnet run` does not support {field.name}",
                hint="Use `swarmnet service create` instead.",
            )
    spec = types.ServiceSpec(
        name="run",
        image=request.image,
        command=request.command,
        hostname=request.name,
        restart=types.RestartPolicy(condition=types.RESTART_CONDITION_NONE),
    )
    spec.MergeFrom(request.spec)
    return validated_spec(spec)


def _external_spec(request: dispatcher.AttachTaskRequest) -> types.ServiceSpec:
    """Build the spec of an external container. The `@` keeps its name apart from services' in listings."""
    if request.image or request.command or request.name or request.HasField("spec"):
        raise InvalidArgument("an external container has only a network and names")
    name = check_name(request.external_names[0], "container")
    never = types.RestartPolicy(condition=types.RESTART_CONDITION_NONE)
    return types.ServiceSpec(name=f"@{name}", image=EXTERNAL_IMAGE, hostname=name, restart=never)


def _new_task(
    transaction: Transaction, task_id: str, node_id: str, network: types.Network, spec: types.ServiceSpec
) -> types.Task:
    network = lookup.network(transaction, network.meta.id)
    transaction.get(types.Network, network.meta.id)  # a precondition: the network still exists
    check_templates(transaction, spec)
    task = types.Task(
        meta=types.Meta(id=task_id),
        node_id=node_id,
        spec=spec,
        state=types.TASK_STATE_NEW,
        desired_state=types.TASK_STATE_RUNNING,
    )
    task.spec.networks.append(network.meta.id)
    _check_quota(transaction, task, network)
    return task


def _check_quota(transaction: Transaction, task: types.Task, network: types.Network) -> None:
    """Raise ResourceExhausted if the node may not have another attachment.

    A node gets at most half of the addresses that other nodes and services have left on the network.
    """
    placement, node_id = transaction.get_index(Placement), task.node_id
    own = [each for each in placement.tasks_on(node_id).values() if is_attachment(each)]
    own += [each for each in placement.unplaced_of("").values() if each.node_id == node_id]
    hint = "End some of its commands or containers, or use another node."
    if len(own) >= MAX_ATTACHMENTS or sum(each.ByteSize() for each in (task, *own)) > MAX_ATTACHMENT_BYTES:
        raise ResourceExhausted(
            f"this node has {len(own)} network attachments; the limit is {MAX_ATTACHMENTS}, with "
            f"{MAX_ATTACHMENT_BYTES >> 20} MiB of commands and environment in total",
            hint=hint,
        )
    here = [each for each in own if network.meta.id in each.spec.networks]
    needed = len(here) + sum(not each.attachments for each in here) + 1
    free = transaction.get_index(TakenAddresses).on(network.meta.id).free_addresses(network.subnets)
    if here and sum(1 for _ in islice(free, needed)) < needed:
        raise ResourceExhausted(
            f"this node has {len(here)} attachments on network {network.name}; the remaining addresses are "
            "kept for services and other nodes",
            hint=f"{hint} A network with a larger --subnet has room for more.",
        )
