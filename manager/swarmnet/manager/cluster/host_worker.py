"""Which worker is on this manager's host: asked at its socket, told to the swarm.

That worker counts as a manager for constraints, and gets the tasks that are for managers, with their secrets.
So no worker may say it of itself: each manager asks at its own host's socket, and its word alone counts.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from typing import Final

import structlog

from swarmnet.api.v1 import control_pb2, control_pb2_grpc, local_pb2
from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.errors import SwarmnetError
from swarmnet.host.node.channel import await_response, node_channel
from swarmnet.host.node.identity import Identity
from swarmnet.manager.store import Store

log = structlog.get_logger()
_LOOK_S: Final = 5.0
MAX_MISSED_POLLS: Final = 60
"""A worker that the swarm hears, and that does not answer here for so long, is on another host. Of one that
does not run the swarm knows sooner: after three heartbeats, of a minute at most."""
_CALL_S: Final = 10.0


class HostWorker:
    """`ask` returns what the worker's daemon says of itself, None without an answer; `report` tells the
    swarm."""

    def __init__(
        self,
        manager_id: str,
        cluster_id: str,
        store: Store,
        *,
        ask: Callable[[], Awaitable[local_pb2.LocalInfo | None]],
        report: Callable[[str], Awaitable[None]],
    ) -> None:
        self._manager_id = manager_id
        self._cluster_id = cluster_id
        self._store = store
        self._ask = ask
        self._report = report
        self._silent = 0
        self._last_error = ""

    async def run(self) -> None:
        """Tells the swarm which worker is on this host. Never returns. What fails now is logged once, and
        tried again."""
        while True:
            try:
                await self.poll()
                self._last_error = ""
            except SwarmnetError as error:
                self._silent = 0
                if error.message != self._last_error:
                    log.info("the worker on this host is not told yet", error=error.message)
                self._last_error = error.message
            await asyncio.sleep(_LOOK_S)

    async def poll(self) -> None:
        """Asks the worker once. Tasks outlive a worker's daemon, so a silent worker stays what it was."""
        me = self._store.state.get(types.Node, self._manager_id)
        if me is None or me.role != types.ROLE_MANAGER:  # not yet: the leader would refuse the call
            return
        info = await self._ask()
        named = [
            each for each in self._store.state.all(types.Node) if each.host_manager_id == self._manager_id
        ]
        if info is None:
            heard = any(each.state == types.NODE_STATE_READY for each in named)
            self._silent = self._silent + 1 if heard else 0
            if self._silent >= MAX_MISSED_POLLS:
                await self._report("")
            return
        self._silent = 0
        ours = info.role == types.ROLE_WORKER and info.cluster_id == self._cluster_id
        worker_id = info.node_id if ours else ""
        if self._is_unnamed(worker_id) or any(each.meta.id != worker_id for each in named):
            await self._report(worker_id)

    def _is_unnamed(self, worker_id: str) -> bool:
        node = self._store.state.get(types.Node, worker_id)
        return node is not None and node.role == types.ROLE_WORKER and not node.host_manager_id


async def report_worker(credentials: Identity, address: str, worker_id: str) -> None:
    """Tells the leader, through this manager's own port at `address`."""
    request = control_pb2.ReportHostWorkerRequest(worker_id=worker_id)
    async with node_channel(credentials, address) as channel:
        stub = control_pb2_grpc.ControlStub(channel)
        await await_response(stub.ReportHostWorker(request, timeout=_CALL_S), address)
