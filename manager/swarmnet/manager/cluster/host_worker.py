"""Finds the worker on this manager's host through its unix socket, and reports it to the leader.

That worker counts as a manager in placement constraints, and so receives the tasks and secrets meant for
managers. A worker therefore cannot claim this itself: only a manager's report counts.
"""

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import Final

import structlog

from swarmnet.api.v1 import control_pb2, control_pb2_grpc, local_pb2
from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.errors import SwarmnetError
from swarmnet.host.node.channel import await_response, node_channel
from swarmnet.host.node.identity import Identity
from swarmnet.manager.store import Store, Subscription

log = structlog.get_logger()
_POLL_S: Final = 5.0
MAX_MISSED_POLLS: Final = 60
"""A worker that is ready in the swarm but misses this many local polls is on another host. A stopped worker
is marked down sooner, after three heartbeats of at most a minute.
"""
_CALL_S: Final = 10.0


class HostWorker:
    """Keeps the swarm's record of the worker on this manager's host up to date.

    `ask` returns the local worker's info, or None if it does not answer. `report` sends its id to the leader.
    """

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
        self._missed_polls = 0
        self._last_error = ""

    async def run(self) -> None:
        """Poll the local worker every few seconds, logging each distinct error once. Never returns."""
        with self._store.subscribe(types.Node) as changes:
            while True:
                try:
                    await self.poll()
                    self._last_error = ""
                except SwarmnetError as error:
                    self._missed_polls = 0
                    if error.message != self._last_error:
                        log.info("failed to report the worker on this host", error=error.message)
                    self._last_error = error.message
                await self._wait_for_next_poll(changes)

    async def _wait_for_next_poll(self, changes: Subscription) -> None:
        """Wait for one interval, or less if a worker may have joined: its name is ambiguous until then."""
        with suppress(TimeoutError):
            async with asyncio.timeout(_POLL_S):
                while (events := await changes.next()) is not None:
                    # Early polls must not use up the time that a silent worker is allowed.
                    if not self._missed_polls and any(self._may_be_local(each.new) for each in events):
                        return

    def _may_be_local(self, node: object) -> bool:
        me = self._store.state.get(types.Node, self._manager_id)
        if me is None or not isinstance(node, types.Node):
            return False
        return node.hostname == me.hostname and not node.host_manager_id

    async def poll(self) -> None:
        """Query the worker on this host, and report to the leader if it differs from the recorded one.

        A worker that is down stays recorded, because its tasks outlive it.
        """
        me = self._store.state.get(types.Node, self._manager_id)
        if me is None or me.role != types.ROLE_MANAGER:  # the leader would still refuse the call
            return
        info = await self._ask()
        recorded = [
            each for each in self._store.state.all(types.Node) if each.host_manager_id == self._manager_id
        ]
        if info is None:
            is_ready = any(each.state == types.NODE_STATE_READY for each in recorded)
            self._missed_polls = self._missed_polls + 1 if is_ready else 0
            if self._missed_polls >= MAX_MISSED_POLLS:
                await self._report("")
            return
        self._missed_polls = 0
        is_member = info.role == types.ROLE_WORKER and info.cluster_id == self._cluster_id
        worker_id = info.node_id if is_member else ""
        if self._is_unrecorded(worker_id) or any(each.meta.id != worker_id for each in recorded):
            await self._report(worker_id)

    def _is_unrecorded(self, worker_id: str) -> bool:
        node = self._store.state.get(types.Node, worker_id)
        return node is not None and node.role == types.ROLE_WORKER and not node.host_manager_id


async def report_worker(credentials: Identity, address: str, worker_id: str) -> None:
    """Report the worker on this host to the leader, through this manager's own listener at `address`."""
    request = control_pb2.ReportHostWorkerRequest(worker_id=worker_id)
    async with node_channel(credentials, address) as channel:
        stub = control_pb2_grpc.ControlStub(channel)
        await await_response(stub.ReportHostWorker(request, timeout=_CALL_S), address)
