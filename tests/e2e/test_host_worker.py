"""A manager reports the worker on its own host to the leader."""

from pathlib import Path

import grpc.aio
import pytest
from tests.e2e.manager_process import Manager, await_rpc, eventually, managers

from swarmnet.api.v1 import ca_pb2, control_pb2, control_pb2_grpc, local_pb2, local_pb2_grpc
from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.errors import PermissionDenied
from swarmnet.core.identity.tokens import parse_token
from swarmnet.host.node.channel import node_channel
from swarmnet.host.node.enrol import enrol
from swarmnet.host.node.identity import Identity


class WorkerDaemon(local_pb2_grpc.LocalServicer):
    """A fake worker daemon that serves only GetInfo."""

    def __init__(self, identity: Identity) -> None:
        self._info = local_pb2.LocalInfo(
            role=types.ROLE_WORKER, state="active", node_id=identity.node_id, cluster_id=identity.cluster_id
        )

    async def GetInfo(self, request: object, context: object) -> local_pb2.LocalInfo:
        return self._info


async def host_managers(manager: Manager) -> dict[str, str]:
    """Return the ID of the manager on each worker's host, by the worker's hostname."""
    nodes = [view.node for view in await manager.nodes()]
    return {each.hostname: each.host_manager_id for each in nodes if each.host_manager_id}


async def test_only_manager_can_report_worker_on_its_host(tmp_path: Path) -> None:
    async with managers(tmp_path, 2) as (leader, follower):
        await leader.init()
        tokens = await leader.tokens()
        follower_id = (await follower.join(tokens.manager, leader.bootstrap)).node_id
        request = ca_pb2.IssueCertificateRequest(hostname="w1", role=types.ROLE_WORKER)
        worker = (await enrol(parse_token(tokens.worker), [leader.bootstrap], request)).identity

        for manager in (leader, follower):
            async with node_channel(worker, manager.address) as channel:
                claim = control_pb2.ReportHostWorkerRequest(worker_id=worker.node_id)
                with pytest.raises(PermissionDenied):
                    await await_rpc(control_pb2_grpc.ControlStub(channel).ReportHostWorker(claim))
        assert await host_managers(leader) == {}

        server = grpc.aio.server()
        local_pb2_grpc.add_LocalServicer_to_server(WorkerDaemon(worker), server)
        server.add_insecure_port(f"unix:{follower.folder}/run/worker.sock")
        await server.start()
        try:
            assert await eventually(lambda: host_managers(leader)) == {"w1": follower_id}
        finally:
            await server.stop(None)
