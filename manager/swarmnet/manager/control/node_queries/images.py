"""Images of the nodes' own stores, asked of the nodes themselves."""

from __future__ import annotations

import asyncio

from swarmnet.api.v1 import control_pb2 as control
from swarmnet.api.v1 import dispatcher_pb2 as dispatcher
from swarmnet.api.v1 import types_pb2 as types
from swarmnet.api.v1.images_pb2 import ImagePortion, ImagesQuestion
from swarmnet.core.errors import FailedPrecondition, InUse, InvalidArgument, NotFound
from swarmnet.core.orchestrator.image_names import untagged
from swarmnet.manager.control import lookup
from swarmnet.manager.control.node_queries.uses import uses_on
from swarmnet.manager.control.node_queries.volumes import workers
from swarmnet.manager.control.noun import Noun
from swarmnet.manager.control.paging import bounded

_AT_ONCE = 8
"""Nodes that a portion is on its way to at once: it is in memory for each of them."""
_PORTION_BYTES = 1 << 20


class ImageNoun(Noun):
    async def ListImages(
        self, request: control.ListImagesRequest, context: object
    ) -> control.ListImagesResponse:
        response = control.ListImagesResponse()
        question = dispatcher.Question(images=ImagesQuestion())
        answers = await self._context.ask(workers(self._store.state, request.nodes), question)
        for node_id, answer in answers.items():
            hostname, users = self._hostname(node_id), uses_on(self._store.state, node_id, _image_of)
            if answer.error:
                response.warnings.append(f"nothing is known of node {hostname}: {answer.error}")
            for image in answer.images.images:
                image.node_id, image.hostname = node_id, hostname
                image.tasks.extend(users.get(untagged(image.name), ()))
                response.images.append(image)
        response.images.sort(key=lambda each: (each.name, each.hostname))
        return bounded(response, "Name nodes.")

    async def RemoveImage(self, request: control.ImageRequest, context: object) -> control.RemoveResponse:
        nodes = [request.node] if request.node else []
        listed = await self.ListImages(control.ListImagesRequest(nodes=nodes), context)
        images = [each for each in listed.images if untagged(request.ref) == untagged(each.name)]
        if not images:
            raise NotFound(
                "; ".join([f"no such image: {request.ref}", *listed.warnings]),
                hint="`swarmnet image ls` lists what there is.",
            )
        if used := sorted({task for each in images for task in each.tasks}):
            raise InUse(
                f"image {request.ref} is in use by {', '.join(used)}",
                hint="Remove the service first, or name a node that has none of its tasks: --node.",
            )
        errors = []
        for name in sorted({each.name for each in images}):
            holders = {each.node_id: each.hostname for each in images if each.name == name}
            answers = await self._context.ask(
                holders, dispatcher.Question(images=ImagesQuestion(remove=name))
            )
            errors += [f"{holders[id_]}: {answer.error}" for id_, answer in answers.items() if answer.error]
        left = [f"image {request.ref} was not removed from {'; '.join(errors)}"] if errors else []
        if left := [*left, *listed.warnings]:
            done = "" if errors else f"image {request.ref} was removed from the nodes that answer, but "
            raise FailedPrecondition(
                done + "; ".join(left), hint="Try again once these nodes answer, or are removed."
            )
        return control.RemoveResponse(id=request.ref)

    async def LoadImage(
        self, request: control.LoadImageRequest, context: object
    ) -> control.LoadImageResponse:
        if not request.portion.load_id or len(request.portion.data) > _PORTION_BYTES or not request.nodes:
            raise InvalidArgument(
                f"a portion has a load_id, up to {_PORTION_BYTES} bytes, and nodes to go to",
                hint="`swarmnet image load` does it right.",
            )
        nodes = [lookup.node(self._store.state, ref) for ref in request.nodes]
        turns = asyncio.Semaphore(_AT_ONCE)
        told = await asyncio.gather(*(self._pass_on(request.portion, node, turns) for node in nodes))
        return control.LoadImageResponse(nodes=told)

    async def _pass_on(
        self, portion: ImagePortion, node: types.Node, limit: asyncio.Semaphore
    ) -> control.NodeImageLoad:
        async with limit:
            question = dispatcher.Question(images=ImagesQuestion(portion=portion))
            answer = (await self._context.ask([node.meta.id], question))[node.meta.id]
        return control.NodeImageLoad(
            node_id=node.meta.id, hostname=node.hostname, load=answer.images.load, unheard=answer.error
        )


def _image_of(spec: types.ServiceSpec) -> tuple[str]:
    return (untagged(spec.image),)
