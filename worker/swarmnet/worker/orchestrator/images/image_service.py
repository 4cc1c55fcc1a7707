"""What operators ask of this worker's image store: what is there, to remove one, to load more."""

from __future__ import annotations

from collections.abc import Awaitable, Callable

from swarmnet.api.v1.images_pb2 import Image, ImagesQuestion, NodeImages
from swarmnet.core.errors import FailedPrecondition
from swarmnet.core.text.timestamps import stamp
from swarmnet.worker.orchestrator.images.images import ImageStore, Stored
from swarmnet.worker.orchestrator.images.loading import Loads, remove_left_over
from swarmnet.worker.threads import Threads


class ImageService:
    """`changed` is called when there are other images, and waited for: who asked for them may use them at
    once."""

    def __init__(self, store: ImageStore, changed: Callable[[], Awaitable[None]]) -> None:
        self._store, self._changed = store, changed
        self._threads = Threads()
        self._loads = Loads(store.folder, store.put, self._threads, changed)

    async def manage(self, question: ImagesQuestion) -> NodeImages:
        """NotFound, InUse, FailedPrecondition; what goes wrong with a load is in the answer."""
        if question.HasField("portion"):
            return NodeImages(load=await self._loads.take(question.portion))
        try:
            return await self._manage(question)
        except OSError as error:
            raise FailedPrecondition(f"the image store does not work: {error}") from error

    async def _manage(self, question: ImagesQuestion) -> NodeImages:
        if question.remove:
            await self._threads.run(self._store.remove, question.remove)
            await self._changed()
            await self.sweep()
        return NodeImages(images=map(_told, await self._threads.run(self._store.stored)))

    async def sweep(self) -> None:
        """Remove what neither an image nor a task needs."""
        await self._threads.run(remove_left_over, self._store.folder)
        await self._store.sweep()

    async def close(self) -> None:
        """What is being loaded is given up."""
        await self._loads.close()


def _told(image: Stored) -> Image:
    return Image(
        name=image.name, id=image.id, size_bytes=image.size_bytes, loaded_at=stamp(image.loaded_at_s)
    )
