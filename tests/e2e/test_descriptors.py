"""A manager whose ports are flooded with idle, unauthenticated connections."""

import resource
from pathlib import Path

import grpc.aio
from tests.e2e.manager_process import Manager, await_rpc, eventually, managers
from tests.support.idle_connections import idle
from tests.support.timeouts import TIMEOUT_S

from swarmnet.api.v1 import control_pb2, control_pb2_grpc
from swarmnet.api.v1.types_pb2 import Role

DESCRIPTORS = 300


async def rotate_token(manager: Manager) -> None:
    """Rotate the worker join token. Removing the old secret makes the manager write a new data key."""
    request = control_pb2.RotateJoinTokenRequest(role=Role.ROLE_WORKER)
    async with grpc.aio.insecure_channel(manager.socket) as channel:
        await await_rpc(control_pb2_grpc.ControlStub(channel).RotateJoinToken(request, timeout=TIMEOUT_S))


async def test_idle_connections_do_not_exhaust_file_descriptors(tmp_path: Path) -> None:
    async with managers(tmp_path, 1) as (manager,):
        assert manager.process is not None
        resource.prlimit(manager.process.pid, resource.RLIMIT_NOFILE, (DESCRIPTORS // 3, DESCRIPTORS))
        await manager.init()
        assert resource.prlimit(manager.process.pid, resource.RLIMIT_NOFILE) == (DESCRIPTORS, DESCRIPTORS)
        keys = tmp_path / "m1/state/raft/data.keys"
        before = keys.read_bytes()
        async with idle(manager.address, DESCRIPTORS), idle(manager.bootstrap, DESCRIPTORS):
            await rotate_token(manager)

            async def renewed() -> bool:
                return keys.read_bytes() != before

            await eventually(renewed)
            await manager.create_network("afterwards")
        assert manager.process.returncode is None
        assert "Too many open files" not in (tmp_path / "m1/log").read_text()
