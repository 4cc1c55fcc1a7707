"""Named volumes that a worker's tasks created in the Docker engine."""

from __future__ import annotations

import asyncio
import re
from collections.abc import Collection
from contextlib import suppress
from typing import Any, Final

from aiodocker import DockerError
from aiodocker.volumes import DockerVolume
from aiohttp import ClientError

from swarmnet.api.v1.types_pb2 import Mount
from swarmnet.api.v1.volumes_pb2 import Volume
from swarmnet.core.orchestrator.mounts import FILE_SYSTEMS
from swarmnet.core.orchestrator.storage import Backing, Kind, declared_backing
from swarmnet.worker.orchestrator.docker.client import Engine, translate_errors, untyped
from swarmnet.worker.orchestrator.slow_work import wait_unless_stalled

_TIMEOUT_S: Final = 5.0
_RETRY_S: Final = 1.0
_ANONYMOUS: Final = re.compile("[0-9a-f]{64}")


class EngineVolumes:
    """The engine's volumes that match the label filter `owner`. Labels in `hidden` are not listed."""

    def __init__(self, engine: Engine, owner: str, hidden: Collection[str]) -> None:
        self._engine, self._owner, self._hidden = engine, owner, hidden

    async def volumes(self) -> list[Volume]:
        """Return the volumes, or an empty list if the engine is unreachable."""
        return [
            Volume(
                name=volume["Name"],
                executor="docker",
                mountpoint=volume["Mountpoint"],
                driver=volume["Driver"],
                labels={key: value for key, value in volume["Labels"].items() if key not in self._hidden},
            )
            for volume in await self._list()
        ]

    async def remove_volume(self, name: str) -> bool:
        """Remove a volume and report whether it existed. Raise FailedPrecondition if the engine refuses."""
        if not any(each["Name"] == name for each in await self._list()):
            return False
        with translate_errors():
            removal = untyped(DockerVolume)(self._engine, name).delete(force="false")
            await wait_unless_stalled(removal, self._engine.version, "the Docker engine")
        return True

    async def local_names(self) -> list[str] | None:
        """Return the named volumes on the host's disks, whoever created them. None: the engine is silent."""
        if (volumes := await self._ask({"driver": ["local"]})) is None:
            return None
        on_disk = (each for each in volumes if (each.get("Options") or {}).get("type") not in FILE_SYSTEMS)
        return [each["Name"] for each in on_disk if not _ANONYMOUS.fullmatch(each["Name"])]

    async def bound_names(self) -> list[str]:
        """Return the volumes that are other directories of the host, which may be on shared storage."""
        volumes = await self._ask({"driver": ["local"]}) or ()
        return [each["Name"] for each in volumes if _backing_of(each).kind is Kind.DIRECTORY]

    async def backing(self, name: str) -> Backing | None:
        """Return what a volume is, whoever created it, or None if there is none. Wait for a silent engine."""
        while (volumes := await self._ask({"name": [name]})) is None:  # noqa: ASYNC110
            await asyncio.sleep(_RETRY_S)
        return next((_backing_of(each) for each in volumes if each["Name"] == name), None)

    async def _list(self) -> list[dict[str, Any]]:
        return await self._ask({"label": [self._owner]}) or []

    async def _ask(self, filters: dict[str, list[str]]) -> list[dict[str, Any]] | None:
        with suppress(DockerError, ClientError, TimeoutError):
            async with asyncio.timeout(_TIMEOUT_S):
                return (await untyped(self._engine.volumes).list(filters=filters))["Volumes"] or []
        return None


def _backing_of(volume: dict[str, Any]) -> Backing:
    if volume["Driver"] != "local" and volume.get("Scope") == "global":
        return Backing(Kind.GLOBAL_PLUGIN, name=volume["Driver"])
    found = declared_backing(Mount(volume_driver=volume["Driver"], volume_options=volume.get("Options")))
    return found._replace(path=volume["Mountpoint"]) if found.kind in (Kind.VOLUME, Kind.PLUGIN) else found
