"""Tests that a lab's swarm forms even if responses are lost on a slow machine."""

import asyncio
from collections.abc import Callable
from pathlib import Path
from typing import Any

import grpc.aio
import pytest

from swarmnet.api.v1 import control_pb2, local_pb2, types_pb2
from swarmnet.api.v1.control_pb2_grpc import ControlServicer, add_ControlServicer_to_server
from swarmnet.api.v1.local_pb2_grpc import LocalServicer, add_LocalServicer_to_server
from swarmnet.cli.lab import cluster, instance
from swarmnet.core import status
from swarmnet.core.errors import NoLeader, OutcomeUnknown, PermissionDenied, SwarmnetError
from swarmnet.lab import Host, Lab


class Slow(LocalServicer, ControlServicer):
    """A fake manager that executes each request but loses its first response."""

    def __init__(self, error: SwarmnetError | None) -> None:
        self.trailer = () if error is None else ((status.TRAILER, status.encode(error)),)
        self.state = "inactive"
        self.requests: list[str] = []

    async def _lose_first(self, what: str, context: Any) -> None:
        self.requests.append(what)
        if self.requests.count(what) == 1:
            await context.abort(grpc.StatusCode.UNKNOWN, "lost", self.trailer)

    async def GetInfo(self, request: Any, context: Any) -> local_pb2.LocalInfo:
        return local_pb2.LocalInfo(state=self.state)

    async def Init(self, request: Any, context: Any) -> local_pb2.InitResponse:
        self.state = "active"
        await self._lose_first("init", context)
        return local_pb2.InitResponse()

    async def GetJoinTokens(self, request: Any, context: Any) -> control_pb2.GetJoinTokensResponse:
        await self._lose_first("tokens", context)
        return control_pb2.GetJoinTokensResponse(worker="token")

    async def ListNodes(self, request: Any, context: Any) -> control_pb2.ListNodesResponse:
        await self._lose_first("nodes", context)
        answer = control_pb2.ListNodesResponse()
        answer.nodes.add().node.state = types_pb2.NODE_STATE_READY
        return answer


def _form(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, manager: Slow, *, join: bool = False) -> None:
    monkeypatch.setattr(instance, "HOSTS", tmp_path)
    lab = Lab(
        tmp_path,
        tmp_path,
        Path("/proc/self/ns/pid").stat().st_ino,
        (Host("m1", "manager", "10.133.0.11", 1),),
    )
    socket = lab.socket(lab.host("m1"))
    socket.parent.mkdir(parents=True)

    async def form() -> None:
        server = grpc.aio.server()
        add: Callable[..., None]
        for add in (add_LocalServicer_to_server, add_ControlServicer_to_server):
            add(manager, server)
        server.add_insecure_port(f"unix://{socket}")
        await server.start()
        try:
            if join:
                await cluster.join_host(lab, lab.host("m1"), "token", "address", lab.host("m1"))
                return
            await cluster.init(lab, lab.host("m1"))
            assert (await cluster.join_tokens(lab, lab.host("m1"))).worker == "token"
            await cluster.wait_until_ready(lab, lab.host("m1"), 1)
        finally:
            await server.stop(None)

    asyncio.run(form())


@pytest.mark.parametrize(
    "error", [None, NoLeader(), OutcomeUnknown("late")], ids=["connection lost", "no leader", "slow commit"]
)
def test_unanswered_requests_are_retried(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, error: SwarmnetError | None
) -> None:
    manager = Slow(error)
    _form(tmp_path, monkeypatch, manager)
    assert manager.requests == ["init", "tokens", "tokens", "nodes", "nodes"], (
        "a completed init is not repeated"
    )


def test_permanent_error_is_not_retried(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    with pytest.raises(PermissionDenied):
        _form(tmp_path, monkeypatch, Slow(PermissionDenied("no")))


def test_node_of_a_join_that_committed_late_is_removed_before_the_next(tmp_path, monkeypatch):
    nodes = {"other host": ("m2", types_pb2.ROLE_MANAGER), "other role": ("m1", types_pb2.ROLE_WORKER)}

    class Late(Slow):
        async def Join(self, request, context):
            nodes[f"beside {len(nodes)}"] = "m1", types_pb2.ROLE_MANAGER
            await self._lose_first("join", context)
            return local_pb2.JoinResponse()

        async def ListNodes(self, request, context):
            listed = (types_pb2.Node(meta={"id": i}, hostname=h, role=r) for i, (h, r) in nodes.items())
            return control_pb2.ListNodesResponse(nodes=[{"node": each} for each in listed])

        async def RemoveNode(self, request, context):
            await self._lose_first("remove", context)
            del nodes[request.ref]
            return control_pb2.RemoveNodeResponse()

    _form(tmp_path, monkeypatch, manager := Late(OutcomeUnknown("late")), join=True)
    assert manager.requests == ["join", "remove", "remove", "join"]
    assert list(nodes) == ["other host", "other role", "beside 2"]
