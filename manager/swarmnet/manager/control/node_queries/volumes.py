"""RPCs that list, inspect and remove named volumes by querying the nodes."""

from __future__ import annotations

from collections.abc import Sequence

from swarmnet.api.v1 import control_pb2 as control
from swarmnet.api.v1 import dispatcher_pb2 as dispatcher
from swarmnet.api.v1 import types_pb2 as types
from swarmnet.api.v1.volumes_pb2 import Volume, VolumesQuestion
from swarmnet.core.errors import FailedPrecondition, InUse, InvalidArgument, NotFound
from swarmnet.core.store.state import State
from swarmnet.manager.control import lookup
from swarmnet.manager.control.context import HandlerGroup
from swarmnet.manager.control.node_queries.uses import uses_on
from swarmnet.manager.control.paging import enforce_size_limit


class VolumeHandlers(HandlerGroup):
    async def ListVolumes(
        self, request: control.ListVolumesRequest, context: object
    ) -> control.ListVolumesResponse:
        response = control.ListVolumesResponse()
        answers = await self._context.ask(target_node_ids(self._store.state, request.nodes), _question())
        for node_id, answer in answers.items():
            hostname, users = self._hostname(node_id), uses_on(self._store.state, node_id, _volumes_of)
            if answer.error:
                response.warnings.append(f"no response from node {hostname}: {answer.error}")
            for volume in answer.volumes.volumes:
                volume.node_id, volume.hostname = node_id, hostname
                volume.tasks.extend(users.get(volume.name, ()))
                response.volumes.append(volume)
        response.volumes.sort(key=lambda each: (each.name, each.hostname, each.executor))
        return enforce_size_limit(response, "Specify the nodes to query.")

    async def GetVolume(self, request: control.VolumeRequest, context: object) -> Volume:
        nodes = [request.node] if request.node else []
        listed = await self.ListVolumes(control.ListVolumesRequest(nodes=nodes), context)
        volumes = [each for each in listed.volumes if each.name == request.ref]
        if not volumes:
            raise NotFound(
                "; ".join([f"no such volume: {request.ref}", *listed.warnings]),
                hint="Run `swarmnet volume ls` to list volumes.",
            )
        if len(volumes) > 1:
            raise InvalidArgument(
                f"{len(volumes)} volumes are named {request.ref}",
                hint=f"Select a node, such as --node {volumes[0].hostname}.",
            )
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


def _question(remove: str = "") -> dispatcher.Question:
    return dispatcher.Question(volumes=VolumesQuestion(remove=remove))


def target_node_ids(state: State, named: Sequence[str]) -> list[str]:
    """Return the IDs of the named nodes, or of all workers (even those that are down) if none is named."""
    if named:
        return [lookup.node(state, ref).meta.id for ref in named]
    return [node.meta.id for node in state.all(types.Node) if node.role == types.ROLE_WORKER]


def _volumes_of(spec: types.ServiceSpec) -> list[str]:
    return [each.source for each in spec.mounts if each.type == types.MOUNT_TYPE_VOLUME]
