"""gRPC's standard health service, in which Control is serving only while the manager can answer."""

import asyncio
from collections.abc import Callable
from typing import Any, Final

import grpc
from grpc_health.v1 import health, health_pb2

from swarmnet.core.errors import SwarmnetError
from swarmnet.manager.server.forward import CONTROL, Swarm

_POLL_S: Final = 0.5


class Health(health.aio.HealthServicer):
    def __init__(self, swarm: Callable[[], Swarm]) -> None:
        super().__init__()
        self._swarm = swarm

    async def Check(self, request: health_pb2.HealthCheckRequest, context: Any) -> Any:
        await self._refresh()
        return await super().Check(request, context)

    async def List(self, request: object, context: Any) -> None:
        # The library's placeholder raises an exception that would be logged as a bug, for any caller.
        await context.abort(grpc.StatusCode.UNIMPLEMENTED, "List is not supported: use Check")

    async def Watch(self, request: health_pb2.HealthCheckRequest, context: Any) -> None:
        await self._refresh()
        refreshing = asyncio.create_task(self._keep_refreshing())
        try:
            await super().Watch(request, context)
        finally:
            refreshing.cancel()

    async def _keep_refreshing(self) -> None:
        while True:
            await asyncio.sleep(_POLL_S)
            await self._refresh()

    async def _refresh(self) -> None:
        try:
            can_answer = self._swarm().has_majority()
        except SwarmnetError:  # it is locked, or in no swarm
            can_answer = False
        statuses = health_pb2.HealthCheckResponse
        await self.set(CONTROL, statuses.SERVING if can_answer else statuses.NOT_SERVING)
