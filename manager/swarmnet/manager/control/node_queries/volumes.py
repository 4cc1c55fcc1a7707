"""RPCs that list, inspect and remove named volumes by querying the nodes, and choose between copies."""

from __future__ import annotations

from collections.abc import Iterator, Sequence

from swarmnet.api.v1 import control_pb2 as control
from swarmnet.api.v1 import dispatcher_pb2 as dispatcher
from swarmnet.api.v1 import types_pb2 as types
from swarmnet.api.v1.volumes_pb2 import Volume, VolumesQuestion
from swarmnet.core.errors import FailedPrecondition, InUse, InvalidArgument, NotFound
from swarmnet.core.orchestrator.constraints import allowed
from swarmnet.core.orchestrator.placement import Placement
from swarmnet.core.orchestrator.slots.destination import Destinations
from swarmnet.core.orchestrator.slots.volumes.copies import Copies
from swarmnet.core.orchestrator.slots.volumes.expected import last_without_data
from swarmnet.core.orchestrator.slots.volumes.homes import SlotName
from swarmnet.core.orchestrator.slots.volumes.names import name_on
from swarmnet.core.orchestrator.slots.volumes.outcomes import Blocked, list_nodes
from swarmnet.core.orchestrator.tasks import is_placed, is_running, is_wanted
from swarmnet.core.store.state import State, Transaction
from swarmnet.core.text.timestamps import seconds
from swarmnet.manager.control.context import HandlerGroup
from swarmnet.manager.control.node_queries.uses import uses_on
from swarmnet.manager.control.paging import enforce_size_limit
from swarmnet.manager.control.slot_data import left_on
from swarmnet.manager.specs import lookup


class VolumeHandlers(HandlerGroup):
    async def ListVolumes(
        self, request: control.ListVolumesRequest, context: object
    ) -> control.ListVolumesResponse:
        response = await self._ask_nodes(request.nodes, with_left=True)
        return enforce_size_limit(response, "Specify the nodes to query.")

    async def _ask_nodes(self, refs: Sequence[str], *, with_left: bool) -> control.ListVolumesResponse:
        """List the nodes' volumes. `with_left` adds those left behind on nodes that do not list them."""
        response, state = control.ListVolumesResponse(), self._store.state
        answers = await self._context.ask(target_node_ids(state, refs), _question())
        copies = Copies(Transaction(state))
        for node in (each for each in state.all(types.Node) if not refs or each.meta.id in answers):
            answer = answers.get(node.meta.id, dispatcher.Answer())
            if answer.error:
                response.warnings.append(f"no response from node {node.hostname}: {answer.error}")
            response.volumes.extend(
                _describe(state, node, answer.volumes.volumes, copies, with_left=with_left)
            )
        response.volumes.sort(key=lambda each: (each.name, each.hostname, each.executor))
        return response

    async def GetVolume(self, request: control.VolumeRequest, context: object) -> Volume:
        listed = await self._ask_nodes([request.node] if request.node else [], with_left=False)
        volumes = [each for each in listed.volumes if each.name == request.ref]
        if not volumes:
            raise NotFound(
                "; ".join([f"no such volume: {request.ref}", *listed.warnings]),
                hint="Run `swarmnet volume ls` to list volumes.",
            )
        if len(volumes) > 1:
            hint = f"Select a node, such as --node {volumes[0].hostname}."
            if len({each.node_id for each in volumes}) == 1:
                paths = " and ".join(each.mountpoint for each in volumes)
                hint = f"Containers and processes have one each on {volumes[0].hostname}: {paths}."
            raise InvalidArgument(f"{len(volumes)} volumes are named {request.ref}", hint=hint)
        return volumes[0]

    async def RemoveVolume(self, request: control.VolumeRequest, context: object) -> control.RemoveResponse:
        volume = await self.GetVolume(request, context)
        if volume.tasks:
            raise InUse(
                f"volume {volume.name} is in use by {', '.join(volume.tasks)}",
                hint="Remove the service or its mount first, or move its tasks to other nodes.",
            )
        answer = (await self._context.ask([volume.node_id], _question(volume.name)))[volume.node_id]
        if answer.error:
            raise FailedPrecondition(f"cannot remove volume {volume.name}: {answer.error}")
        return control.RemoveResponse(id=volume.name)

    async def ChooseVolume(
        self, request: control.ChooseVolumeRequest, context: object
    ) -> control.ChooseVolumeResponse:
        if request.ref and request.empty_ref:
            raise InvalidArgument("ref and empty_ref exclude each other", hint="Set only one of them.")
        name, is_empty = request.ref or request.empty_ref, bool(request.empty_ref)

        def decide(transaction: Transaction) -> None:
            node = lookup.node(transaction, request.node)
            tasks = list(filter(is_wanted, lookup.named_tasks(self._store.state, request.slot)))
            if not tasks:
                raise NotFound(
                    f"no such slot: {request.slot}", hint="`swarmnet status` names the slots that wait."
                )
            task = transaction.edit(tasks[-1])
            is_repeated = (task.chosen_node_id, task.accepts_empty) == (node.meta.id, is_empty)
            if is_repeated and _mounts(task, node, name):
                return
            # A choice can be changed until the task has started.
            task.chosen_node_id, task.accepts_empty = "", False
            if not (is_empty and _was_rejected(transaction, task, node, name)):
                _check_choice(Destinations(transaction, seconds(self._store.now())), task, node, request)
            task.chosen_node_id, task.accepts_empty = node.meta.id, is_empty
            transaction.put(task)
            event = self._action_event("volume-choose", (task.service_id, task.spec.name))
            event.attributes.update(volume=name, slot=str(task.slot), node=node.hostname)
            event.attributes.update({"empty": "true"} if is_empty else {})
            transaction.add_event(event)

        await self._store.transact(decide)
        return control.ChooseVolumeResponse()


def _mounts(task: types.Task, node: types.Node, source: str) -> bool:
    return any(name_on(each.source, task, node) == source for each in task.spec.mounts)


def _was_rejected(transaction: Transaction, task: types.Task, node: types.Node, source: str) -> bool:
    """Report whether a slot keeps being rejected, because a node does not find its disk or shared storage."""
    there = [each for each in transaction.get_index(Placement).in_slot(task) if each.node_id == node.meta.id]
    return not is_running(task) and _mounts(task, node, source) and last_without_data(there) is not None


def _check_choice(
    destinations: Destinations, task: types.Task, node: types.Node, request: control.ChooseVolumeRequest
) -> None:
    """Raise FailedPrecondition unless the task waits for a choice, and can use the chosen copy."""
    name, is_empty = request.ref or request.empty_ref, bool(request.empty_ref)
    found = None if is_placed(task) else destinations.of(task, lambda *_: True)
    if not isinstance(found, Blocked) or not found.choices:
        raise FailedPrecondition(
            f"{request.slot} does not wait for a choice between copies",
            hint=f"Run `swarmnet service ps --no-trunc {task.spec.name}` to see its state.",
        )
    chosen = [each for each in found.choices if (each.name, each.node.meta.id) == (name, node.meta.id)]
    if not chosen and node.volumes_awaited:  # the usual hint would point at copies that may be older
        raise FailedPrecondition(
            f"node {node.hostname} has not reported its volumes since the swarm was recovered",
            hint="Choose again once it has connected; see `swarmnet node ls`.",
        )
    if not chosen:
        raise FailedPrecondition(
            f"{request.slot} cannot use a volume {name} on node {node.hostname}",
            hint=f"Its copies are on {list_nodes(e.node for e in found.choices)}; see `swarmnet volume ls`.",
        )
    if chosen[0].is_gone and not is_empty:
        raise FailedPrecondition(
            f"volume {name} is gone from node {node.hostname}",
            hint="To start with an empty one there, add --empty.",
        )
    if is_empty and not chosen[0].is_gone:
        raise FailedPrecondition(
            f"node {node.hostname} has a volume {name}", hint="To start on that copy, omit --empty."
        )
    if not allowed(task.spec.constraints, node):
        raise FailedPrecondition(
            f"the constraints of service {task.spec.name} exclude node {node.hostname}",
            hint="Change them first, with `swarmnet service update --detach --constraint-rm`.",
        )


def _describe(
    state: State, node: types.Node, listed: Sequence[Volume], copies: Copies, *, with_left: bool
) -> Iterator[Volume]:
    """Yield a node's volumes with their current and last users."""
    tasks = uses_on(state, node.meta.id, _volumes_of)
    left = {each.name: str(SlotName(each.service, each.slot)) for each in left_on(state, node, copies)}
    records = {(e.name, "docker" if e.docker else "process"): e for e in node.capabilities.volumes.copies}
    unlisted = records.keys() - {(each.name, each.executor) for each in listed} if with_left else ()
    for volume in *listed, *(Volume(name=name, executor=kind) for name, kind in unlisted if name in left):
        volume.node_id, volume.hostname = node.meta.id, node.hostname
        volume.tasks.extend(tasks.get(volume.name, ()))
        users = records.get((volume.name, volume.executor), types.VolumeCopy()).users
        volume.last_used_by[:] = [str(SlotName(each.service, each.slot)) for each in users]
        volume.left_behind_by = left.get(volume.name, "")
        yield volume


def _question(remove: str = "") -> dispatcher.Question:
    return dispatcher.Question(volumes=VolumesQuestion(remove=remove), is_disk_work=bool(remove))


def target_node_ids(state: State, named: Sequence[str]) -> list[str]:
    """Return the IDs of the named nodes, or of all workers (even those that are down) if none is named."""
    if named:
        return [lookup.node(state, ref).meta.id for ref in named]
    return [node.meta.id for node in state.all(types.Node) if node.role == types.ROLE_WORKER]


def _volumes_of(spec: types.ServiceSpec) -> list[str]:
    return [each.source for each in spec.mounts if each.type == types.MOUNT_TYPE_VOLUME]
