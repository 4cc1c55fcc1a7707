"""The Python client: typed calls over one stream, failover between managers, and the errors that result."""

import asyncio
import socket
import sys
import time
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack
from pathlib import Path
from typing import Any

import grpc.aio
import pytest
from tests.support.ports import free_port, silent_address
from tests.support.timeouts import SCALE, TIMEOUT_S
from tests.support.waiting import until
from tests.unit.manager_listeners import AS_CLIENT, AS_WORKER, Listeners, MadeUpSwarm, open_listeners

from swarmnet.api.v1 import control_pb2 as control
from swarmnet.api.v1 import types_pb2 as types
from swarmnet.client import channels, nearest, pipe, tries
from swarmnet.client.blocking import BlockingClient, renewer_for
from swarmnet.client.client import Client, Identity
from swarmnet.client.control import Control, Rpc
from swarmnet.core.errors import (
    DeadlineExceeded,
    InvalidArgument,
    MissedChanges,
    NoLeader,
    NotFound,
    OutcomeUnknown,
    ResourceExhausted,
    SwarmnetError,
    Unavailable,
)
from swarmnet.host.aio import reachability
from swarmnet.manager.server.pipeline import Pipelines

IDENTITY = Identity(AS_CLIENT.root_pem, AS_CLIENT.certificate_pem, AS_CLIENT.key)
READ = control.GetRequest(ref="c")
WRITE = control.UpdateConfigRequest(ref="c", request_id="mine")
REMOVE = control.GetRequest(ref="c")


@pytest.fixture(autouse=True)
def long_stagger(monkeypatch: pytest.MonkeyPatch) -> None:
    """Delay the second probe, so that the first manager is chosen even on a slow machine."""
    monkeypatch.setattr(reachability, "STAGGER_S", TIMEOUT_S)
    monkeypatch.setattr(nearest, "_STAGGER_S", TIMEOUT_S)


@pytest.fixture(autouse=True)
def no_wait_for_a_leader(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("swarmnet.manager.server.forward.LEADER_TIMEOUT_S", 0.0)


@pytest.fixture
async def swarms(tmp_path: Path) -> AsyncIterator[list[tuple[MadeUpSwarm, Listeners]]]:
    """Return two running fake managers."""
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


def test_every_unary_rpc_is_declared_with_its_message_types() -> None:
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
        assert rpc.reads == (name.startswith(("Get", "List", "Check", "Confirm")) and name != "CheckChanges")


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


async def test_client_skips_a_manager_that_is_down(swarms: list[tuple[MadeUpSwarm, Listeners]]) -> None:
    addresses = [f"127.0.0.1:{free_port()}", swarms[0][1].nodes]
    async with Client(addresses, IDENTITY, timeout_s=TIMEOUT_S) as client:
        configs = await asyncio.gather(*(client.GetConfig(READ) for _ in range(10)))
    assert len(configs) == 10


def test_blocking_search_does_not_wait_for_an_unresponsive_manager(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(nearest, "_STAGGER_S", 0.01)
    refusing = f"127.0.0.1:{free_port()}"
    with silent_address() as silent, socket.create_server(("127.0.0.1", 0)) as server:
        there = f"127.0.0.1:{server.getsockname()[1]}"
        assert nearest.first_reachable([silent, refusing, there]) == (there, "")
    assert nearest.first_reachable([refusing, refusing]) == ("", "connection refused")


async def test_calls_fail_with_unavailable_if_no_manager_is_reachable(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(tries, "_FIRST_PAUSE_S", float("inf"))  # disables retries
    async with Client([f"127.0.0.1:{free_port()}"], IDENTITY, timeout_s=TIMEOUT_S) as client:
        for call in (client.GetConfig(READ), client.UpdateConfig(WRITE), client.RemoveConfig(REMOVE)):
            with pytest.raises(Unavailable, match="cannot connect to the manager at 127"):
                await call


async def test_root_on_the_managers_host_needs_no_identity(
    swarms: list[tuple[MadeUpSwarm, Listeners]],
) -> None:
    async with Client([swarms[0][1].socket], timeout_s=TIMEOUT_S) as client:
        await client.GetConfig(READ)


async def test_tcp_connection_needs_an_identity(swarms: list[tuple[MadeUpSwarm, Listeners]]) -> None:
    async with Client([swarms[0][1].nodes], timeout_s=TIMEOUT_S) as client:
        with pytest.raises(InvalidArgument, match="no client certificate"):
            await client.GetConfig(READ)


async def test_identity_comes_from_files(tmp_path: Path) -> None:
    (tmp_path / "ca.pem").write_bytes(b"root")
    (tmp_path / "cert.pem").write_bytes(b"certificate")
    with pytest.raises(InvalidArgument, match=r"cannot read .*key\.pem"):
        Identity.in_folder(tmp_path)
    (tmp_path / "key.pem").write_bytes(b"\xef\xbb\xbf  key\r\n")
    identity = Identity.in_folder(tmp_path)
    assert (identity.root_pem, identity.certificate_pem, identity.key_pem.reveal()) == (
        b"root\n",
        b"certificate\n",
        b"key\n",
    )


async def wait_for_calls(swarm: MadeUpSwarm, count: int) -> None:
    await until(lambda: len(swarm.answers.begun) == count)


@pytest.mark.parametrize("method", ["GetConfig", "UpdateConfig"])
async def test_repeatable_call_is_retried_on_the_next_manager(
    method: str, client: Client, swarms: list[tuple[MadeUpSwarm, Listeners]]
) -> None:
    (first, _), (second, _) = swarms
    first.answers.gate.clear()
    call: Any = client.GetConfig(READ) if method == "GetConfig" else client.UpdateConfig(WRITE)
    calling = asyncio.create_task(call)
    await wait_for_calls(first, 1)
    await first.pipelines.end(0.0)
    await calling
    assert second.answers.begun == ["c"]
    if method == "UpdateConfig":
        assert [each.request_ids for each in (first.answers, second.answers)] == [["mine"], ["mine"]]


async def test_generated_request_id_is_kept_across_retries(
    client: Client, swarms: list[tuple[MadeUpSwarm, Listeners]]
) -> None:
    (first, _), (second, _) = swarms
    first.answers.gate.clear()
    request = control.UpdateConfigRequest(ref="c")
    calling = asyncio.create_task(client.UpdateConfig(request))
    await wait_for_calls(first, 1)
    await first.pipelines.end(0.0)
    await calling
    assert request.request_id == ""
    assert first.answers.request_ids == second.answers.request_ids
    assert len(first.answers.request_ids[0]) == 24
    await client.UpdateConfig(request)
    assert second.answers.request_ids[0] != second.answers.request_ids[1]


async def test_lost_unrepeatable_call_raises_outcome_unknown(
    client: Client, swarms: list[tuple[MadeUpSwarm, Listeners]]
) -> None:
    (first, _), (second, _) = swarms
    first.answers.gate.clear()
    calling = asyncio.create_task(client.RemoveConfig(REMOVE))
    await wait_for_calls(first, 1)
    await first.pipelines.end(0.0)
    with pytest.raises(OutcomeUnknown, match="RemoveConfig may or may not have taken effect"):
        await calling
    assert second.answers.begun == []


@pytest.mark.slow
async def test_call_without_effect_is_retried_on_the_next_manager(
    client: Client, swarms: list[tuple[MadeUpSwarm, Listeners]]
) -> None:
    (first, _), (second, _) = swarms
    first.unrecognized = NoLeader()
    await client.RemoveConfig(REMOVE, timeout_s=TIMEOUT_S)
    assert second.answers.begun == ["c"]


@pytest.mark.parametrize("failure", [NoLeader(), NotFound("no such config: c")])
@pytest.mark.slow
async def test_unknown_outcome_is_not_hidden_by_a_later_error(
    failure: SwarmnetError, client: Client, swarms: list[tuple[MadeUpSwarm, Listeners]]
) -> None:
    (first, _), (second, _) = swarms
    await client.GetConfig(READ)  # connected from here on
    first.answers.gate.clear()
    second.unrecognized = failure
    calling = asyncio.create_task(client.UpdateConfig(WRITE, timeout_s=2.0))
    await wait_for_calls(first, 2)
    first.unrecognized = failure
    await first.pipelines.end(0.0)
    with pytest.raises(OutcomeUnknown):
        await calling


@pytest.mark.parametrize(
    ("method", "error"), [("GetConfig", DeadlineExceeded), ("UpdateConfig", OutcomeUnknown)]
)
async def test_timeout_is_deadline_exceeded_for_reads_and_outcome_unknown_for_writes(
    method: str,
    error: type[SwarmnetError],
    client: Client,
    swarms: list[tuple[MadeUpSwarm, Listeners]],
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(pipe, "_TIMEOUT_MARGIN_S", TIMEOUT_S)  # wait for the manager's own error
    await client.GetConfig(READ)  # connected from here on
    swarms[0][0].answers.gate.clear()
    call: Any = client.GetConfig if method == "GetConfig" else client.UpdateConfig
    with pytest.raises(error):
        await call(READ if method == "GetConfig" else WRITE, timeout_s=0.5)


async def test_close_fails_calls_in_flight(
    client: Client, swarms: list[tuple[MadeUpSwarm, Listeners]]
) -> None:
    swarms[0][0].answers.gate.clear()
    calling = asyncio.create_task(client.RemoveConfig(REMOVE))
    await wait_for_calls(swarms[0][0], 1)
    await client.close()
    with pytest.raises(OutcomeUnknown):
        await calling


@pytest.mark.parametrize("kind", ["asyncio", "blocking"])
async def test_watch_resumes_on_the_next_manager(
    kind: str, client: Client, swarms: list[tuple[MadeUpSwarm, Listeners]], monkeypatch: pytest.MonkeyPatch
) -> None:
    (first, _), (second, _) = swarms
    asked: list[int] = []

    async def until_lost(request: control.WatchRequest, context: Any) -> AsyncIterator[control.WatchEvent]:
        yield control.WatchEvent(index=5)
        yield control.WatchEvent(network=types.Network(name="a"), index=6)
        yield control.WatchEvent(network=types.Network(name="b"))  # part of an incomplete change
        raise Unavailable("the manager is leaving")

    async def onwards(request: control.WatchRequest, context: Any) -> AsyncIterator[control.WatchEvent]:
        asked.append(request.after)
        yield control.WatchEvent(network=types.Network(name="b"))
        yield control.WatchEvent(network=types.Network(name="c"), index=7)
        raise MissedChanges("too long ago")

    monkeypatch.setattr(first.answers, "Watch", until_lost)
    monkeypatch.setattr(second.answers, "Watch", onwards)
    names: list[str] = []

    async def follow() -> None:
        async for event in client.watch(control.OBJECT_KIND_NETWORK):
            names.append(event.network.name)

    def follow_blocking() -> None:
        with blocking(swarms) as swarm:
            names.extend(event.network.name for event in swarm.watch(control.OBJECT_KIND_NETWORK))

    with pytest.raises(MissedChanges):
        await (follow() if kind == "asyncio" else asyncio.to_thread(follow_blocking))
    assert asked == [6]
    assert kind == "blocking" or names == ["", "a", "b", "b", "c"]


def blocking(swarms: list[tuple[MadeUpSwarm, Listeners]], timeout_s: float = TIMEOUT_S) -> BlockingClient:
    return BlockingClient([listeners.nodes for _, listeners in swarms], IDENTITY, timeout_s)


@pytest.mark.slow
async def test_blocking_client_returns_responses_and_fails_over(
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


async def test_program_exits_with_an_unclosed_blocking_client(
    swarms: list[tuple[MadeUpSwarm, Listeners]],
) -> None:
    program = (
        "import sys; from swarmnet.client.blocking import BlockingClient, control\n"
        "swarm = BlockingClient(sys.argv[1:], timeout_s=600); swarm.GetCluster(control.GetClusterRequest())"
    )
    process = await asyncio.create_subprocess_exec(sys.executable, "-c", program, swarms[0][1].socket)
    assert await process.wait() == 0


def test_half_replaced_files_do_not_replace_the_identity(tmp_path: Path) -> None:
    def write(identity: Any, *names: str) -> None:
        parts = {"ca": identity.root_pem, "cert": identity.certificate_pem, "key": identity.key.reveal()}
        for name in names:
            (tmp_path / f"{name}.pem").write_bytes(parts[name])

    write(AS_CLIENT, "ca", "cert", "key")
    renewer = renewer_for(["192.0.2.1:2377"], Identity.in_folder(tmp_path))
    write(AS_WORKER, "key")
    assert renewer.reload() == IDENTITY
    write(AS_WORKER, "cert")
    assert renewer.reload().certificate_pem == AS_WORKER.certificate_pem


def test_default_timeout_is_per_page_and_explicit_timeout_is_per_call(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    clock = [0.0]
    monkeypatch.setattr("swarmnet.client.blocking.time.monotonic", lambda: clock[0])

    class Slow(BlockingClient):
        def _attempt(self, tries: tries.RetryState) -> bytes:
            """Take seven seconds for each of three pages."""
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


@pytest.mark.parametrize(("timeout", "deadline_s"), [(None, 40), ({"seconds": 600}, 610), ({}, 10)])
async def test_default_deadline_outlasts_a_requested_wait(timeout: Any, deadline_s: float) -> None:
    left = []

    class Blocking(BlockingClient):
        def _attempt(self, retry: tries.RetryState) -> bytes:
            left.append(retry.ends_at)
            return b""

    class Async(Client):
        async def _attempt(self, retry: tries.RetryState, left_s: float) -> bytes:
            left.append(retry.ends_at)
            return b""

    request, before = control.ConfirmAppliedRequest(timeout=timeout), time.monotonic()
    Blocking(["unix:x"]).ConfirmApplied(request)
    await Async(["unix:x"]).ConfirmApplied(request)
    assert [before <= each - deadline_s <= time.monotonic() for each in left] == [True, True]


@pytest.mark.parametrize(("timeout_s", "work_s"), [(None, 3600), (10, 0)])
def test_a_prune_waits_long_for_its_result_but_not_for_a_manager(timeout_s, work_s) -> None:
    class Blocking(BlockingClient):
        def _attempt(self, retry: tries.RetryState) -> bytes:
            assert retry.work_s == SCALE * work_s
            assert retry.ends_at <= time.monotonic() + 10
            return b""

    Blocking(["unix:x"]).PruneImages(control.PruneImagesRequest(), timeout_s)


def test_explicit_page_size_returns_a_single_page() -> None:
    tokens = ["more", ""]

    class Paged(BlockingClient):
        def _attempt(self, tries: tries.RetryState) -> bytes:
            assert control.ListRequest.FromString(tries.request).page_size == 2
            return control.ListNetworksResponse(next_page_token=tokens.pop(0)).SerializeToString()

    page = Paged(["unix:x"]).ListNetworks(control.ListRequest(page_size=2))
    assert page == control.ListNetworksResponse(next_page_token="more")


def test_watch_resumes_however_long_it_was_idle() -> None:
    cursor = tries.WatchCursor([], after=0, timeout_s=10.0, now=0.0)
    assert cursor.advance(control.WatchEvent(index=7), 0.0)
    for now in (100.0, 200.0):
        assert cursor.pause_after(Unavailable("down"), now) > 0
        assert cursor.request == control.WatchRequest(after=7, bookmark=True)
        assert not cursor.advance(control.WatchEvent(index=7), now)


class FaultyManager(grpc.GenericRpcHandler):
    """A gRPC handler that reads each call's request, and then hangs or fails like a broken connection."""

    def __init__(self, fault: str) -> None:
        self._fault = fault

    def service(self, handler_call_details: Any) -> Any:
        is_control = ".Control/" in handler_call_details.method
        return grpc.stream_stream_rpc_method_handler(self._handle) if is_control else None

    async def _handle(self, _: object, context: Any) -> None:
        await context.read()
        if self._fault == "hang":
            await asyncio.Event().wait()
        await context.abort(grpc.StatusCode.UNAVAILABLE, "socket closed")


@pytest.mark.slow
@pytest.mark.parametrize(
    ("fault", "method", "message", "expected"),
    [
        ("hang", "GetConfig", READ, DeadlineExceeded),
        ("hang", "UpdateConfig", WRITE, OutcomeUnknown),
        ("break", "GetConfig", READ, Unavailable),
        ("break", "RemoveConfig", REMOVE, OutcomeUnknown),
        ("break", "Watch", control.WatchRequest(), Unavailable),
        ("break", "CreateConfig", control.CreateConfigRequest(data=bytes(5 << 20)), ResourceExhausted),
    ],
)
async def test_both_clients_raise_the_same_error(
    fault: str, method: str, message: object, expected: type[Exception], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(tries, "_FIRST_PAUSE_S", float("inf"))  # disables retries
    monkeypatch.setattr(channels, "_credentials", lambda *_: None)
    server = grpc.aio.server(handlers=[FaultyManager(fault)])
    address = f"127.0.0.1:{server.add_insecure_port('127.0.0.1:0')}"
    timeout_s = 1.0 if fault == "hang" else TIMEOUT_S
    await server.start()

    def call_blocking() -> None:
        with BlockingClient([address], timeout_s=timeout_s) as client:
            client.channel()
            next(getattr(client, method)(message))  # a unary call raises first

    async def call() -> None:
        async with Client([address], timeout_s=timeout_s) as client:
            await client._managers.pipe()  # connecting must not use up the call's time
            started = getattr(client, method)(message)
            await (anext(started) if method == "Watch" else started)

    errors = await asyncio.gather(call(), asyncio.to_thread(call_blocking), return_exceptions=True)
    await server.stop(None)
    assert [type(each) for each in errors] == [expected, expected]
