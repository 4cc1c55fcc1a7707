"""Formation of a swarm from a lab's daemons: init, join, and wait until all nodes are ready."""

import asyncio
import itertools
import time
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import replace
from typing import TYPE_CHECKING, Final, TypeVar

import grpc.aio

from swarmnet.api.v1 import control_pb2, local_pb2, types_pb2
from swarmnet.api.v1.control_pb2_grpc import ControlStub
from swarmnet.api.v1.local_pb2_grpc import LocalStub
from swarmnet.cli.lab.control import Lab
from swarmnet.cli.lab.daemons import Daemon
from swarmnet.cli.lab.instance import DaemonKind, Host
from swarmnet.cli.output.printing import pluralize
from swarmnet.core import status
from swarmnet.core.errors import DeadlineExceeded, OutcomeUnknown, Unavailable
from swarmnet.core.grpc_channels import DIRECT
from swarmnet.core.limits import BOOTSTRAP_PORT
from swarmnet.core.text import hostport

if TYPE_CHECKING:
    from swarmnet.api.v1.local_pb2_grpc import LocalAsyncStub

READY_TIMEOUT_S: Final = 300.0
_FIRST_PAUSE_S: Final = 0.01
_LONGEST_PAUSE_S: Final = 0.2
_MAX_CONCURRENT_JOINS: Final = 3
"""Maximum concurrent joins. The hosts share one machine's CPUs, so ten at once would time out."""

ResultT = TypeVar("ResultT")


def form(
    lab: Lab,
    daemons: Sequence[tuple[str, DaemonKind]],
    *,
    join: bool,
    with_worker: bool,
    report: Callable[[str], None],
) -> None:
    """Wait until the `daemons` respond and then, if `join` is set, form a swarm of them."""
    managers, workers = lab.of_kind("manager"), lab.of_kind("worker")
    if with_worker:
        workers += tuple(replace(host, kind="worker") for host in managers)
    started = time.monotonic()
    report("starting the daemons")
    for host, kind in daemons:
        Daemon.on(lab, host, kind).wait_until_answering()
    counts = f"{pluralize(len(managers), 'manager')} and {pluralize(len(workers), 'worker')}"
    report(f"{counts} started in {_since(started)}")
    if not join or not managers:
        return
    asyncio.run(_join_all(lab, managers, workers))
    on_a_host = f"`swarmnet lab exec {managers[0].name} -- COMMAND`"
    report(f"swarm ready after {_since(started)}; run a command on a host with {on_a_host}")
    report("for a web view, run `swarmnet dashboard`")


async def _join_all(lab: Lab, managers: Sequence[Host], workers: Sequence[Host]) -> None:
    await init(lab, managers[0])
    tokens = await join_tokens(lab, managers[0])
    address = hostport.join(managers[0].address, BOOTSTRAP_PORT)  # the private one, if it has two
    for host in managers[1:]:
        await join_host(lab, host, tokens.manager, address, managers[0])
    turn = asyncio.Semaphore(_MAX_CONCURRENT_JOINS)
    await asyncio.gather(*(_join_in_turn(turn, lab, host, tokens.worker, address) for host in workers))
    shared = len({host.name for host in managers} & {host.name for host in workers})
    await wait_until_ready(lab, managers[0], len(managers) + len(workers), shared)


async def wait_for_daemon(lab: Lab, host: Host) -> local_pb2.LocalInfo:
    """Wait until the host's daemon responds, and return its info."""

    async def attempt() -> local_pb2.LocalInfo | None:
        if not lab.socket(host).exists():
            return None
        try:
            async with _channel(lab, host) as channel:
                return await LocalStub(channel).GetInfo(local_pb2.GetInfoRequest(), timeout=5)
        except grpc.aio.AioRpcError:
            return None

    log = lab.logs / f"{host.name}.log"
    return await _poll(attempt, f"swarmnet-{host.kind} on {host.name} does not answer", f"see {log}")


async def init(lab: Lab, host: Host) -> None:
    request = local_pb2.InitRequest()
    await _enter_swarm(lab, host, lambda local: local.Init(request, timeout=READY_TIMEOUT_S), "make a swarm")


async def join_host(lab: Lab, host: Host, token: str, address: str, manager: Host | None = None) -> None:
    """Join the host's daemon. Through `manager`, remove the nodes that failed attempts leave behind."""
    request, attempts = local_pb2.JoinRequest(token=token, addresses=[address]), itertools.count()

    async def join(local: LocalAsyncStub) -> object:
        if next(attempts) and manager is not None:
            await _remove_nodes_of(lab, host, manager)
        return await local.Join(request, timeout=READY_TIMEOUT_S)

    await _enter_swarm(lab, host, join, "join the swarm")


async def _remove_nodes_of(lab: Lab, host: Host, manager: Host) -> None:
    """Remove the node of a join that was committed after its timeout. It would keep the host's name."""
    role = types_pb2.ROLE_MANAGER if host.kind == "manager" else types_pb2.ROLE_WORKER
    async with _channel(lab, manager) as channel:
        control = ControlStub(channel)
        for each in (await control.ListNodes(control_pb2.ListNodesRequest(), timeout=30)).nodes:
            if (each.node.hostname, each.node.role) == (host.name, role):
                request = control_pb2.RemoveNodeRequest(ref=each.node.meta.id, force=True)
                await control.RemoveNode(request, timeout=30)


async def _enter_swarm(
    lab: Lab, host: Host, call: Callable[[LocalAsyncStub], Awaitable[object]], what: str
) -> None:
    async def attempt() -> bool | None:
        if (state := (await wait_for_daemon(lab, host)).state) != "inactive":
            return state == "active" or None  # an earlier request took effect, but its response was lost
        async with _channel(lab, host) as channel:
            return None if await _result_or_none(call(LocalStub(channel))) is None else True

    await _poll(attempt, f"{host.name} cannot {what}", f"see {lab.logs / host.name}.log")


async def join_tokens(lab: Lab, host: Host) -> control_pb2.GetJoinTokensResponse:
    async with _channel(lab, host) as channel:
        control = ControlStub(channel)

        async def attempt() -> control_pb2.GetJoinTokensResponse | None:
            return await _result_or_none(
                control.GetJoinTokens(control_pb2.GetJoinTokensRequest(), timeout=30)
            )

        return await _poll(attempt, f"{host.name} returned no join tokens", f"see {lab.logs / host.name}.log")


async def _join_in_turn(limit: asyncio.Semaphore, lab: Lab, host: Host, token: str, address: str) -> None:
    async with limit:
        await join_host(lab, host, token, address, lab.of_kind("manager")[0])


async def wait_until_ready(lab: Lab, host: Host, count: int, shared: int = 0) -> None:
    """Wait until `count` nodes are ready, and `shared` workers are known to be on a manager's host."""
    async with _channel(lab, host) as channel:

        async def attempt() -> bool | None:
            answer = await _result_or_none(
                ControlStub(channel).ListNodes(control_pb2.ListNodesRequest(), timeout=30)
            )
            nodes = answer.nodes if answer else ()
            ready = sum(each.node.state == types_pb2.NODE_STATE_READY for each in nodes)
            paired = sum(bool(each.node.host_manager_id) for each in nodes)
            return True if ready >= count and paired >= shared else None

        await _poll(attempt, f"not all {count} nodes became ready", f"see `swarmnet node ls` and {lab.logs}")


def _channel(lab: Lab, host: Host) -> grpc.aio.Channel:
    options = (DIRECT, ("grpc.initial_reconnect_backoff_ms", 50))
    return grpc.aio.insecure_channel(f"unix://{lab.socket(host)}", options=options)


async def _result_or_none(call: Awaitable[ResultT]) -> ResultT | None:
    """Return the call's result, or None if it failed transiently and should be retried.

    Managers that are starved of CPU may elect a new leader during the call, or commit it too late.
    """
    try:
        return await call
    except grpc.aio.AioRpcError as error:
        cause = status.error_in(error.trailing_metadata())
        if cause is None or isinstance(cause, (Unavailable, DeadlineExceeded, OutcomeUnknown)):
            return None
        raise cause from None


async def _poll(attempt: Callable[[], Awaitable[ResultT | None]], failure: str, hint: str) -> ResultT:
    deadline, pause_s = time.monotonic() + READY_TIMEOUT_S, _FIRST_PAUSE_S
    while (result := await attempt()) is None:
        if time.monotonic() > deadline:
            raise Unavailable(f"{failure} after {READY_TIMEOUT_S:.0f} s", hint=hint)
        await asyncio.sleep(pause_s)
        pause_s = min(pause_s * 1.5, _LONGEST_PAUSE_S)
    return result


def _since(start: float) -> str:
    return f"{time.monotonic() - start:.1f} s"
