"""Three real managers with a state of any size, and the processes of their workers."""

from __future__ import annotations

import asyncio
import json
import secrets
import signal
import sys
import time
from collections.abc import AsyncIterator, Sequence
from contextlib import AsyncExitStack, asynccontextmanager
from dataclasses import dataclass, field
from datetime import UTC, datetime
from itertools import count
from pathlib import Path
from typing import Final

import grpc.aio
from bench.keys import ROOT, Measured
from bench.report import Report
from bench.size_state import Made, Shape, make
from tests.e2e.manager_process import answered, eventually

from swarmnet.api.v1 import control_pb2, control_pb2_grpc, local_pb2, local_pb2_grpc
from swarmnet.core.limits import HEARTBEAT_PERIOD_S, MAX_ANSWER_BYTES
from swarmnet.core.secret import SecretBytes
from swarmnet.core.text.timestamps import duration
from swarmnet.host.node.identity import new_key, private_pem, signing_request
from swarmnet.manager.ca.authority import Subject
from swarmnet.manager.server.identity import CallerRole

MANAGERS: Final = 3
TIMEOUT_S: Final = 300.0
_OPTIONS: Final = (("grpc.max_receive_message_length", MAX_ANSWER_BYTES),)
_FLEETS: Final = 2
"""Processes that share the workers, for as many processors."""
_HEARTBEATS_S: Final = (24.0, 10.0, HEARTBEAT_PERIOD_S)
"""From that of the filling to the usual one, in steps: who was silent for one is not down by the next."""
_PIECE_BYTES: Final = 1 << 20
_SMOKE_SHAPE: Final = Shape(2, networks=2, services=2, replicas=2)


class Fleet:
    """A process of workers, and what it told last."""

    def __init__(self, process: asyncio.subprocess.Process, workers: int) -> None:
        self._process = process
        self.workers = workers
        self.here = 0
        self.at = 0.0
        self.beats_s = 0.0
        self._listening = asyncio.create_task(self._listen())

    async def _listen(self) -> None:
        assert self._process.stdout is not None
        async for raw in self._process.stdout:
            said = json.loads(raw)
            self.here, self.at, self.beats_s = said["here"], said["at"], said["beats_s"]

    async def kill(self) -> None:
        """All of them at once."""
        if self._process.returncode is None:
            self._process.kill()
        await self._process.wait()
        self._listening.cancel()


@dataclass
class Swarm:
    managers: list[Measured]
    fleets: list[Fleet]
    control: dict[str, control_pb2_grpc.ControlAsyncStub] = field(default_factory=dict)
    """Of each manager, by its socket."""

    def ask(self, manager: Measured) -> control_pb2_grpc.ControlAsyncStub:
        if manager.socket not in self.control:
            channel = grpc.aio.insecure_channel(manager.socket, _OPTIONS)
            self.control[manager.socket] = control_pb2_grpc.ControlStub(channel)
        return self.control[manager.socket]

    def all_here(self) -> float | None:
        """Since when (monotonic) all workers have an assignment of the manager that they are connected to."""
        if any(each.here < each.workers for each in self.fleets):
            return None
        return max(each.at for each in self.fleets)

    def running(self) -> list[Measured]:
        return [
            each for each in self.managers if each.process is not None and each.process.returncode is None
        ]

    async def leader(self) -> Measured:
        """The one that says of itself that it leads."""

        async def leading() -> Measured | None:
            for manager in self.running():
                status = await self.ask(manager).GetRaftStatus(control_pb2.GetRaftStatusRequest(), timeout=5)
                if status.leader_id == status.node_id:
                    return manager
            return None

        leader = await eventually(leading, TIMEOUT_S)
        assert leader is not None
        return leader

    async def rest(self, quiet_s: float, within_s: float) -> float:
        """When (monotonic) the state changed for the last time, once it has not for so long; infinite if that
        does not come."""
        deadline, index, since = time.monotonic() + within_s, -1, time.monotonic()
        while time.monotonic() < deadline:
            try:
                status = await self.ask(await self.leader()).GetRaftStatus(
                    control_pb2.GetRaftStatusRequest(), timeout=5
                )
            except grpc.aio.AioRpcError:
                since = time.monotonic()
                continue
            if status.last_index != index or self.all_here() is None:
                index, since = status.last_index, time.monotonic()
            if time.monotonic() - since > quiet_s:
                return since
            await asyncio.sleep(0.1)
        return float("inf")


class Swarms:
    """Provides the rows with swarms: a new one each time, or one tiny swarm for a whole smoke run."""

    def __init__(self, report: Report, folder: Path, cleanup: AsyncExitStack, *, tenth: bool) -> None:
        self._report = report
        self._folders = (folder / str(number) for number in count())
        self._cleanup = cleanup
        self._tenth = tenth
        self._shared: Swarm | None = None

    def scaled(self, shape: Shape) -> Shape:
        """Return the size that this run uses in place of `shape`."""
        if self._report.smoke:
            return _SMOKE_SHAPE
        return shape.tenth() if self._tenth else shape

    @asynccontextmanager
    async def running(self, shape: Shape) -> AsyncIterator[Swarm]:
        quiet_s = self._report.wait_s(3.0)
        if not self._report.smoke:
            async with _swarm(next(self._folders), shape, quiet_s) as here:
                yield here
            return
        if self._shared is None:
            self._shared = await self._cleanup.enter_async_context(
                _swarm(next(self._folders), shape, quiet_s)
            )
        for manager in self._shared.managers:
            if manager not in self._shared.running():  # killed by the previous row
                await manager.start()
        await self._shared.rest(quiet_s, TIMEOUT_S)
        yield self._shared


@asynccontextmanager
async def _swarm(folder: Path, shape: Shape, quiet_s: float) -> AsyncIterator[Swarm]:
    """All workers connected, the usual heartbeats, and nothing left to do."""
    made = await asyncio.to_thread(make, shape)
    managers = [Measured(folder / f"m{number}") for number in range(1, MANAGERS + 1)]
    swarm = Swarm(managers, [])
    try:
        for manager in managers:
            manager.folder.mkdir(parents=True)
        await asyncio.gather(*(manager.start() for manager in managers))
        await _restore(managers[0], made)
        token = (await managers[0].tokens()).manager
        for manager in managers[1:]:
            await manager.join(token, managers[0].bootstrap)
        swarm.fleets = await _hire(folder, made, shape, [manager.address for manager in managers])
        await eventually(lambda: _true(swarm.all_here() is not None), TIMEOUT_S, 0.1)
        for period_s in _HEARTBEATS_S:
            await _beat(swarm, period_s)
        await swarm.rest(quiet_s, TIMEOUT_S)
        yield swarm
    finally:
        for fleet in swarm.fleets:
            await fleet.kill()
        for manager in managers:
            if manager.process is not None:
                await manager.stop(signal.SIGKILL)


async def _beat(here: Swarm, period_s: float) -> None:
    """Until all workers know."""
    request = control_pb2.UpdateClusterRequest(heartbeat_period=duration(period_s))
    await answered(here.ask(await here.leader()).UpdateCluster(request, timeout=60))
    await eventually(lambda: _true(all(each.beats_s == period_s for each in here.fleets)), TIMEOUT_S, 0.1)


async def _true(holds: bool) -> bool:
    return holds


async def _restore(manager: Measured, made: Made) -> None:
    key = SecretBytes(secrets.token_bytes(32))
    file = await asyncio.to_thread(made.sealed, key)

    async def requests() -> AsyncIterator[local_pb2.RestoreRequest]:
        yield local_pb2.RestoreRequest(key=key.reveal(), keep_workers=True)
        for at in range(0, len(file), _PIECE_BYTES):
            yield local_pb2.RestoreRequest(data=file[at : at + _PIECE_BYTES])

    async with grpc.aio.insecure_channel(manager.socket) as channel:
        await answered(local_pb2_grpc.LocalStub(channel).Restore(requests(), timeout=TIMEOUT_S))


async def _hire(folder: Path, made: Made, shape: Shape, managers: Sequence[str]) -> list[Fleet]:
    """The workers of the state, each with a certificate of its own."""
    workers = await asyncio.to_thread(_certified, made)
    fleets = []
    processes = 1 if shape == _SMOKE_SHAPE else _FLEETS
    for number in range(processes):
        mine = workers[number::processes]
        file = folder / f"fleet{number}"
        company = {"managers": managers, "root": made.authority.root_pem.decode(), "images": shape.images}
        file.write_text(json.dumps({**company, "workers": mine}))
        process = await asyncio.create_subprocess_exec(
            sys.executable,
            "-m",
            "bench.size_workers",
            str(file),
            stdin=asyncio.subprocess.PIPE,
            stdout=asyncio.subprocess.PIPE,
            cwd=ROOT,
        )
        fleets.append(Fleet(process, len(mine)))
    return fleets


def _certified(made: Made) -> list[dict[str, object]]:
    identities = []
    for number, node in enumerate(made.workers, 1):
        key = new_key()
        subject = Subject(node.meta.id, CallerRole.WORKER, made.cluster_id)
        certificate = made.authority.issue(signing_request(key), subject, datetime.now(UTC))
        pem = private_pem(key).reveal().decode()
        identities.append({"number": number, "certificate": certificate.decode(), "key": pem})
    return identities
