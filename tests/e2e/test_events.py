"""Events from real managers: none is lost with the leader, and refusals at any manager are recorded."""

import asyncio
import signal
from collections.abc import AsyncIterator
from pathlib import Path

import grpc.aio
from tests.e2e.manager_process import Manager, await_rpc, eventually, managers
from tests.support.timeouts import TIMEOUT_S

from swarmnet.api.v1 import ca_pb2, ca_pb2_grpc, control_pb2, control_pb2_grpc
from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.errors import BadToken, SwarmnetError, SwarmScoped
from swarmnet.core.identity.tokens import parse_token

WRONG = "SWMTKN-1-{}-" + "0" * 25


async def events_at(manager: Manager, **fields: object) -> AsyncIterator[types.Event]:
    async with grpc.aio.insecure_channel(manager.socket) as channel:
        request = control_pb2.EventsRequest(**fields)  # type: ignore[arg-type]
        async for event in control_pb2_grpc.ControlStub(channel).Events(request):
            yield event


async def stored_events(manager: Manager) -> list[types.Event]:
    return [each async for each in events_at(manager)]


async def offer_wrong_token(manager: Manager, digest: str) -> None:
    root = (manager.folder / "state/certificates/root.pem").read_bytes()
    options = (("grpc.ssl_target_name_override", "swarmnet-manager"),)
    channel = grpc.aio.secure_channel(manager.bootstrap, grpc.ssl_channel_credentials(root), options)
    async with channel:
        request = ca_pb2.IssueCertificateRequest(token=WRONG.format(digest), hostname="unknown")
        try:
            await await_rpc(ca_pb2_grpc.BootstrapStub(channel).IssueCertificate(request, timeout=TIMEOUT_S))
        except BadToken:
            return
    raise AssertionError("the wrong token was accepted")


async def attach(manager: Manager, network: str) -> None:
    async with grpc.aio.insecure_channel(manager.socket) as channel:
        request = control_pb2.AttachNetworkRequest(ref=network)
        try:
            await await_rpc(control_pb2_grpc.ControlStub(channel).AttachNetwork(request, timeout=TIMEOUT_S))
        except SwarmScoped:
            return
    raise AssertionError("the attachment was accepted")


async def test_events_survive_leader_loss_and_include_refusals_at_followers(tmp_path: Path) -> None:
    async with managers(tmp_path, 3) as (first, second, third):
        await first.init()
        token = (await first.tokens()).manager
        for manager in (second, third):
            await manager.join(token, first.bootstrap)
        network_id = await eventually(lambda: first.create_network("net"))
        for _ in range(3):
            await offer_wrong_token(second, parse_token(token).digest)  # a follower forwards to the leader
        await attach(third, "net")

        async def refusals() -> dict[str, types.Event]:
            events = [each for each in await stored_events(third) if each.action == "refuse"]
            return {each.attributes["code"]: each for each in events} if len(events) == 2 else {}

        by_code = await eventually(refusals)
        assert by_code["BAD_TOKEN"].count == 3
        assert [each.id for each in by_code["SWARM_SCOPED"].subjects] == [network_id]
        before = await stored_events(third)
        assert [(e.action, e.subjects[0].id) for e in before if e.action == "create" and e.type == 1] == [
            ("create", "gossip"),
            ("create", network_id),
        ]
        await first.stop(signal.SIGKILL)

        async def write_and_list() -> list[types.Event]:
            await third.create_network("late")
            return await stored_events(second)

        after = await eventually(write_and_list)
        assert after[: len(before)] == before
        assert [e.subjects[0].name for e in after[len(before) :] if e.action == "create"] == ["late", "late"]


async def test_event_stream_resumes_after_manager_restart(tmp_path: Path) -> None:
    async with managers(tmp_path, 1) as (manager,):
        await manager.init()
        seen: list[types.Event] = []
        received = asyncio.Event()

        async def follow() -> None:
            while True:
                try:
                    after = seen[-1].meta.id if seen else ""
                    async for event in events_at(manager, after=after, follow=True):
                        seen.append(event)
                        received.set()
                except grpc.aio.AioRpcError, SwarmnetError:
                    await asyncio.sleep(0.05)

        following = asyncio.create_task(follow())
        for number in range(3):
            await eventually(lambda n=number: manager.create_network(f"n{n}"))  # type: ignore[misc]
            await manager.stop(signal.SIGKILL)
            await manager.start()
        everything = await eventually(lambda: stored_events(manager))
        async with asyncio.timeout(TIMEOUT_S):
            while len(seen) < len(everything):
                received.clear()
                await received.wait()
        following.cancel()
        await asyncio.gather(following, return_exceptions=True)
        assert seen == everything
