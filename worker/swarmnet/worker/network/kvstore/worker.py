"""The process of a worker with a cluster store: in no swarm, and never to be in one while it runs."""

from __future__ import annotations

import asyncio
import os
import secrets
from collections.abc import AsyncGenerator, Callable
from pathlib import Path
from typing import NoReturn

from swarmnet.api.v1 import local_pb2 as local
from swarmnet.api.v1.images_pb2 import ImagesQuestion, NodeImages
from swarmnet.core.errors import FailedPrecondition
from swarmnet.core.network.kvstore.exclusion import store_in_use, swarm_in_use
from swarmnet.host.node.identity_files import IdentityFiles
from swarmnet.host.other_daemon import glance
from swarmnet.worker.config import Config
from swarmnet.worker.locks import lock
from swarmnet.worker.metrics import Reading
from swarmnet.worker.network.kvstore.member import SharedDatapath, SharedMember
from swarmnet.worker.network.kvstore.stores.address import StoreAddress
from swarmnet.worker.network.kvstore.stores.open import open_store


class SharedWorker:
    """What the local service drives. `failed` fails when the process had better be started anew."""

    def __init__(
        self, config: Config, address: StoreAddress, make_datapath: Callable[[Config], SharedDatapath]
    ) -> None:
        self._config, self._address = config, address
        self._make_datapath = make_datapath
        self._member: SharedMember | None = None
        self._locks: list[int] = []
        self.failed: asyncio.Future[None] = asyncio.get_running_loop().create_future()

    @property
    def member(self) -> SharedMember:
        assert self._member is not None, "it was started"
        return self._member

    async def start(self) -> None:
        """FailedPrecondition, in docker's words, on a host that is of a swarm."""
        self._locks = lock(self._config)
        identity = await asyncio.to_thread(IdentityFiles(self._config.state_dir).load)
        if identity is not None or await _is_in_swarm(self._config.manager_socket):
            raise swarm_in_use()
        store, datapath = open_store(self._address), self._make_datapath(self._config)
        self._member = SharedMember(self._config, self._address, store, datapath)
        self.failed = self._member.failed
        await self._member.start()

    async def stop(self) -> None:
        """Leave tasks and traffic as they are."""
        if self._member is not None:
            await self._member.stop()
            self._member = None
        while self._locks:
            os.close(self._locks.pop())

    def info(self) -> local.LocalInfo:
        return self.member.info()

    async def reading(self) -> Reading:
        """The values for metrics. This worker is ready without a swarm."""
        return Reading(error=self.info().error if self._member is not None else "starting", outside="")

    def attach(self, request: local.AttachRequest) -> AsyncGenerator[local.AttachEvent]:
        return self.member.attach(request, secrets.token_hex(16))

    async def connect(self, request: local.ConnectRequest) -> local.ConnectResponse:
        return await self.member.desk.connect(request)

    async def make_place(self, request: local.MakePlaceRequest) -> NoReturn:
        raise FailedPrecondition(
            "the networks of a cluster store take containers that run",
            hint=f"swarmnet attach PID --network {request.network}",
        )

    async def disconnect(self, request: local.DisconnectRequest) -> local.DisconnectResponse:
        return await self.member.desk.disconnect(request)

    async def list_endpoints(self, request: local.ListEndpointsRequest) -> local.ListEndpointsResponse:
        return await self.member.desk.list_endpoints(request)

    async def manage_images(self, question: ImagesQuestion) -> NodeImages:
        return await self.member.manage_images(question)

    async def join(self, request: local.JoinRequest) -> NoReturn:
        raise store_in_use()

    async def prepare_take_over(self) -> NoReturn:
        raise store_in_use()

    async def take_over(self, request: local.TakeOverRequest) -> NoReturn:
        raise store_in_use()

    async def reconnect(self, request: local.ReconnectRequest) -> NoReturn:
        raise store_in_use()

    async def leave(self) -> NoReturn:
        raise FailedPrecondition(
            "This node is not part of a swarm",
            hint="Its networks are in a cluster store: see `swarmnet info`.",
        )


async def _is_in_swarm(manager: Path) -> bool:
    """Whether this host's manager daemon, if there is one, is of a swarm."""
    info = await glance(manager)
    return info is not None and info.state not in ("inactive", "error")
