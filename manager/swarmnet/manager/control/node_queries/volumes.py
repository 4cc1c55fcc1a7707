"""RPCs that list, inspect and remove named volumes by querying the nodes."""

from collections.abc import Iterator, Sequence

from swarmnet.api.v1 import control_pb2 as control
from swarmnet.api.v1 import dispatcher_pb2 as dispatcher
from swarmnet.api.v1 import types_pb2 as types
from swarmnet.api.v1.volumes_pb2 import Volume, VolumesQuestion
from swarmnet.core.errors import FailedPrecondition, InUse, InvalidArgument, NotFound
from swarmnet.core.orchestrator.slots.volumes.copies import Copies
from swarmnet.core.orchestrator.slots.volumes.names import SlotName
from swarmnet.core.store.state import State, Transaction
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
            elif _has_silent_engine(node):
                response.warnings.append(f"no response from the Docker engine of node {node.hostname}")
            response.volumes.extend(
                _describe(state, node, answer.volumes.volumes, copies, with_left=with_left)
            )
        response.volumes.sort(key=lambda each: (each.name, each.hostname, each.executor))
        return response

    async def GetVolume(self, request: control.VolumeRequest, context: object) -> Volume:
        listed = await self._ask_nodes([request.node] if request.node else [], with_left=False)
        volumes = [each for each in listed.volumes if each.name == request.ref]
        volumes = [each for each in volumes if not each.foreign] or volumes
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
                hint="Scale the service to zero, or remove it or its mount first.",
            )
        if volume.containers:
            raise InUse(
                f"volume {volume.name} is in use by container {', '.join(volume.containers)}",
                hint=f"Remove the container on node {volume.hostname} first.",
            )
        if volume.foreign and not request.removes_foreign:
            raise FailedPrecondition(
                f"volume {volume.name} on node {volume.hostname} is Docker's, and no service has used it",
                hint=f"To remove it all the same, add --node {volume.node_id}.",
            )
        answer = (await self._context.ask([volume.node_id], _question(volume)))[volume.node_id]
        if answer.error:
            raise FailedPrecondition(f"cannot remove volume {volume.name}: {answer.error}")
        return control.RemoveResponse(id=volume.name)


def _describe(
    state: State, node: types.Node, listed: Sequence[Volume], copies: Copies, *, with_left: bool
) -> Iterator[Volume]:
    """Yield a node's volumes with their current and last users."""
    tasks = uses_on(state, node.meta.id, _volumes_of)
    left = {each.name: str(SlotName(each.service, each.slot)) for each in left_on(state, node, copies)}
    records = {(e.name, "docker" if e.docker else "process"): e for e in node.capabilities.volumes.copies}
    unlisted = records.keys() - {(each.name, each.executor) for each in listed} if with_left else ()
    own = {each.name for each in listed if not each.foreign}
    has_engine = "docker" in node.capabilities.executors
    for volume in *listed, *(Volume(name=name, executor=kind) for name, kind in unlisted if name in left):
        volume.node_id, volume.hostname = node.meta.id, node.hostname
        users = records.get((volume.name, volume.executor), types.VolumeCopy()).users
        volume.last_used_by[:] = [str(SlotName(each.service, each.slot)) for each in users]
        is_namesake = volume.foreign and not users and (volume.name in own or not has_engine)
        if not is_namesake:
            volume.tasks.extend(tasks.get(volume.name, ()))
            volume.left_behind_by = left.get(volume.name, "")
        volume.foreign = volume.foreign and not (users or volume.tasks)
        yield volume


def _question(remove: Volume | None = None) -> dispatcher.Question:
    question = VolumesQuestion(with_foreign=True)
    if remove is not None:
        question.remove, question.executor = remove.name, remove.executor
    return dispatcher.Question(volumes=question, is_disk_work=remove is not None)


def target_node_ids(state: State, named: Sequence[str]) -> list[str]:
    """Return the IDs of the named nodes, or of all workers (even those that are down) if none is named."""
    if named:
        return [lookup.node(state, ref).meta.id for ref in named]
    return [node.meta.id for node in state.all(types.Node) if node.role == types.ROLE_WORKER]


def _volumes_of(spec: types.ServiceSpec) -> list[str]:
    return [each.source for each in spec.mounts if each.type == types.MOUNT_TYPE_VOLUME]


def _has_silent_engine(node: types.Node) -> bool:
    """Report whether a worker remembers volumes of an engine that does not answer."""
    has_volumes = any(each.docker for each in node.capabilities.volumes.copies)
    return has_volumes and "docker" not in node.capabilities.executors
