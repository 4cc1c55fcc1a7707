"""RPCs that list, remove, prune and load images in the workers' local stores."""

import asyncio
from collections.abc import Iterable, Iterator, Sequence

from swarmnet.api.v1 import control_pb2 as control
from swarmnet.api.v1 import dispatcher_pb2 as dispatcher
from swarmnet.api.v1 import types_pb2 as types
from swarmnet.api.v1.images_pb2 import Image, ImagePortion, ImagePrune, ImagesQuestion
from swarmnet.core.errors import FailedPrecondition, InUse, InvalidArgument, NotFound
from swarmnet.core.orchestrator.image_names import complete_id, pinned, refers_to, untagged
from swarmnet.manager.control.context import HandlerGroup
from swarmnet.manager.control.node_queries.uses import uses_on
from swarmnet.manager.control.node_queries.volumes import target_node_ids
from swarmnet.manager.control.paging import enforce_size_limit
from swarmnet.manager.specs import lookup

_MAX_CONCURRENT_SENDS = 8
"""The number of nodes to which a chunk is sent concurrently. Each send holds a copy in memory."""
_MAX_CHUNK_BYTES = 1 << 20


class ImageHandlers(HandlerGroup):
    async def ListImages(
        self, request: control.ListImagesRequest, context: object
    ) -> control.ListImagesResponse:
        return await self._list_images(request.nodes, without_sizes=False)

    async def _list_images(self, nodes: Sequence[str], *, without_sizes: bool) -> control.ListImagesResponse:
        response = control.ListImagesResponse()
        question = dispatcher.Question(images=ImagesQuestion(without_sizes=without_sizes), is_disk_work=True)
        answers = await self._context.ask(target_node_ids(self._store.state, nodes), question)
        for node_id, answer in answers.items():
            hostname, users = self._hostname(node_id), uses_on(self._store.state, node_id, _image_of)
            if answer.error:
                response.warnings.append(f"no response from node {hostname}: {answer.error}")
            for image in answer.images.images:
                image.node_id, image.hostname = node_id, hostname
                image.tasks.extend(users.get(untagged(image.name), ()))
                response.images.append(image)
        response.images.sort(key=lambda each: (each.name, each.hostname))
        return enforce_size_limit(response, "Specify the nodes to query.")

    async def RemoveImage(self, request: control.ImageRequest, context: object) -> control.RemoveResponse:
        nodes = [request.node] if request.node else []
        listed = await self._list_images(nodes, without_sizes=True)
        images = [each for each in listed.images if refers_to(request.ref, each.name)]
        if not images:
            image_id = complete_id(request.ref, (each.id for each in listed.images))
            images = [each for each in listed.images if each.id == image_id]
        if not images:
            raise NotFound(
                "; ".join([f"no such image: {request.ref}", *listed.warnings]),
                hint="Run `swarmnet image ls` to list images.",
            )
        if used := sorted({task for each in images for task in each.tasks}):
            hint = "Remove the service first, or use --node to select a node without its tasks."
            if len({each.id for each in images}) > 1:
                hint += " To remove a tag's older versions, give their IDs or run `swarmnet image prune`."
            raise InUse(f"image {request.ref} is in use by {', '.join(used)}", hint=hint)
        errors = []
        for name in sorted({each.name for each in images}):
            holders = {each.node_id: each.hostname for each in images if each.name == name}
            answers = await self._context.ask(
                holders,
                dispatcher.Question(
                    images=ImagesQuestion(remove=name, without_sizes=True), is_disk_work=True
                ),
            )
            errors += [f"{holders[id_]}: {answer.error}" for id_, answer in answers.items() if answer.error]
        failures = [f"image {request.ref} was not removed from {'; '.join(errors)}"] if errors else []
        if failures := [*failures, *listed.warnings]:
            prefix = "" if errors else f"image {request.ref} was removed from the responding nodes, but "
            raise FailedPrecondition(
                prefix + "; ".join(failures), hint="Try again when these nodes respond or have been removed."
            )
        return control.RemoveResponse(id=request.ref, warnings=sorted(self._still_needed(images)))

    def _still_needed(self, removed: Iterable[Image]) -> Iterator[str]:
        """Yield a warning for each service that specifies a removed image, or would roll back to one."""
        names = {untagged(each.name) for each in removed}
        for service in self._store.state.all(types.Service):
            for spec, purpose in ((service.spec, "new tasks"), (service.previous_spec, "a rollback")):
                if untagged(pinned(spec.image, spec.image_digest)) in names:
                    yield (
                        f"service {service.spec.name} needs image {spec.image} for {purpose}; "
                        f"it must be {'pulled' if spec.image_digest else 'loaded'} again"
                    )
                    break

    async def PruneImages(
        self, request: control.PruneImagesRequest, context: object
    ) -> control.PruneImagesResponse:
        response = control.PruneImagesResponse()
        question = dispatcher.Question(
            images=ImagesQuestion(prune=ImagePrune(all=request.all)), is_disk_work=True
        )
        node_ids = set(target_node_ids(self._store.state, request.nodes))
        answers = await self._context.ask(sorted(node_ids, key=self._hostname), question)
        for node_id, answer in answers.items():
            hostname, pruned = self._hostname(node_id), answer.images.pruned
            if answer.images.HasField("pruned"):
                pruned.node_id, pruned.hostname = node_id, hostname
                response.nodes.append(pruned)
            elif answer.error:
                response.errors.append(f"cannot prune node {hostname}: {answer.error}")
        return response

    async def LoadImage(
        self, request: control.LoadImageRequest, context: object
    ) -> control.LoadImageResponse:
        if not request.portion.load_id or len(request.portion.data) > _MAX_CHUNK_BYTES or not request.nodes:
            raise InvalidArgument(
                f"an image chunk needs a load_id, at most {_MAX_CHUNK_BYTES} bytes of data, and target nodes",
                hint="Use `swarmnet image load`, which sends valid chunks.",
            )
        nodes = [lookup.node(self._store.state, ref) for ref in request.nodes]
        limit = asyncio.Semaphore(_MAX_CONCURRENT_SENDS)
        results = await asyncio.gather(*(self._send_chunk(request.portion, node, limit) for node in nodes))
        return control.LoadImageResponse(nodes=results)

    async def _send_chunk(
        self, portion: ImagePortion, node: types.Node, limit: asyncio.Semaphore
    ) -> control.NodeImageLoad:
        async with limit:
            question = dispatcher.Question(images=ImagesQuestion(portion=portion))
            answer = (await self._context.ask([node.meta.id], question))[node.meta.id]
        return control.NodeImageLoad(
            node_id=node.meta.id, hostname=node.hostname, load=answer.images.load, unheard=answer.error
        )


def _image_of(spec: types.ServiceSpec) -> tuple[str]:
    return (untagged(pinned(spec.image, spec.image_digest)),)
