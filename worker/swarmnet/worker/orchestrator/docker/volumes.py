"""The volumes of a Docker engine, and the containers other than tasks that write to them."""

import asyncio
import json
import re
from collections import defaultdict
from collections.abc import Callable
from contextlib import suppress
from typing import Any, Final

from aiodocker import DockerError
from aiodocker.volumes import DockerVolume
from aiohttp import ClientError

from swarmnet.api.v1.types_pb2 import Mount, VolumeCopy
from swarmnet.api.v1.volumes_pb2 import Volume
from swarmnet.core.orchestrator.mounts import FILE_SYSTEMS
from swarmnet.core.orchestrator.storage import Backing, Kind, declared_backing
from swarmnet.worker.orchestrator.docker.client import Engine, translate_errors, untyped
from swarmnet.worker.orchestrator.docker.labels import TASK_LABEL, WORKER_LABEL
from swarmnet.worker.orchestrator.slow_work import wait_unless_stalled

_TIMEOUT_S: Final = 5.0
_SILENCE_TIMEOUT_S: Final = 15.0
_RETRY_S: Final = 1.0
_ANONYMOUS: Final = re.compile("[0-9a-f]{64}")
_NAME_LENGTH: Final = 255
_OWN_LABELS: Final = (TASK_LABEL, WORKER_LABEL)
_EVENTS: Final = json.dumps({"type": ["container", "volume"], "event": ["create", "destroy", "start", "die"]})


class EngineVolumes:
    """An engine's volumes. All are foreign, except those whose label names the worker `owner`."""

    def __init__(self, engine: Engine, owner: str) -> None:
        self._engine, self._owner = engine, owner

    async def volumes(self, *, with_foreign: bool) -> list[Volume]:
        """Return the volumes, or an empty list if the engine is unreachable."""
        listed, writers = await self._inventory() or ([], {})
        return [
            Volume(
                name=volume["Name"],
                executor="docker",
                mountpoint=volume["Mountpoint"],
                driver=volume["Driver"],
                labels={key: value for key, value in _labels(volume).items() if key not in _OWN_LABELS},
                foreign=self._is_foreign(volume),
                containers=writers.get(volume["Name"], ()),
            )
            for volume in listed
            if not self._is_foreign(volume) or (with_foreign and not _is_anonymous(volume))
        ]

    async def remove_volume(self, name: str, *, with_foreign: bool) -> bool:
        """Remove a volume and report whether it existed. Raise FailedPrecondition if the engine refuses."""
        if not any(each.name == name for each in await self.volumes(with_foreign=with_foreign)):
            return False
        with translate_errors():
            removal = untyped(DockerVolume)(self._engine, name).delete(force="false")
            await wait_unless_stalled(removal, self._ping, "the Docker engine")
        return True

    async def copies(self) -> list[VolumeCopy] | None:
        """Return the named volumes on the host's disks, whoever created them. None: the engine is silent."""
        if (inventory := await self._inventory()) is None:
            return None
        listed, writers = inventory
        return [
            VolumeCopy(
                name=volume["Name"],
                docker=True,
                bound=_backing_of(volume).kind is Kind.DIRECTORY,
                foreign=self._is_foreign(volume),
                container=next(iter(writers.get(volume["Name"], ())), ""),
            )
            for volume in sorted(listed, key=lambda each: each["Name"])
            if volume["Driver"] == "local" and not _is_anonymous(volume)
            if (volume.get("Options") or {}).get("type") not in FILE_SYSTEMS
        ]

    async def writers(self) -> dict[str, list[str]]:
        """Return the names of the running containers that are no tasks, by the volumes that they write to."""
        writers = defaultdict[str, list[str]](list)
        for container in await self._engine.containers.list():
            if TASK_LABEL not in (container["Labels"] or {}):
                name = min(container["Names"], key=len).lstrip("/")[:_NAME_LENGTH]  # links add longer ones
                for mount in container["Mounts"] or ():
                    if mount["Type"] == "volume" and mount["RW"]:
                        writers[mount["Name"]].append(name)
        return {volume: sorted(set(names)) for volume, names in writers.items()}

    async def watch(self, changed: Callable[[], None]) -> None:
        """Call `changed` whenever another program may have changed `copies`, until cancelled."""
        while True:
            with suppress(DockerError, ClientError, TimeoutError, ValueError):
                async with await self._engine.stream("events", {"filters": _EVENTS}) as events:
                    changed()
                    async for line in events.content:
                        await self._note(json.loads(line), changed)
            await asyncio.sleep(_RETRY_S)

    async def _note(self, event: dict[str, Any], changed: Callable[[], None]) -> None:
        is_task = TASK_LABEL in (event["Actor"].get("Attributes") or {})
        if event["Type"] == "container" and (is_task or event["Action"] not in ("start", "die")):
            return
        if event["Action"] == "die":
            # The engine lists it as running until it has cleaned up, which an inspection waits for.
            with suppress(DockerError):
                await asyncio.wait_for(self._engine.containers.get(event["Actor"]["ID"]), _TIMEOUT_S)
        changed()

    async def close(self) -> None:
        await self._engine.close()

    async def backing(self, name: str) -> Backing | None:
        """Return what a volume is, whoever created it, or None if there is none. Wait for a silent engine."""
        while (volumes := await self._ask({"name": [name]})) is None:  # noqa: ASYNC110
            await asyncio.sleep(_RETRY_S)
        return next((_backing_of(each) for each in volumes if each["Name"] == name), None)

    async def _ping(self) -> None:
        await asyncio.wait_for(self._engine.version(), _SILENCE_TIMEOUT_S)

    def _is_foreign(self, volume: dict[str, Any]) -> bool:
        return _labels(volume).get(WORKER_LABEL) != self._owner

    async def _inventory(self) -> tuple[list[dict[str, Any]], dict[str, list[str]]] | None:
        """Return all volumes and their `writers`, or None if the engine is silent."""
        if (listed := await self._ask({})) is not None:
            with suppress(DockerError, ClientError, TimeoutError):
                return listed, await asyncio.wait_for(self.writers(), _TIMEOUT_S) if listed else {}
        return None

    async def _ask(self, filters: dict[str, list[str]]) -> list[dict[str, Any]] | None:
        with suppress(DockerError, ClientError, TimeoutError):
            async with asyncio.timeout(_TIMEOUT_S):
                return (await untyped(self._engine.volumes).list(filters=filters))["Volumes"] or []
        return None


def _labels(volume: dict[str, Any]) -> dict[str, str]:
    return volume.get("Labels") or {}


def _is_anonymous(volume: dict[str, Any]) -> bool:
    return bool(_ANONYMOUS.fullmatch(volume["Name"]))


def _backing_of(volume: dict[str, Any]) -> Backing:
    if volume["Driver"] != "local" and volume.get("Scope") == "global":
        return Backing(Kind.GLOBAL_PLUGIN, name=volume["Driver"])
    found = declared_backing(Mount(volume_driver=volume["Driver"], volume_options=volume.get("Options")))
    return found._replace(path=volume["Mountpoint"]) if found.kind in (Kind.VOLUME, Kind.PLUGIN) else found
