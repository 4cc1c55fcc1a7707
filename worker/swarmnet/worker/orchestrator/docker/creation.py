"""How a task's containers come to be: its image, its holder in the prepared network, and itself."""

from __future__ import annotations

import asyncio
import os
from collections.abc import Mapping
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Final

from aiodocker import DockerError
from aiodocker.containers import DockerContainer

from swarmnet.core.errors import FailedPrecondition
from swarmnet.worker.orchestrator.docker import holder, requests
from swarmnet.worker.orchestrator.docker.client import NOT_FOUND, Engine
from swarmnet.worker.orchestrator.docker.files import Files
from swarmnet.worker.orchestrator.process import private
from swarmnet.worker.orchestrator.process.executor import TaskSpec
from swarmnet.worker.orchestrator.sharing import Shared
from swarmnet.worker.threads import Threads

HOLDER_LABEL: Final = "swarmnet.holder"
_MOVE_POLL_S: Final = 0.01
_MOVE_S: Final = 5.0
"""A worker in a container of its own never sees the holder's process; that has moved long before."""
_MAPPED: Final = {
    "name=userns": "maps the users of containers (userns-remap)",
    "name=rootless": "runs without root's rights (rootless)",
}
"""How an engine says that its containers are in user namespaces of their own."""


class Maker:
    def __init__(self, engine: Engine, files: Files) -> None:
        self._engine, self._files = engine, files
        self._images: Shared[tuple[str, str]] = Shared()
        self._threads = Threads()

    async def provide(self, spec: TaskSpec) -> None:
        """An image that the engine does not have is pulled, once for all who wait; our own is loaded."""
        for name, auth in ((holder.IMAGE, ""), (spec.image, spec.asked.registry_auth)):
            try:
                await self._engine.images.inspect(name)
            except DockerError as error:
                if error.status != NOT_FOUND:
                    raise
                await self._images.make((name, auth), partial(self._get, name, spec))

    async def _get(self, name: str, spec: TaskSpec) -> None:
        if name == holder.IMAGE:
            await self._engine.images.import_image(holder.archive())
        else:
            await self._engine.images.pull(**requests.for_pull(spec))

    async def make(
        self, spec: TaskSpec, container: DockerContainer, net: DockerContainer, labels: Mapping[str, str]
    ) -> None:
        """Both, started. DockerError; FailedPrecondition if the engine's containers cannot be connected."""
        create = self._engine.containers.create
        if spec.image == holder.IMAGE:  # a place, for a container that somebody else starts
            await create(requests.for_holder(spec, labels), name=container.id)
            await container.start()
            await self._until_moved(container, spec.namespace)
            return
        await create(requests.for_holder(spec, {**labels, HOLDER_LABEL: "1"}), name=net.id)
        await net.start()
        files = await self._threads.run(self._files.provide, spec)
        await self._until_moved(net, spec.namespace)
        hidden = await self._threads.run(private.directories, ())
        await create(requests.for_task(spec, labels, net.id, files, hidden), name=container.id)
        await container.start()

    async def _until_moved(self, net: DockerContainer, namespace: Path) -> None:
        """Whoever joins the holder before it has moved is in a network with nobody else."""
        end = asyncio.get_running_loop().time() + _MOVE_S
        while (state := (await net.show())["State"])["Running"]:
            if _is_in(state["Pid"], namespace) or asyncio.get_running_loop().time() > end:
                return
            await asyncio.sleep(_MOVE_POLL_S)
        raise FailedPrecondition(await self._why_not())

    async def _why_not(self) -> str:
        options: list[str] = []
        with suppress(DockerError):
            options = (await self._engine.system.info())["SecurityOptions"] or []
        for option, what in _MAPPED.items():
            if option in options:
                return (
                    f"the container engine {what}: its containers cannot join the swarm's networks. "
                    "Give swarmnet-worker an engine that does not: --docker-host"
                )
        return "the container engine does not let a container join the network of its task"


def _is_in(pid: int, namespace: Path) -> bool:
    with suppress(OSError):  # it has just ended
        return os.path.samestat(os.stat(f"/proc/{pid}/ns/net"), os.stat(namespace))
    return False
