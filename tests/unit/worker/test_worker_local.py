"""The worker through its Unix socket: joining, leaving, restarting and refusals."""

import asyncio
import gc
import platform
import random
import shutil
import stat
import weakref
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from dataclasses import replace
from pathlib import Path
from typing import Any, TypeAlias, TypeVar

import grpc
import grpc.aio
import pytest
from tests.support.power import Power, write_tree
from tests.support.timeouts import TIMEOUT_S
from tests.support.waiting import until
from tests.unit.stand_in_manager import CLUSTER, WORKER, StandIn, assignment, running
from tests.unit.worker.test_worker_agent import NET, Gossip, Kernel, assigned, task

from swarmnet.api.v1 import control_pb2, control_pb2_grpc, local_pb2, local_pb2_grpc
from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.errors import (
    BadToken,
    FailedPrecondition,
    InvalidArgument,
    MalformedToken,
    NotAManager,
    NotFound,
    SwarmnetError,
    SwarmScoped,
)
from swarmnet.core.network.datapath.desired import Desired
from swarmnet.core.network.dns.names import View
from swarmnet.core.status import TRAILER, decode
from swarmnet.worker.config import Config
from swarmnet.worker.local import NOT_A_MANAGER, make_server
from swarmnet.worker.network.datapath.datapath import Capability
from swarmnet.worker.network.dns.resolver import Resolvers
from swarmnet.worker.network.dns.saved_views import SavedViews
from swarmnet.worker.network.ipsec.probes import PeerProbes
from swarmnet.worker.network.ipsec.tunnels import NetworkTunnels
from swarmnet.worker.swarm_mode.node import Worker

T = TypeVar("T")


class QuietKernel(Kernel):
    def __init__(self) -> None:
        super().__init__()
        self.calls: list[str] = []
        self.on_soft_limit: Callable[[], None] = lambda: None
        self.on_applied: Callable[[Desired], None] = lambda _: None
        self.kept_ledger = False

    async def start(self) -> Capability:
        if "start" not in self.calls:
            self.calls.append("start")
        return Capability(esp=False, reason="no ESP in this test")

    async def remove_sandbox(self, sandbox_id: str) -> None:
        raise NotImplementedError

    async def prepare(self, *, store: object) -> None:
        pass

    abilities = ()
    firewall = "none"
    offload = ""
    ledger_number = 0

    egress_evictions = 0

    def capture_dns(self, sandbox_id: str, is_wanted: bool) -> None:
        pass

    def admit_resolved(self, sandbox_id: str, name: str, addresses: object) -> None:
        return None

    async def admit_tunnels(self):
        return ""

    async def plaintext_senders(self, since=0):
        return {}

    async def quota_drops(self) -> None:
        return None

    def tracked_sandboxes(self):
        return {}

    async def policy_counters(self) -> dict[str, dict[str, int]]:
        return {}

    async def counters(self) -> dict[str, int]:
        return {}

    async def run_in_sandbox(self, task_id: str, work: Callable[[], T]) -> T:
        del work
        self.calls.append(f"inside {task_id}")
        raise FileNotFoundError(task_id)

    async def underlay_mtu(self, address: str) -> int | None:
        return 1500

    async def tunnels(self) -> tuple[NetworkTunnels, ...]:
        return ()

    async def probe(self, network_id: str) -> list[PeerProbes]:
        raise AssertionError(network_id)

    async def remove_all(self, *, comes_back: bool = False) -> None:
        self.calls.append("remove_all")
        self.kept_ledger = comes_back

    async def wind_down(self) -> None:
        pass

    async def close(self) -> None:
        self.calls.append("close")


class QuietGossip(Gossip):
    def __init__(self) -> None:
        super().__init__()
        self.calls: list[str] = []

    async def start(self) -> None:
        self.calls.append("start")

    async def stop(self) -> None:
        self.calls.append("stop")

    async def leave(self) -> None:
        self.calls.append("leave")

    def counters(self) -> dict[str, int]:
        return {"received": 9, "dropped_forged": 2, "refused_connections": 1}


class Host:
    """A worker process that can be restarted on the same directories."""

    def __init__(self, folder: Path) -> None:
        for name in ("state", "run"):
            (folder / name).mkdir()
        self.config = Config(
            state_dir=folder / "state",
            run_dir=folder / "run",
            advertise="127.0.0.1",
            data_path="127.0.0.1",
            data_path_advertise="127.0.0.1",
            data_path_udp=False,
            gossip_listen="127.0.0.1:0",
            gossip_advertise="127.0.0.1:7946",
            image_store=folder / "store",
            hostname="w1",
        )
        self.kernel, self.gossip = QuietKernel(), QuietGossip()
        self.kernels: list[QuietKernel] = []

    def make(self) -> Worker:
        return Worker(
            self.config,
            make_datapath=self._fresh_kernel,
            make_gossip=self._fresh_gossip,
            rng=random.Random(1),
        )

    def _fresh_kernel(self, *_: object) -> QuietKernel:
        self.kernel = QuietKernel()
        self.kernels.append(self.kernel)
        return self.kernel

    def _fresh_gossip(self, *_: object) -> QuietGossip:
        self.gossip = QuietGossip()
        return self.gossip

    @asynccontextmanager
    async def up(self) -> AsyncIterator[local_pb2_grpc.LocalAsyncStub]:
        worker = self.make()
        await worker.start()
        server = make_server(self.config.socket, worker)
        await server.start()
        async with grpc.aio.insecure_channel(f"unix:{self.config.socket}") as channel:
            yield local_pb2_grpc.LocalStub(channel)
        await server.stop(grace=0)
        await worker.stop()


@pytest.fixture
def host(tmp_path: Path) -> Host:
    return Host(tmp_path)


@pytest.fixture
async def manager() -> AsyncIterator[StandIn]:
    manager = StandIn()
    async with running(manager):
        yield manager


async def info(stub: local_pb2_grpc.LocalAsyncStub) -> local_pb2.LocalInfo:
    return await stub.GetInfo(local_pb2.GetInfoRequest())


async def join(stub: local_pb2_grpc.LocalAsyncStub, manager: StandIn) -> local_pb2.JoinResponse:
    """Join the swarm and send the first assignment."""
    request = local_pb2.JoinRequest(token=manager.token.text(), addresses=[manager.bootstrap])
    call = asyncio.ensure_future(stub.Join(request))
    (await manager.stream()).assign(assignment(manager))
    return await call


async def test_failed_join_retains_no_references(host: Host, monkeypatch: pytest.MonkeyPatch) -> None:
    """The token must be freed, although gRPC keeps a server's last call until the next one."""
    held = weakref.WeakSet()

    async def fail(*_: object) -> None:
        held.add(token := asyncio.Event())
        raise BadToken(f"{token} is wrong")

    monkeypatch.setattr(Worker, "join", fail)
    async with host.up() as stub:
        assert "is wrong" in await stub.Join(local_pb2.JoinRequest()).details()
        await until(lambda: gc.collect() >= 0 and not held)


async def test_dns_outlasts_the_slow_part_of_a_stop(host: Host, manager: StandIn, monkeypatch) -> None:
    async def note(call: str) -> None:
        host.kernel.calls.append(call)

    async with host.up() as stub:
        await join(stub, manager)
        monkeypatch.setattr(QuietKernel, "wind_down", lambda _: note("wind down"))
        monkeypatch.setattr(Resolvers, "close", lambda _: note("stop DNS"))
    assert host.kernel.calls[-3:] == ["wind down", "stop DNS", "close"]


async def test_permanent_refusal_is_returned_by_join(host: Host, manager: StandIn) -> None:
    """Join reports the refusal rather than a timeout. After a restart, the node can be accepted."""
    reason = "data path address 192.0.2.1 is of another IP version than fd00::1 of node w2"
    async with host.up() as stub:
        request = local_pb2.JoinRequest(token=manager.token.text(), addresses=[manager.bootstrap])
        call = asyncio.ensure_future(stub.Join(request))
        (await manager.stream()).close(InvalidArgument(reason, hint="Use --data-path-addr."))
        async with refused(InvalidArgument, reason):
            await call
        state = await info(stub)
        assert (state.state, state.error) == ("pending", f"{reason}. Use --data-path-addr.")

    async def accept() -> None:
        while True:  # the first streams may be the previous worker's retries
            (await manager.stream()).assign(assignment(manager))

    async with host.up() as stub:
        accepting = asyncio.create_task(accept())
        async with asyncio.timeout(TIMEOUT_S):
            while (await info(stub)).state != "active":  # noqa: ASYNC110 - seen from outside
                await asyncio.sleep(0.01)
        accepting.cancel()


async def test_kernel_error_is_returned_by_join(
    host: Host, manager: StandIn, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def refuse(self: QuietKernel) -> Capability:
        raise OSError(1, "Operation not permitted")

    monkeypatch.setattr(QuietKernel, "start", refuse)
    async with host.up() as stub:
        request = local_pb2.JoinRequest(token=manager.token.text(), addresses=[manager.bootstrap])
        reason = "this host cannot be a worker: [Errno 1] Operation not permitted"
        async with refused(FailedPrecondition, reason):
            await stub.Join(request)
        assert (await info(stub)).state == "inactive"


async def first(stream: Any) -> Any:
    """Return the first message of a streaming response."""
    return await anext(aiter(stream))


@asynccontextmanager
async def refused(kind: type[SwarmnetError], text: str) -> AsyncIterator[None]:
    with pytest.raises(grpc.aio.AioRpcError) as caught:
        yield
    raw = next(value for key, value in caught.value.trailing_metadata() or () if key == TRAILER)
    assert isinstance(raw, bytes)
    error = decode(raw)
    assert (type(error), error and error.message) == (kind, text)
    assert caught.value.code().name == kind.status


async def test_a_new_worker_is_inactive_and_only_root_may_ask(host: Host) -> None:
    async with host.up() as stub:
        state = await info(stub)
        assert (state.role, state.state, state.node_id) == (types.ROLE_WORKER, "inactive", "")
        assert state.version
        assert stat.S_IMODE(host.config.socket.stat().st_mode) == 0o600


async def test_join_activates_the_worker(host: Host, manager: StandIn) -> None:
    async with host.up() as stub:
        joined = await join(stub, manager)
        assert (joined.node_id, joined.cluster_id) == (WORKER, CLUSTER)
        state = await info(stub)
        assert (state.state, state.node_id, state.manager_id) == ("active", WORKER, "manager 0")
        assert list(state.managers) == [manager.address]
        assert state.refused == {"dropped_forged": 2, "refused_connections": 1}


async def test_join_waits_for_the_certificate_report_that_changes_the_nodes_version(host, manager):
    async with host.up() as stub:
        request = local_pb2.JoinRequest(token=manager.token.text(), addresses=[manager.bootstrap])
        async with manager.answering_reports:
            call = asyncio.ensure_future(stub.Join(request))
            stream = await manager.stream()
            await stream.next("hello")
            stream.assign(assignment(manager))
            await stream.next("keys")
            assert (await info(stub)).state == "active"
            assert not call.done()
        assert (await call).node_id == WORKER


async def test_hello_describes_the_worker(host: Host, manager: StandIn) -> None:
    async with host.up() as stub:
        request = local_pb2.JoinRequest(token=manager.token.text(), addresses=[manager.bootstrap])
        call = asyncio.ensure_future(stub.Join(request))
        stream = await manager.stream()
        hello = await stream.next("hello")
        assert (hello.hostname, hello.gossip_address) == ("w1", "127.0.0.1:7946")
        assert list(hello.capabilities.images) == ["host"]
        assert (hello.capabilities.os, hello.capabilities.architecture) == ("linux", platform.machine())
        assert (hello.capabilities.esp, hello.capabilities.esp_reason) == (False, "no ESP in this test")
        stream.assign(assignment(manager))
        await call


async def test_restarted_worker_resumes_its_membership(host: Host, manager: StandIn) -> None:
    async with host.up() as stub:
        await join(stub, manager)
    assert host.kernel.calls == ["start", "close"]
    assert "leave" not in host.gossip.calls
    async with host.up() as stub:
        stream = await manager.stream()
        assert (await info(stub)).state == "pending"
        stream.assign(assignment(manager))
        await stream.next("hello")
        await stream.next("keys")
        assert (await info(stub)).state == "active"


async def test_restarted_worker_resumes_dns_first(host: Host, manager: StandIn) -> None:
    """Tasks have had no DNS since the previous worker stopped."""
    async with host.up() as stub:
        await join(stub, manager)
    SavedViews(host.config.names).save({"t1": View("web.1", (), (), forwards=True)})
    async with host.up():
        assert host.kernel.calls[:2] == ["inside t1", "start"]


async def test_leave_removes_all_state(host: Host, manager: StandIn) -> None:
    async with host.up() as stub:
        request = local_pb2.JoinRequest(token=manager.token.text(), addresses=[manager.bootstrap])
        call = asyncio.ensure_future(stub.Join(request))
        stream = await manager.stream()
        stream.assign(assignment(manager))
        await call
        leaving = asyncio.ensure_future(stub.Leave(local_pb2.LeaveRequest()))
        await stream.ended()
        stream.close()
        await leaving
        assert (await info(stub)).state == "inactive"
        assert host.kernel.calls == ["start", "remove_all", "close"]
        assert host.gossip.calls == ["start", "leave", "stop"]
    async with host.up() as stub:
        assert (await info(stub)).state == "inactive"


async def test_removed_worker_erases_its_state_and_reports_the_reason(host: Host, manager: StandIn) -> None:
    async with host.up() as stub:
        request = local_pb2.JoinRequest(token=manager.token.text(), addresses=[manager.bootstrap])
        call = asyncio.ensure_future(stub.Join(request))
        stream = await manager.stream()
        stream.assign(assignment(manager))
        await call
        stream.remove("an operator removed it")
        async with asyncio.timeout(TIMEOUT_S):
            while (state := await info(stub)).state != "error":  # noqa: ASYNC110 - seen from outside
                await asyncio.sleep(0.01)
        assert state.error.startswith("removed from the swarm: an operator removed it; run `swarmnet")
        assert host.kernel.calls == ["start", "remove_all", "close"]
        assert not host.kernel.kept_ledger
        assert not (host.config.state_dir / "certificates/node.key").exists()


async def test_interrupted_leave_is_completed_at_startup(host: Host) -> None:
    (host.config.state_dir / "tasks/t1").mkdir(parents=True)
    (host.config.state_dir / "leaving").touch()
    async with host.up():
        assert host.kernels[0].calls == ["start", "remove_all", "close"]
        assert list((host.config.state_dir / "tasks").iterdir()) == []
        assert not (host.config.state_dir / "leaving").exists()


async def test_worker_without_its_certificate_stops_its_tasks_and_reports_it(
    host: Host, manager: StandIn
) -> None:
    """Its tasks have been rescheduled by then. It may join again."""
    async with host.up() as stub:
        await join(stub, manager)
    shutil.rmtree(host.config.state_dir / "certificates")
    (host.config.state_dir / "tasks/t1").mkdir(parents=True)
    async with host.up() as stub:
        state = await info(stub)
        assert (state.state, state.error.partition(",")[0]) == (
            "error",
            "this worker's certificate is missing",
        )
        assert list((host.config.state_dir / "tasks").iterdir()) == []
        await join(stub, manager)
        assert (await info(stub)).error == ""


async def test_inactive_worker_prepares_the_data_path_and_removes_it_on_exit(host: Host) -> None:
    async with host.up():
        assert host.kernel.calls == ["start"]
    assert host.kernel.calls == ["start", "remove_all", "close"]


async def test_joining_takes_the_prepared_data_path(host: Host, manager: StandIn) -> None:
    async with host.up() as stub:
        await join(stub, manager)
        assert [kernel.calls for kernel in host.kernels] == [["start"]]


async def test_a_data_path_that_cannot_be_prepared_is_tried_again_at_the_join(
    host: Host, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def refuse(self: QuietKernel) -> Capability:
        raise OSError(1, "Operation not permitted")

    monkeypatch.setattr(QuietKernel, "start", refuse)
    async with host.up():
        assert host.kernel.calls == ["close"]


async def test_a_second_worker_on_the_same_state_is_refused(host: Host) -> None:
    async with host.up():
        second = host.make()
        with pytest.raises(FailedPrecondition, match="another swarmnet-worker is using"):
            await second.start()


Request: TypeAlias = "Callable[[local_pb2_grpc.LocalAsyncStub, StandIn], Awaitable[object]]"


@pytest.mark.parametrize(
    ("kind", "text", "request_of"),
    [
        (
            NotAManager,
            NOT_A_MANAGER,
            lambda stub, _: stub.Init(local_pb2.InitRequest()),
        ),
        (
            MalformedToken,
            "invalid join token",
            lambda stub, m: stub.Join(local_pb2.JoinRequest(token="SWMTKN", addresses=[m.bootstrap])),
        ),
        (
            BadToken,
            "A valid join token is necessary to join this cluster",
            lambda stub, m: stub.Join(
                local_pb2.JoinRequest(token=m.made_token(b"x" * 16).text(), addresses=[m.bootstrap])
            ),
        ),
        (
            FailedPrecondition,
            "This node is not part of a swarm",
            lambda stub, _: stub.Leave(local_pb2.LeaveRequest()),
        ),
        (
            NotFound,
            "network net not found",
            lambda stub, _: first(stub.Attach(local_pb2.AttachRequest(network="net"))),
        ),
    ],
)
async def test_inactive_worker_refuses_requests(
    host: Host, manager: StandIn, kind: type[SwarmnetError], text: str, request_of: Request
) -> None:
    async with host.up() as stub:
        async with refused(kind, text):
            await request_of(stub, manager)
        assert (await info(stub)).state == "inactive"


async def test_active_worker_refuses_join_and_unattachable_networks(host: Host, manager: StandIn) -> None:
    async with host.up() as stub:
        await join(stub, manager)
        text = (
            "This node is already part of a swarm. Use `swarmnet swarm leave` to leave this swarm and join "
        )
        async with refused(FailedPrecondition, text + "another one."):
            await stub.Join(local_pb2.JoinRequest(token=manager.token.text(), addresses=[manager.bootstrap]))
        text = "swarm-scoped network (net) is not compatible with `swarmnet run` or `docker run`. This "
        async with refused(SwarmScoped, text + "network can only be used by a swarm service."):
            await first(stub.Attach(local_pb2.AttachRequest(network="net", image="host", command=["sh"])))


async def test_attaching_a_process_is_refused_as_a_store_mode_command(host: Host) -> None:
    async with host.up(), grpc.aio.insecure_channel(f"unix:{host.config.socket}") as channel:
        text = "cannot attach a process to network net: `swarmnet attach` works only in store mode"
        async with refused(SwarmScoped, text + ", and this worker has no cluster store"):
            await local_pb2_grpc.EndpointsStub(channel).Connect(local_pb2.ConnectRequest(network="net"))


async def test_control_api_is_refused_with_not_a_manager(host: Host) -> None:
    async with host.up(), grpc.aio.insecure_channel(f"unix:{host.config.socket}") as channel:
        stub = control_pb2_grpc.ControlStub(channel)
        async with refused(NotAManager, NOT_A_MANAGER):
            await stub.ListNodes(control_pb2.ListNodesRequest())
        async with refused(NotAManager, NOT_A_MANAGER):
            async for _ in stub.Watch(control_pb2.WatchRequest()):
                pass


def with_network(manager, *, epoch=1, encrypted=True):
    """Return an assignment with the network NET, one key for it, and no task."""
    made = assigned(task(NET), encrypted=encrypted)
    made.ClearField("tasks")
    made.keys[1].epochs[0].number = epoch
    made.managers.extend(assignment(manager).managers)
    return made


async def first_applied(host, manager, sent):
    """Start the worker without its saved assignment, send `sent`, and return the kernel's network."""
    (host.config.run_dir / "assignment").unlink(missing_ok=True)
    async with host.up():
        (await manager.stream()).assign(sent)
        await until(lambda: host.kernel.desired)
    return host.kernel.desired[0].networks[0]


@pytest.fixture
async def cut_power(host, manager, monkeypatch):
    """Join, and return a function that resets the disk to its durable state at the next kernel change."""
    async with host.up() as stub:
        await join(stub, manager)
    power, durable, apply = Power(host.config.state_dir, monkeypatch), [], QuietKernel.apply
    power.sync_all()

    async def observed(kernel, desired):
        durable.append(power.survivors())
        return await apply(kernel, desired)

    def cut():
        shutil.rmtree(host.config.state_dir)
        write_tree(host.config.state_dir, durable[0])
        shutil.rmtree(host.config.run_dir)  # it is in memory
        host.config.run_dir.mkdir()

    monkeypatch.setattr(QuietKernel, "apply", observed)
    return cut


async def test_switch_to_esp_is_durable_before_the_kernel_sends_it(host, manager, cut_power):
    plain, switched = (with_network(manager, encrypted=False) for _ in range(2))
    switched.networks[0].network.encrypting.phase = types.ROTATION_PHASE_SWITCH
    before = await first_applied(host, manager, switched)
    cut_power()
    after = await first_applied(host, manager, plain)
    assert after.epochs.numbers() == before.epochs.numbers()
    assert replace(after, epochs=before.epochs) == before  # pair keys compare by identity


async def test_retirement_is_durable_before_the_kernel_drops_the_key(host, manager, cut_power):
    assert (await first_applied(host, manager, with_network(manager, epoch=2))).epochs.numbers() == (2,)
    cut_power()
    assert (await first_applied(host, manager, with_network(manager, epoch=1))).epochs.numbers() == ()
