"""A swarm of any size for bench/size: three real managers, and processes of simulated workers."""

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
from bench.keys.measure import ROOT, MeteredManager
from bench.report import Report
from bench.size.state import GeneratedState, Shape, make
from tests.e2e.manager_process import await_rpc, eventually

from swarmnet.api.v1 import control_pb2, control_pb2_grpc, local_pb2, local_pb2_grpc
from swarmnet.core.limits import HEARTBEAT_PERIOD_S, MAX_ANSWER_BYTES
from swarmnet.core.secret import SecretBytes
from swarmnet.core.text.timestamps import duration
from swarmnet.host.node.identity import new_key, private_pem, signing_request
from swarmnet.manager.ca.authority import Subject
from swarmnet.manager.identity import CallerRole

MANAGERS: Final = 3
TIMEOUT_S: Final = 300.0
_OPTIONS: Final = (("grpc.max_receive_message_length", MAX_ANSWER_BYTES),)
_FLEETS: Final = 2
"""The number of processes that the workers are divided among, to use several CPUs."""
_HEARTBEATS_S: Final = (24.0, 10.0, HEARTBEAT_PERIOD_S)
"""Heartbeat periods from startup down to the default. The steps are small enough to mark no worker down."""
_CHUNK_BYTES: Final = 1 << 20
_SMOKE_SHAPE: Final = Shape(2, networks=2, services=2, replicas=2)


class Fleet:
    """A process of simulated workers, and the status that it last reported."""

    def __init__(self, process: asyncio.subprocess.Process, workers: int) -> None:
        self._process = process
        self.workers = workers
        self.connected = 0
        self.at = 0.0
        self.beats_s = 0.0
        self._listening = asyncio.create_task(self._listen())

    async def _listen(self) -> None:
        assert self._process.stdout is not None
        async for raw in self._process.stdout:
            status = json.loads(raw)
            self.connected, self.at, self.beats_s = status["connected"], status["at"], status["beats_s"]

    async def kill(self) -> None:
        """Kill the process, and thereby all its workers."""
        if self._process.returncode is None:
            self._process.kill()
        await self._process.wait()
        self._listening.cancel()


@dataclass
class Swarm:
    managers: list[MeteredManager]
    fleets: list[Fleet]
    control: dict[str, control_pb2_grpc.ControlAsyncStub] = field(default_factory=dict)
    """The control stub of each manager, by socket."""

    def stub(self, manager: MeteredManager) -> control_pb2_grpc.ControlAsyncStub:
        if manager.socket not in self.control:
            channel = grpc.aio.insecure_channel(manager.socket, _OPTIONS)
            self.control[manager.socket] = control_pb2_grpc.ControlStub(channel)
        return self.control[manager.socket]

    def all_connected_since(self) -> float | None:
        """Return the monotonic time since which all workers are connected and assigned, or None."""
        if any(each.connected < each.workers for each in self.fleets):
            return None
        return max(each.at for each in self.fleets)

    def running(self) -> list[MeteredManager]:
        return [
            each for each in self.managers if each.process is not None and each.process.returncode is None
        ]

    async def leader(self) -> MeteredManager:
        """Wait for a manager that reports itself as the leader, and return it."""

        async def leading() -> MeteredManager | None:
            for manager in self.running():
                status = await self.stub(manager).GetRaftStatus(control_pb2.GetRaftStatusRequest(), timeout=5)
                if status.leader_id == status.node_id:
                    return manager
            return None

        leader = await eventually(leading, TIMEOUT_S)
        assert leader is not None
        return leader

    async def wait_until_quiet(self, quiet_s: float, within_s: float) -> float:
        """Wait until the state has not changed for `quiet_s`, and return the monotonic time of the last
        change.

        Return infinity if that does not happen within `within_s`.
        """
        deadline, index, since = time.monotonic() + within_s, -1, time.monotonic()
        while time.monotonic() < deadline:
            try:
                status = await self.stub(await self.leader()).GetRaftStatus(
                    control_pb2.GetRaftStatusRequest(), timeout=5
                )
            except grpc.aio.AioRpcError:
                since = time.monotonic()
                continue
            if status.last_index != index or self.all_connected_since() is None:
                index, since = status.last_index, time.monotonic()
            if time.monotonic() - since > quiet_s:
                return since
            await asyncio.sleep(0.1)
        return float("inf")


class Swarms:
    """The source of the rows' swarms: a new one each time, or one tiny swarm for a whole smoke run."""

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
            async with _swarm(next(self._folders), shape, quiet_s) as swarm:
                yield swarm
            return
        if self._shared is None:
            self._shared = await self._cleanup.enter_async_context(
                _swarm(next(self._folders), shape, quiet_s)
            )
        for manager in self._shared.managers:
            if manager not in self._shared.running():  # killed by the previous row
                await manager.start()
        await self._shared.wait_until_quiet(quiet_s, TIMEOUT_S)
        yield self._shared


@asynccontextmanager
async def _swarm(folder: Path, shape: Shape, quiet_s: float) -> AsyncIterator[Swarm]:
    """Yield a swarm once all workers are connected, heartbeats are at the default, and the state is quiet."""
    generated = await asyncio.to_thread(make, shape)
    managers = [MeteredManager(folder / f"m{number}") for number in range(1, MANAGERS + 1)]
    swarm = Swarm(managers, [])
    try:
        for manager in managers:
            manager.folder.mkdir(parents=True)
        await asyncio.gather(*(manager.start() for manager in managers))
        await _restore(managers[0], generated)
        token = (await managers[0].tokens()).manager
        for manager in managers[1:]:
            await manager.join(token, managers[0].bootstrap)
        swarm.fleets = await _start_workers(
            folder, generated, shape, [manager.address for manager in managers]
        )
        await eventually(lambda: _true(swarm.all_connected_since() is not None), TIMEOUT_S, 0.1)
        for period_s in _HEARTBEATS_S:
            await _set_heartbeat(swarm, period_s)
        await swarm.wait_until_quiet(quiet_s, TIMEOUT_S)
        yield swarm
    finally:
        for fleet in swarm.fleets:
            await fleet.kill()
        for manager in managers:
            if manager.process is not None:
                await manager.stop(signal.SIGKILL)


async def _set_heartbeat(swarm: Swarm, period_s: float) -> None:
    """Set the heartbeat period, and wait until all workers use it."""
    request = control_pb2.UpdateClusterRequest(heartbeat_period=duration(period_s))
    await await_rpc(swarm.stub(await swarm.leader()).UpdateCluster(request, timeout=60))
    await eventually(lambda: _true(all(each.beats_s == period_s for each in swarm.fleets)), TIMEOUT_S, 0.1)


async def _true(value: bool) -> bool:
    return value


async def _restore(manager: MeteredManager, generated: GeneratedState) -> None:
    key = SecretBytes(secrets.token_bytes(32))
    file = await asyncio.to_thread(generated.sealed, key)

    async def requests() -> AsyncIterator[local_pb2.RestoreRequest]:
        yield local_pb2.RestoreRequest(key=key.reveal(), keep_workers=True)
        for at in range(0, len(file), _CHUNK_BYTES):
            yield local_pb2.RestoreRequest(data=file[at : at + _CHUNK_BYTES])

    async with grpc.aio.insecure_channel(manager.socket) as channel:
        await await_rpc(local_pb2_grpc.LocalStub(channel).Restore(requests(), timeout=TIMEOUT_S))


async def _start_workers(
    folder: Path, generated: GeneratedState, shape: Shape, managers: Sequence[str]
) -> list[Fleet]:
    """Start the simulated workers of the generated state, each with its own certificate."""
    workers = await asyncio.to_thread(_issue_certificates, generated)
    fleets = []
    processes = 1 if shape == _SMOKE_SHAPE else _FLEETS
    for number in range(processes):
        share = workers[number::processes]
        file = folder / f"fleet{number}"
        config = {"managers": managers, "root": generated.authority.root_pem.decode(), "images": shape.images}
        file.write_text(json.dumps({**config, "workers": share}))
        process = await asyncio.create_subprocess_exec(
            sys.executable,
            "-m",
            "bench.size.workers",
            str(file),
            stdin=asyncio.subprocess.PIPE,
            stdout=asyncio.subprocess.PIPE,
            cwd=ROOT,
        )
        fleets.append(Fleet(process, len(share)))
    return fleets


def _issue_certificates(generated: GeneratedState) -> list[dict[str, object]]:
    identities = []
    for number, node in enumerate(generated.workers, 1):
        key = new_key()
        subject = Subject(node.meta.id, CallerRole.WORKER, generated.cluster_id)
        certificate = generated.authority.issue(signing_request(key), subject, datetime.now(UTC))
        pem = private_pem(key).reveal().decode()
        identities.append({"number": number, "certificate": certificate.decode(), "key": pem})
    return identities
