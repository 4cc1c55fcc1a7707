"""The owners of endpoints on a host with a cluster store: `swarmnet run` commands and connected processes."""

import asyncio
import os
import secrets
from collections.abc import Callable, Mapping
from typing import NoReturn, Protocol

from swarmnet.api.v1 import dispatcher_pb2 as dispatcher
from swarmnet.api.v1 import shared_pb2 as shared
from swarmnet.core.errors import FailedPrecondition
from swarmnet.core.ids import id_of_request
from swarmnet.host.system import libc
from swarmnet.worker.migrations.store_records import new_record


class StoreEndpoints(Protocol):
    """The operations that create and end this host's endpoints in the cluster store."""

    async def claim(self, network_ref: str, endpoint: shared.SharedEndpoint) -> None: ...
    def end(self, endpoint_id: str) -> None: ...


class LocalDispatcher:
    """Serves the dispatcher's Attach and Detach RPCs from the cluster store, for `swarmnet run`.

    The `timeout` arguments are unused, because each store request has its own.
    """

    def __init__(self, host_id: str, endpoints: StoreEndpoints) -> None:
        self._host_id, self._endpoints = host_id, endpoints

    async def Attach(
        self, request: dispatcher.AttachTaskRequest, timeout: float
    ) -> dispatcher.AttachTaskResponse:
        id_ = id_of_request(request.request_id, secrets.token_bytes(16))
        record = new_record(id_, self._host_id, request.name, image=request.image, command=request.command)
        await self._endpoints.claim(request.network, record)
        return dispatcher.AttachTaskResponse(task_id=id_)

    async def AttachWith(self, request: dispatcher.AttachTaskRequest, timeout: float) -> NoReturn:
        raise FailedPrecondition(
            "`swarmnet run` does not support task options, such as --env, with a cluster store",
            hint="The store would show them to all hosts. Put what the command needs into a script.",
        )

    async def Detach(
        self, request: dispatcher.DetachTaskRequest, timeout: float
    ) -> dispatcher.DetachTaskResponse:
        self._endpoints.end(request.task_id)
        return dispatcher.DetachTaskResponse()


class ExitWatch:
    """Watches processes that the worker did not start. `on_exit` receives an exited one's endpoint id."""

    def __init__(self, on_exit: Callable[[str], None]) -> None:
        self._on_exit = on_exit
        self._pidfds: dict[str, int] = {}

    def watch(self, pids: Mapping[str, int]) -> None:
        """Watch exactly these processes, which are keyed by endpoint id."""
        loop = asyncio.get_running_loop()
        for endpoint_id in self._pidfds.keys() - pids.keys():
            loop.remove_reader(pidfd := self._pidfds.pop(endpoint_id))
            os.close(pidfd)
        for endpoint_id in pids.keys() - self._pidfds.keys():
            try:
                pidfd = self._pidfds[endpoint_id] = libc.pidfd_open(pids[endpoint_id])
            except ProcessLookupError:
                loop.call_soon(self._on_exit, endpoint_id)
            else:
                loop.add_reader(pidfd, self._exited, endpoint_id)

    def _exited(self, endpoint_id: str) -> None:
        asyncio.get_running_loop().remove_reader(self._pidfds[endpoint_id])
        self._on_exit(endpoint_id)
