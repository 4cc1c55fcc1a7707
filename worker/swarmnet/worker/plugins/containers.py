"""External containers: those of another runtime, attached through the CNI or netavark plugin.

The records say which containers should be attached, and the assignment which endpoints the managers grant.

    record and endpoint   the container's namespace is a sandbox of the network reconciler
    only an endpoint      it is reported as complete, so detaching needs no call to a manager
    only a record         the node was down or drained: a new endpoint is requested
"""

from __future__ import annotations

import asyncio
import secrets
from collections import deque
from collections.abc import Awaitable, Callable, Collection, Mapping
from contextlib import suppress
from pathlib import Path
from typing import Final
from weakref import WeakValueDictionary

import structlog

from swarmnet.api.v1 import dispatcher_pb2 as dispatcher
from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.compat.features import Feature
from swarmnet.core.errors import AlreadyExists, FailedPrecondition, NotFound, SwarmnetError, Unavailable
from swarmnet.core.limits import MAX_ATTACHMENTS
from swarmnet.core.network.datapath.desired import LocalEndpoint
from swarmnet.core.orchestrator.attached import is_external
from swarmnet.worker.jobs import Jobs
from swarmnet.worker.network.interface import NetworkStatus, Sandbox, SandboxStatus, local_endpoints
from swarmnet.worker.orchestrator.attachments import Ask
from swarmnet.worker.plugins import records
from swarmnet.worker.plugins.client import ATTACH_TIMEOUT_S
from swarmnet.worker.plugins.records import Key, Record

log = structlog.get_logger()

_SESSION_S: Final = 2.0
"""How long a call waits for a session with the managers, which covers an election or a worker's restart."""
_CALL_S: Final = 10.0
_PARALLEL_CALLS: Final = 8
_SWEEP_S: Final = 5.0


class Containers:
    """Keeps this node's external containers attached.

    `wake` requests a reconciliation pass, and `request_repair` makes the next one reread the kernel.
    `remove_sandbox` is used only before the first assignment, when no pass can run.
    """

    def __init__(
        self,
        folder: Path,
        ask: Ask,
        *,
        has_session: Callable[[], bool],
        wake: Callable[[], None],
        request_repair: Callable[[], None],
        remove_sandbox: Callable[[str], Awaitable[None]],
    ) -> None:
        self._folder, self._ask, self._has_session = folder, ask, has_session
        self._wake, self._request_repair, self._remove_sandbox = wake, request_repair, remove_sandbox
        self._records = {each.key: each for each in records.load(folder)}
        self._in_use = set(self._records)
        """The containers whose current endpoint has been ready."""
        self._cluster_version: int | None = None
        """None until the first assignment."""
        self._assigned: frozenset[str] = frozenset()
        self._granted: dict[str, LocalEndpoint] = {}
        """The assigned endpoints that the managers have not asked to remove, by id."""
        self._calls: dict[Key, frozenset[str]] = {}
        """The ids that were assigned before each open Attach call. Any other may be the call's result."""
        self._sandboxes: Mapping[str, SandboxStatus] = {}
        self._passes_begun = self._passes_done = 0
        self._changed = asyncio.Event()
        self._turns = asyncio.Semaphore(_PARALLEL_CALLS)
        self._locks: WeakValueDictionary[Key, asyncio.Lock] = WeakValueDictionary()
        self._errors: dict[Key, str] = {}
        self._detached: deque[Key] = deque(maxlen=MAX_ATTACHMENTS)

    # The plugins' calls

    async def attach(
        self, key: Key, descriptor: int, path: str, network: str, names: list[str]
    ) -> LocalEndpoint:
        """Attach the namespace that is open as `descriptor`, and return once it can send packets."""
        async with self._lock(key):
            if (old := self._records.get(key)) is not None:
                if old.is_alive():
                    raise AlreadyExists(
                        f"container {key.container_id} is already attached as {key.interface}"
                    )
                await self._remove(old)
            await self.require_managers()
            record = await asyncio.to_thread(
                Record.create, self._folder, key, descriptor, path=path, network=network, names=names
            )
            try:
                if any(each.inode == record.inode for each in self._records.values()):
                    raise records.second_network_error()
                self._records[key] = record
                return await self._connect(record)
            except Exception:
                await self._remove(record)
                raise

    async def detach(self, key: Key) -> None:
        """Remove a container's interfaces, if it has any."""
        async with self._lock(key):
            if (record := self._records.get(key)) is not None:
                self._detached.append(key)
                await self._remove(record)

    async def collect(self, owner: str, valid: Collection[Key]) -> None:
        """Detach all of an owner's containers but the `valid` ones."""
        stale = [key for key in self._records if key.owner == owner and key not in valid]
        await asyncio.gather(*map(self.detach, stale))

    async def check(self, key: Key) -> LocalEndpoint:
        """Verify and repair a container's interfaces, and return its endpoint. Raise if it does not work."""
        if (record := self._records.get(key)) is None:
            raise NotFound(f"container {key.container_id} is not attached as {key.interface}")
        if self._cluster_version is None:
            await self.require_managers()
        self._request_repair()
        await self._run_pass()
        if problem := self._problem(record):
            raise FailedPrecondition(f"container {key.container_id} is not connected: {problem}")
        return self._granted[record.endpoint_id]

    def was_attached(self, key: Key) -> bool:
        """Report whether a container was detached recently."""
        return key in self._detached

    async def require_managers(self) -> None:
        """Raise unless the node has a session with managers that support external containers."""
        if not await self._wait(
            lambda: self._cluster_version is not None and self._has_session(), _SESSION_S
        ):
            raise Unavailable(
                "cannot attach containers now: this node has no connection to a manager",
                hint="Try again later. `swarmnet info` shows the cause.",
            )
        if (self._cluster_version or 0) < Feature.STORED_ENDPOINTS.since:
            raise FailedPrecondition("attaching needs cluster version 0.3", hint="Upgrade all nodes.")

    # Reconciliation

    def assign(self, assignment: dispatcher.Assignment) -> None:
        tasks = [each.task for each in assignment.tasks if is_external(each.task)]
        wanted = (each for each in tasks if each.desired_state <= types.TASK_STATE_RUNNING)
        self._granted = {each.meta.id: local_endpoints(each.attachments)[0] for each in wanted}
        self._assigned = frozenset(each.meta.id for each in tasks)
        self._cluster_version = assignment.cluster_version

    def begin_pass(self) -> list[Sandbox]:
        """Count a new reconciliation pass, and return the sandboxes of the containers with an endpoint.

        Their hostname is their id, so that a service's name wins even inside a container of the same name.
        """
        self._passes_begun += 1
        return [
            Sandbox(id_, (endpoint,), id_, in_use=key in self._in_use, serving=True, foreign=each.namespace)
            for key, each in self._records.items()
            if (endpoint := self._granted.get(id_ := each.endpoint_id))
        ]

    def end_pass(self, status: NetworkStatus) -> dict[str, dispatcher.TaskStatus]:
        """Record the result of a pass, and return the statuses to report to the managers."""
        self._sandboxes, self._passes_done = status.sandboxes, self._passes_begun
        self._changed.set()
        self._changed = asyncio.Event()
        owned = {each.endpoint_id for each in self._records.values()} & self._granted.keys()
        ended = self._assigned.intersection(*self._calls.values()).difference(owned, status.sandboxes)
        states = dict.fromkeys(ended, types.TASK_STATE_COMPLETE)
        ready = (id_ for id_ in owned & status.sandboxes.keys() if status.sandboxes[id_].ready)
        states |= dict.fromkeys(ready, types.TASK_STATE_RUNNING)
        return {id_: dispatcher.TaskStatus(task_id=id_, state=state) for id_, state in states.items()}

    async def run(self) -> None:
        """Detach the containers that are gone, and reattach those that lost their endpoint. Never returns."""
        jobs = Jobs()
        try:
            while True:
                await self._wait(lambda: bool(self._records), None)
                for key, record in self._records.items():
                    if not self._lock(key).locked() and (self._is_lost(record) or not record.is_alive()):
                        jobs.start(self._recover(record))
                await asyncio.sleep(_SWEEP_S)
        finally:
            await jobs.cancel()

    def _is_lost(self, record: Record) -> bool:
        is_attached = record.endpoint_id in self._granted and record.key in self._in_use
        return not is_attached and self._cluster_version is not None and self._has_session()

    async def _recover(self, record: Record) -> None:
        async with self._lock(key := record.key):
            if self._records.get(key) is not record:
                return
            if not record.is_alive():
                await self._remove(record)
                return
            try:
                await self._connect(record)
            except SwarmnetError as error:
                if self._errors.get(key) != error.message:
                    log.warning(
                        "failed to reattach container", container=key.container_id, error=error.message
                    )
                self._errors[key] = error.message

    async def _connect(self, record: Record) -> LocalEndpoint:
        """Get an endpoint for a container unless it has one, wait until it works, and save the record."""
        self._in_use.discard(record.key)
        with suppress(TimeoutError):
            async with asyncio.timeout(ATTACH_TIMEOUT_S):
                if record.endpoint_id not in self._granted:
                    await self._request_endpoint(record)
                await self._wait(lambda: self._is_decided(record), None)
        if problem := self._problem(record):
            raise Unavailable(
                f"cannot attach to network {record.network}: {problem}",
                hint="Run `swarmnet doctor` on this host, and try again.",
            )
        endpoint = self._granted[record.endpoint_id]
        record.network = endpoint.network_id  # never reattach to another network of the same name
        record.save()
        self._in_use.add(record.key)
        self._errors.pop(record.key, None)
        log.info("container attached", container=record.key.container_id, task=record.endpoint_id)
        return endpoint

    async def _request_endpoint(self, record: Record) -> None:
        request = dispatcher.AttachTaskRequest(
            network=record.network, external_names=record.names, request_id=secrets.token_hex(16)
        )
        async with self._turns:
            await self.require_managers()
            self._calls[record.key] = self._assigned
            try:
                answer = await self._ask(lambda stub: stub.Attach(request, timeout=_CALL_S))
                record.endpoint_id = answer.task_id
            finally:
                del self._calls[record.key]
                self._wake()

    async def _remove(self, record: Record) -> None:
        record.remove()
        self._records.pop(record.key, None)
        self._in_use.discard(record.key)
        self._errors.pop(record.key, None)
        if record.endpoint_id:
            has_passes = self._cluster_version is not None
            await (self._run_pass() if has_passes else self._remove_sandbox(record.endpoint_id))
            log.info("container detached", container=record.key.container_id, task=record.endpoint_id)

    def _is_decided(self, record: Record) -> bool:
        status = self._sandboxes.get(record.endpoint_id)
        return status is not None and (status.ready or bool(status.error))

    def _problem(self, record: Record) -> str:
        """Return why a container cannot send packets, or an empty string if it can."""
        status = self._sandboxes.get(record.endpoint_id)
        if status is None or record.endpoint_id not in self._granted:
            return self._errors.get(record.key, "the managers have assigned it no endpoint")
        return "" if status.ready else status.error or "the network's keys are not ready"

    async def _run_pass(self) -> None:
        begun = self._passes_begun
        self._wake()
        if not await self._wait(lambda: self._passes_done > begun, ATTACH_TIMEOUT_S):
            raise Unavailable("timed out waiting for the data path", hint="Try again.")

    async def _wait(self, condition: Callable[[], bool], timeout_s: float | None) -> bool:
        """Test a condition after each pass until it holds. Return False on timeout."""
        with suppress(TimeoutError):
            async with asyncio.timeout(timeout_s):
                while not condition():
                    await self._changed.wait()
        return condition()

    def _lock(self, key: Key) -> asyncio.Lock:
        return self._locks.setdefault(key, asyncio.Lock())
