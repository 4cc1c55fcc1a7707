"""The Python client: typed calls over one stream; the next manager when one is lost; what is known then."""

from __future__ import annotations

import asyncio
import socket
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack
from pathlib import Path
from typing import Any

import pytest
from tests.ports import free_port, silent_address
from tests.timeouts import TIMEOUT_S
from tests.unit.manager_listeners import AS_CLIENT, Listeners, MadeUpSwarm, open_listeners

from swarmnet.api.v1 import control_pb2 as control
from swarmnet.api.v1 import types_pb2 as types
from swarmnet.client import managers, nearest, pipe, tries
from swarmnet.client.blocking import BlockingClient
from swarmnet.client.client import Client, Identity
from swarmnet.client.control import Control, Rpc
from swarmnet.core.errors import (
    DeadlineExceeded,
    InvalidArgument,
    MissedChanges,
    NoLeader,
    NotFound,
    OutcomeUnknown,
    SwarmnetError,
    Unavailable,
)
from swarmnet.host import reachability
from swarmnet.manager.server.pipeline import Pipelines

IDENTITY = Identity(AS_CLIENT.root_pem, AS_CLIENT.certificate_pem, AS_CLIENT.key)
READ = control.GetRequest(ref="c")
WRITE = control.UpdateConfigRequest(ref="c", request_id="mine")
REMOVE = control.GetRequest(ref="c")


@pytest.fixture(autouse=True)
def unhurried(monkeypatch: pytest.MonkeyPatch) -> None:
    """The first manager is the nearest one also on a machine that keeps it waiting."""
    monkeypatch.setattr(reachability, "ALONE_S", TIMEOUT_S)
    monkeypatch.setattr(reachability, "SILENT_S", TIMEOUT_S)
    monkeypatch.setattr(managers, "_CONNECT_S", TIMEOUT_S)


@pytest.fixture
async def swarms(tmp_path: Path) -> AsyncIterator[list[tuple[MadeUpSwarm, Listeners]]]:
    """Two managers that both answer."""
    async with AsyncExitStack() as stack:
        made = []
        for name in "ab":
            (tmp_path / name).mkdir()
            swarm = MadeUpSwarm()
            made.append((swarm, await stack.enter_async_context(open_listeners(swarm, tmp_path / name))))
        yield made


@pytest.fixture
async def client(swarms: list[tuple[MadeUpSwarm, Listeners]]) -> AsyncIterator[Client]:
    async with Client([listeners.nodes for _, listeners in swarms], IDENTITY, timeout_s=TIMEOUT_S) as client:
        yield client


def test_every_unary_call_of_the_api_has_its_name_and_messages() -> None:
    wanted = {
        method.name: method
        for method in control.DESCRIPTOR.services_by_name["Control"].methods
        if not method.client_streaming and not method.server_streaming
    }
    have = {name: each for name, each in vars(Control).items() if isinstance(each, Rpc)}
    assert have.keys() == wanted.keys()
    for name, rpc in have.items():
        method = wanted[name]
        assert rpc.request.DESCRIPTOR is method.input_type
        assert rpc.answer.DESCRIPTOR is method.output_type
        assert rpc.reads == name.startswith(("Get", "List", "Check"))


async def test_all_calls_share_one_stream(
    client: Client, swarms: list[tuple[MadeUpSwarm, Listeners]], monkeypatch: pytest.MonkeyPatch
) -> None:
    streams: list[object] = []
    serve = Pipelines.serve

    async def counted(pipelines: Pipelines, stream: Any) -> None:
        streams.append(pipelines)
        await serve(pipelines, stream)

    monkeypatch.setattr(Pipelines, "serve", counted)
    requests = [control.GetRequest(ref=f"c{number}") for number in range(100)]
    configs = await asyncio.gather(*(client.GetConfig(each) for each in requests))
    assert [each.name for each in configs] == [each.ref for each in requests]
    assert streams == [swarms[0][0].pipelines]


async def test_the_managers_error_is_raised(client: Client) -> None:
    with pytest.raises(NotFound) as caught:
        await client.GetNetwork(control.GetRequest(ref="n1"))
    assert (caught.value.message, caught.value.hint) == ("network n1 not found", "Look at the list.")


async def test_it_finds_a_manager_that_runs(swarms: list[tuple[MadeUpSwarm, Listeners]]) -> None:
    addresses = [f"127.0.0.1:{free_port()}", swarms[0][1].nodes]
    async with Client(addresses, IDENTITY, timeout_s=TIMEOUT_S) as client:
        configs = await asyncio.gather(*(client.GetConfig(READ) for _ in range(10)))
    assert len(configs) == 10


def test_without_an_event_loop_it_waits_for_no_silent_manager(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(nearest, "_SILENT_S", 10 * TIMEOUT_S)
    refusing = f"127.0.0.1:{free_port()}"
    with silent_address() as silent, socket.create_server(("127.0.0.1", 0)) as server:
        there = f"127.0.0.1:{server.getsockname()[1]}"
        assert nearest.first_in_reach([silent, refusing, there]) == (there, "")
    assert nearest.first_in_reach([refusing, refusing]) == ("", "connection refused")


async def test_without_any_manager_it_says_so(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(tries, "_FIRST_PAUSE_S", float("inf"))  # the first try is the last
    async with Client([f"127.0.0.1:{free_port()}"], IDENTITY) as client:
        for call in (client.GetConfig(READ), client.UpdateConfig(WRITE), client.RemoveConfig(REMOVE)):
            with pytest.raises(Unavailable, match="cannot connect to the manager at 127"):
                await call


async def test_root_on_the_managers_host_needs_no_identity(
    swarms: list[tuple[MadeUpSwarm, Listeners]],
) -> None:
    async with Client([swarms[0][1].socket]) as client:
        await client.GetConfig(READ)


async def test_others_do(swarms: list[tuple[MadeUpSwarm, Listeners]]) -> None:
    async with Client([swarms[0][1].nodes]) as client:
        with pytest.raises(InvalidArgument, match="no client certificate"):
            await client.GetConfig(READ)


async def test_identity_comes_from_files(tmp_path: Path) -> None:
    (tmp_path / "ca.pem").write_bytes(b"root")
    (tmp_path / "cert.pem").write_bytes(b"certificate")
    with pytest.raises(InvalidArgument, match=r"cannot read .*key\.pem"):
        Identity.in_folder(tmp_path)
    (tmp_path / "key.pem").write_bytes(b"key")
    identity = Identity.in_folder(tmp_path)
    assert (identity.root_pem, identity.certificate_pem, identity.key_pem.reveal()) == (
        b"root",
        b"certificate",
        b"key",
    )


async def under_way(swarm: MadeUpSwarm, count: int) -> None:
    async with asyncio.timeout(TIMEOUT_S):
        while True:
            if len(swarm.answers.begun) == count:
                return
            await asyncio.sleep(0.005)


@pytest.mark.parametrize("method", ["GetConfig", "UpdateConfig"])
async def test_a_lost_call_that_is_safe_goes_on_at_the_next_manager(
    method: str, client: Client, swarms: list[tuple[MadeUpSwarm, Listeners]]
) -> None:
    (first, _), (second, _) = swarms
    first.answers.gate.clear()
    call: Any = client.GetConfig(READ) if method == "GetConfig" else client.UpdateConfig(WRITE)
    calling = asyncio.create_task(call)
    await under_way(first, 1)
    await first.pipelines.end(0.0)
    await calling
    assert second.answers.begun == ["c"]
    if method == "UpdateConfig":
        assert [each.request_ids for each in (first.answers, second.answers)] == [["mine"], ["mine"]]


async def test_a_request_id_is_made_up_and_stays_the_same(
    client: Client, swarms: list[tuple[MadeUpSwarm, Listeners]]
) -> None:
    (first, _), (second, _) = swarms
    first.answers.gate.clear()
    request = control.UpdateConfigRequest(ref="c")
    calling = asyncio.create_task(client.UpdateConfig(request))
    await under_way(first, 1)
    await first.pipelines.end(0.0)
    await calling
    assert request.request_id == ""
    assert first.answers.request_ids == second.answers.request_ids
    assert len(first.answers.request_ids[0]) == 24
    await client.UpdateConfig(request)
    assert second.answers.request_ids[0] != second.answers.request_ids[1]


async def test_a_lost_call_that_is_not_safe_is_unknown(
    client: Client, swarms: list[tuple[MadeUpSwarm, Listeners]]
) -> None:
    (first, _), (second, _) = swarms
    first.answers.gate.clear()
    calling = asyncio.create_task(client.RemoveConfig(REMOVE))
    await under_way(first, 1)
    await first.pipelines.end(0.0)
    with pytest.raises(OutcomeUnknown, match="RemoveConfig may or may not have taken effect"):
        await calling
    assert second.answers.begun == []


@pytest.mark.slow
async def test_what_surely_did_nothing_is_asked_again(
    client: Client, swarms: list[tuple[MadeUpSwarm, Listeners]]
) -> None:
    (first, _), (second, _) = swarms
    first.unrecognized = NoLeader()
    await client.RemoveConfig(REMOVE, timeout_s=TIMEOUT_S)
    assert second.answers.begun == ["c"]


@pytest.mark.parametrize("failure", [NoLeader(), NotFound("no such config: c")])
@pytest.mark.slow
async def test_an_open_try_stays_open_whatever_the_next_one_says(
    failure: SwarmnetError, client: Client, swarms: list[tuple[MadeUpSwarm, Listeners]]
) -> None:
    (first, _), (second, _) = swarms
    await client.GetConfig(READ)  # connected from here on
    first.answers.gate.clear()
    second.unrecognized = failure
    calling = asyncio.create_task(client.UpdateConfig(WRITE, timeout_s=2.0))
    await under_way(first, 2)
    first.unrecognized = failure
    await first.pipelines.end(0.0)
    with pytest.raises(OutcomeUnknown):
        await calling


@pytest.mark.parametrize(
    ("method", "error"), [("GetConfig", DeadlineExceeded), ("UpdateConfig", OutcomeUnknown)]
)
async def test_time_that_is_over(
    method: str,
    error: type[SwarmnetError],
    client: Client,
    swarms: list[tuple[MadeUpSwarm, Listeners]],
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(pipe, "_LATE_S", TIMEOUT_S)  # the manager says so, however late it comes to it
    await client.GetConfig(READ)  # connected from here on
    swarms[0][0].answers.gate.clear()
    call: Any = client.GetConfig if method == "GetConfig" else client.UpdateConfig
    with pytest.raises(error):
        await call(READ if method == "GetConfig" else WRITE, timeout_s=0.5)


async def test_calls_under_way_end_when_it_is_closed(
    client: Client, swarms: list[tuple[MadeUpSwarm, Listeners]]
) -> None:
    swarms[0][0].answers.gate.clear()
    calling = asyncio.create_task(client.RemoveConfig(REMOVE))
    await under_way(swarms[0][0], 1)
    await client.close()
    with pytest.raises(OutcomeUnknown):
        await calling


@pytest.mark.parametrize("kind", ["asyncio", "blocking"])
async def test_a_watch_goes_on_at_the_next_manager(
    kind: str, client: Client, swarms: list[tuple[MadeUpSwarm, Listeners]], monkeypatch: pytest.MonkeyPatch
) -> None:
    (first, _), (second, _) = swarms
    asked: list[int] = []

    async def until_lost(request: control.WatchRequest, context: Any) -> AsyncIterator[control.WatchEvent]:
        yield control.WatchEvent(index=5)
        yield control.WatchEvent(network=types.Network(name="a"), index=6)
        yield control.WatchEvent(network=types.Network(name="b"))  # of a change that is not told whole
        raise Unavailable("the manager is leaving")

    async def onwards(request: control.WatchRequest, context: Any) -> AsyncIterator[control.WatchEvent]:
        asked.append(request.after)
        yield control.WatchEvent(network=types.Network(name="b"))
        yield control.WatchEvent(network=types.Network(name="c"), index=7)
        raise MissedChanges("too long ago")

    monkeypatch.setattr(first.answers, "Watch", until_lost)
    monkeypatch.setattr(second.answers, "Watch", onwards)
    told: list[str] = []

    async def follow() -> None:
        async for event in client.watch(control.OBJECT_KIND_NETWORK):
            told.append(event.network.name)

    def follow_blocking() -> None:
        with blocking(swarms) as swarm:
            told.extend(event.network.name for event in swarm.watch(control.OBJECT_KIND_NETWORK))

    with pytest.raises(MissedChanges):
        await (follow() if kind == "asyncio" else asyncio.to_thread(follow_blocking))
    assert asked == [6]
    assert kind == "blocking" or told == ["", "a", "b", "b", "c"]


def blocking(swarms: list[tuple[MadeUpSwarm, Listeners]], timeout_s: float = TIMEOUT_S) -> BlockingClient:
    return BlockingClient([listeners.nodes for _, listeners in swarms], IDENTITY, timeout_s)


@pytest.mark.slow
async def test_without_an_event_loop_the_same_calls_return_their_answers(
    swarms: list[tuple[MadeUpSwarm, Listeners]],
) -> None:
    (first, _), (second, _) = swarms

    def ask() -> list[str]:
        with blocking(swarms) as swarm:
            return [swarm.GetConfig(READ).name, swarm.UpdateConfig(WRITE).id]

    assert await asyncio.to_thread(ask) == ["c", "c"]
    first.unrecognized = NoLeader()
    assert await asyncio.to_thread(ask) == ["c", "c"]
    assert (first.answers.begun, second.answers.begun) == (["c", "c"], ["c", "c"])


def test_each_page_has_the_clients_time_and_all_together_that_of_the_call(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    clock = [0.0]
    monkeypatch.setattr("swarmnet.client.blocking.time.monotonic", lambda: clock[0])

    class Slow(BlockingClient):
        def _ask(self, tries: tries.Tries) -> bytes:
            """Seven seconds for each of three pages."""
            clock[0] += 7
            if clock[0] > tries.ends_at:
                raise DeadlineExceeded("too late")
            token = "" if clock[0] >= 21 else "more"
            return control.ListNetworksResponse(next_page_token=token).SerializeToString()

    client = Slow(["unix:x"], timeout_s=10)
    assert client.ListNetworks(control.ListRequest()) == control.ListNetworksResponse()
    clock[0] = 0.0
    with pytest.raises(DeadlineExceeded):
        client.ListNetworks(control.ListRequest(), timeout_s=10)


def test_who_asks_for_one_page_gets_that_page() -> None:
    tokens = ["more", ""]

    class Paged(BlockingClient):
        def _ask(self, tries: tries.Tries) -> bytes:
            assert control.ListRequest.FromString(tries.request).page_size == 2
            return control.ListNetworksResponse(next_page_token=tokens.pop(0)).SerializeToString()

    page = Paged(["unix:x"]).ListNetworks(control.ListRequest(page_size=2))
    assert page == control.ListNetworksResponse(next_page_token="more")
