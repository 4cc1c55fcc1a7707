"""The agent and both reconcilers, with a fake kernel, gossip and executor."""

import asyncio
import math
import threading
import time
from collections.abc import AsyncIterator, Callable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from ipaddress import ip_address
from pathlib import Path

import pytest
from structlog.testing import capture_logs
from tests.support.permissive import NoProbes, ignore, skip
from tests.support.timeouts import TIMEOUT_S
from tests.support.waiting import until
from tests.unit.stand_in_manager import WORKER

from swarmnet.api.v1 import dispatcher_pb2 as dispatcher
from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.compat.version import CURRENT
from swarmnet.core.errors import FailedPrecondition
from swarmnet.core.network.datapath.balancing import MeshPort
from swarmnet.core.network.datapath.desired import Desired
from swarmnet.core.network.dns.names import View
from swarmnet.core.network.endpoints import Endpoint
from swarmnet.core.network.gossip.members import Rumor, State
from swarmnet.core.network.keys.epochs import Epochs
from swarmnet.worker.common import agent as agent_module
from swarmnet.worker.common.agent import Agent
from swarmnet.worker.common.assignment import split_assignment
from swarmnet.worker.network import reconciler as network_module
from swarmnet.worker.network import remote_endpoints, withdrawals
from swarmnet.worker.network.keys.scopes import key_report
from swarmnet.worker.network.nat.clients import Clients
from swarmnet.worker.network.reconciler import NetworkReconciler
from swarmnet.worker.network.remote_endpoints import RESET_DELAY_S
from swarmnet.worker.network.report import NetworkReport, Report
from swarmnet.worker.orchestrator.local_restarts.history_files import HistoryFiles
from swarmnet.worker.orchestrator.local_restarts.restarter import Restarter
from swarmnet.worker.orchestrator.reconciler import TaskReconciler
from swarmnet.worker.orchestrator.task_spec import TaskSpec

NET, TASK, PEER = "n" * 25, "t" * 25, "p" * 25
ENDPOINT = Endpoint(NET, "u" * 25, ip_address("10.0.1.4"), "02:42:0a:00:01:04", PEER)


class Kernel:
    """A fake data path. It fails only for `failures` (by network or sandbox id) and `unpublished` ports."""

    def __init__(self) -> None:
        self.desired: list[Desired] = []
        self.failures: dict[str, str] = {}
        self.unpublished: dict[str, str] = {}
        self.disconnected: frozenset[str] = frozenset()
        self.broken: OSError | None = None
        self.repair_count = 0
        self.reset = []
        self.repairs: dict[str, str] = {}
        self.conflicts = ""
        self.rollback = 0
        self.leftovers: frozenset[str] = frozenset()
        self.clients: dict[str, Clients] = {}

    async def finish_changes(self) -> bool:
        return True

    async def reset_connections(self, backends) -> None:
        self.reset += backends

    async def apply(self, desired: Desired) -> Report:
        if self.broken is not None:
            raise self.broken
        self.desired.append(desired)
        return self._report()

    async def reconcile(self) -> Report:
        self.repair_count += 1
        report = self._report() if self.desired else Report()
        return replace(report, repairs=self.repairs, conflicts=self.conflicts)

    async def handle_rollback(self, number: int) -> bool:
        self.rollback, before = max(number, self.rollback), self.rollback
        return number > before

    async def run_in_sandbox(self, sandbox_id: str, work: object) -> Clients:
        return self.clients.get(sandbox_id, Clients.NONE)

    def network_namespace(self, network_id: str) -> Path:
        return Path("/nonexistent", network_id)

    def sandbox_namespace(self, task_id: str) -> Path:
        return Path("/run/netns", task_id)

    def _report(self) -> Report:
        desired = self.desired[-1]
        networks = {
            network.id: NetworkReport(
                installed=network.epochs.numbers(),
                sending=network.epochs.current.number if network.epochs.current else 0,
                error=self.failures.get(network.id, ""),
            )
            for network in desired.networks
        }
        ids = [each.id for each in desired.sandboxes]
        failed = {id_: self.failures[id_] for id_ in ids if id_ in self.failures}
        return Report(
            networks,
            failed,
            unpublished=self.unpublished,
            disconnected=self.disconnected,
            namespaces=self.leftovers,
        )


@dataclass
class Gossip:
    epochs: dict[str, Epochs] = field(default_factory=dict)
    peers: dict[str, frozenset[str]] = field(default_factory=dict)
    published: dict[str, list[tuple[Endpoint, bytes]]] = field(default_factory=dict)
    remote: tuple[Endpoint, ...] = ()
    remote_versions: Mapping[str, int] = field(default_factory=dict)
    boots: int = 1
    alive: tuple[str, ...] = (PEER,)
    late: tuple[str, ...] = ()
    seeds: list[tuple[str, str]] = field(default_factory=list)
    key: tuple[bytes, ...] = ()
    vouched: list[tuple[bytes, Mapping[str, bytes]]] = field(default_factory=list)
    behind: tuple[str, ...] = ()
    """The peers that give no receipt."""
    wanted: dict[str, set] = field(default_factory=dict)
    offered: Mapping[str, object] = field(default_factory=dict)
    rows_awaited_until: float = 0.0

    def shown_versions(self, network_id: str) -> Mapping[str, int]:
        return self.remote_versions

    def await_first_rows(self, network_id: str, excused) -> float:
        return self.rows_awaited_until

    def await_receipts(self, network_id: str, wanted, excused) -> dict:
        self.wanted[network_id] = set(wanted)
        late = tuple(each for each in self.behind if each not in excused)
        return dict.fromkeys(wanted, late) if late else {}

    def offer_receipts(self, applied, finish_changes) -> None:
        self.offered = applied

    def set_endpoint_key(self, *public: bytes) -> None:
        self.key = public

    def set_pair_keys(self, voucher: bytes, others: Mapping[str, bytes]) -> None:
        self.vouched.append((voucher, others))

    def set_epochs(self, epochs: Epochs) -> None:
        self.epochs[epochs.scope] = epochs

    def forget(self, scope: str) -> None:
        del self.epochs[scope]

    def set_peers(self, network_id: str, peers: frozenset[str]) -> None:
        self.peers[network_id] = peers

    def join(self, seeds: Sequence[tuple[str, str]]) -> None:
        self.seeds = list(seeds)

    def publish(self, network_id: str, endpoints: Sequence[tuple[Endpoint, bytes]]) -> None:
        self.published[network_id] = list(endpoints)

    def restart(self) -> None:
        self.boots += 1

    def leave_network(self, network_id: str) -> None:
        del self.published[network_id]

    def endpoints(self, network_id: str) -> tuple[Endpoint, ...]:
        return self.remote if network_id in self.published else ()

    def resume(self, network_id: str, versions: Mapping[str, int]) -> None:
        self.remote_versions = versions

    def complete_owners(self, network_id: str) -> frozenset[str]:
        return frozenset(self.alive)

    def unresponsive(self) -> frozenset[str]:
        return frozenset()

    def doubted(self) -> frozenset[str]:
        return frozenset(self.late)

    def versions(self, network_id: str) -> Mapping[str, int]:
        return self.remote_versions

    def members(self) -> tuple[Rumor, ...]:
        return tuple(Rumor(each, "192.0.2.2:7946", 1, State.ALIVE) for each in self.alive)

    def installed(self, scope: str) -> tuple[tuple[int, ...], int]:
        held = self.epochs[scope]
        return held.numbers(), held.current.number if held.current else 0


class Tasks:
    def __init__(self) -> None:
        self.specs: dict[str, TaskSpec] = {}
        self.known: dict[str, dispatcher.TaskStatus] = {}
        self.stopped: list[str] = []
        self.ready = self.knows_all_claims = True

    def claims(self):
        return {id_: spec.claim for id_, spec in self.specs.items() if self.is_alive(id_)}

    def statuses(self) -> Mapping[str, dispatcher.TaskStatus]:
        return dict(self.known)

    def unhealthy(self) -> set[str]:
        return set()

    def is_alive(self, task_id: str) -> bool:
        status = self.known.get(task_id)
        return status is not None and status.state <= types.TASK_STATE_RUNNING

    def prepare(self, requests: Mapping[str, object]) -> None:
        self.requests = requests

    def preparation_statuses(self) -> dict[str, dispatcher.TaskStatus]:
        return {}

    def start(self, spec: TaskSpec) -> None:
        self.specs[spec.task_id] = spec
        self.becomes(spec.task_id, types.TASK_STATE_RUNNING)

    def stop(self, task_id: str) -> None:
        self.stopped.append(task_id)

    def forget(self, task_id: str) -> None:
        del self.known[task_id]

    def becomes(self, task_id: str, state: types.TaskState.ValueType) -> None:
        self.known[task_id] = dispatcher.TaskStatus(task_id=task_id, state=state)


class Bench:
    def __init__(self, memory: Path) -> None:
        self.kernel, self.gossip, self.tasks = Kernel(), Gossip(), Tasks()
        self.reports: asyncio.Queue[tuple[dict[str, dispatcher.TaskStatus], dispatcher.KeyReport]] = (
            asyncio.Queue()
        )
        self.notices: list[dispatcher.NodeNotice] = []
        self.dropped: list[int] = []
        self.views: Mapping[str, View] = {}
        self.network = NetworkReconciler(
            "192.0.2.1",
            self.kernel,
            self.gossip,
            endpoints_file=memory,
            notify=self.notices.extend,
            on_key_dropped=lambda: self.dropped.append(1),
            serve_dns=self._serve_dns,
            retired_file=memory.with_suffix(".retired-epochs.json"),
            switched_file=memory.with_suffix(".switched-networks.json"),
            pair_keys_dir=memory.with_suffix(".pair-keys"),
            pair_key=None,
            encap=False,
            check_fit=ignore,
            prober=NoProbes(),
            report_tunnels=ignore,
        )
        self.agent = Agent(
            self.network,
            TaskReconciler(
                self.tasks,
                lambda: None,
                Restarter(
                    HistoryFiles(None),
                    lambda _: asyncio.sleep(0, ""),
                    lambda: None,
                    ping=skip,
                    state_since=lambda _: math.inf,
                    adopted_run=lambda _: None,
                ),
            ),
            lambda statuses, keys: self.reports.put_nowait((dict(statuses), keys)),
            external=None,
        )

    async def _serve_dns(self, views: Mapping[str, View]) -> None:
        self.views = views

    async def settle(self) -> None:
        """Wait until the agent has no retry pending."""
        await until(lambda: not self.agent._retry_s, every_s=0.001)

    async def after(
        self, assignment: dispatcher.Assignment
    ) -> tuple[dict[str, dispatcher.TaskStatus], dispatcher.KeyReport]:
        self.agent.assign(assignment)
        return await self.next_report()

    async def next_report(self) -> tuple[dict[str, dispatcher.TaskStatus], dispatcher.KeyReport]:
        async with asyncio.timeout(TIMEOUT_S):
            return await self.reports.get()


@pytest.fixture
async def bench(tmp_path: Path) -> AsyncIterator[Bench]:
    bench = Bench(tmp_path / "endpoints.json")
    job = asyncio.create_task(bench.agent.run())
    yield bench
    job.cancel()
    await asyncio.gather(job, return_exceptions=True)


def keys(scope: str, *roles: types.EpochRole.ValueType) -> dispatcher.ScopeKeys:
    """Return keys with epochs 1, 2, ... in the given roles."""
    epochs = (
        dispatcher.EpochKey(number=n, role=role, secret=bytes([n]) * 32) for n, role in enumerate(roles, 1)
    )
    return dispatcher.ScopeKeys(scope=scope, epochs=epochs)


def task(*networks: str, **fields: object) -> dispatcher.AssignedTask:
    made = types.Task(
        meta=types.Meta(id=TASK),
        slot=1,
        desired_state=types.TASK_STATE_RUNNING,
        spec=types.ServiceSpec(image="host", command=["true"]),
        attachments=[
            types.Attachment(
                network_id=network_id, address="10.0.1.3/24", mac="02:42:0a:00:01:03", signature=b"s"
            )
            for network_id in networks
        ],
    )
    made.MergeFrom(types.Task(**fields))  # type: ignore[arg-type]
    return dispatcher.AssignedTask(task=made, service_name="web")


def assigned(*tasks: dispatcher.AssignedTask, encrypted: bool = True) -> dispatcher.Assignment:
    """Return an assignment with the tasks, and with network NET and one peer if a task uses it."""
    current = types.EPOCH_ROLE_CURRENT
    made = dispatcher.Assignment(
        node_id=WORKER,
        node_index=7,
        cluster_version=CURRENT,
        endpoint_public_key=b"k" * 32,
        gossip_peers=[dispatcher.GossipPeer(node_id=PEER, address="192.0.2.2:7946")],
        tasks=tasks,
        keys=[keys("gossip", current)],
    )
    if any(each.task.attachments for each in tasks):
        network = types.Network(
            name="front", meta=types.Meta(id=NET), index=1, vni=4096, port=20000, encrypted=encrypted
        )
        network.subnets.add(cidr="10.0.1.0/24")
        peer = dispatcher.NetworkPeer(node_id=PEER, node_index=8, data_path_address="192.0.2.2")
        made.networks.add(network=network, peers=[peer])
        made.keys.append(keys(NET, current))
    return made


async def test_a_task_gets_its_network_first_and_then_starts(bench: Bench) -> None:
    statuses, report = await bench.after(assigned(task(NET)))
    desired = bench.kernel.desired[-1]
    assert [each.id for each in desired.networks] == [NET]
    assert [each.address for each in desired.networks[0].peers] == ["192.0.2.2"]
    assert desired.sandboxes[0].endpoints[0].addresses == ("10.0.1.3/24",)
    spec = bench.tasks.specs[TASK]
    assert (spec.name, spec.namespace) == ("web.1", Path("/run/netns", TASK))
    assert statuses[TASK].state == types.TASK_STATE_RUNNING
    assert {each.scope: each.sending for each in report.scopes} == {"gossip": 1, NET: 1}


async def test_inventory_has_networks_that_are_no_longer_assigned(bench: Bench) -> None:
    switched, empty = assigned(task(NET), encrypted=False), assigned()
    switched.networks[0].network.encrypting.phase = types.ROTATION_PHASE_SWITCH
    await bench.after(switched)
    empty.inventory_tag, bench.kernel.leftovers = 7, frozenset({"sn-left"})
    _, report = await bench.after(empty)
    assert report.inventory == dispatcher.Inventory(tag=7, namespaces=["sn-left"], switched=[NET])
    bench.kernel.broken = OSError("no memory")
    _, report = await bench.after(empty)
    assert report.inventory == dispatcher.Inventory(switched=[NET])


async def test_confirmation_waits_for_the_newest_assignment(
    bench: Bench, monkeypatch: pytest.MonkeyPatch
) -> None:
    apply, began = bench.kernel.apply, asyncio.Event()

    async def slowly(desired: Desired) -> Report:
        began.set()
        for _ in range(5):
            await asyncio.sleep(0)
        return await apply(desired)

    monkeypatch.setattr(bench.kernel, "apply", slowly)
    bench.agent.assign(assigned())
    await began.wait()
    bench.agent.assign(assigned(task(NET)))
    await bench.agent.confirm(dispatcher.AppliedQuestion(network_ids=[NET]))
    assert [each.id for each in bench.kernel.desired[-1].networks] == [NET]


@pytest.mark.parametrize(("kind", "id_"), [("network_ids", NET), ("service_ids", TASK)])
async def test_confirmation_fails_only_for_what_the_kernel_refused(bench: Bench, kind: str, id_: str) -> None:
    await bench.after(assigned(task(NET)))
    bench.kernel.failures[id_] = "no memory"
    await bench.agent.confirm(dispatcher.AppliedQuestion(**{kind: ["other"]}))
    with pytest.raises(FailedPrecondition, match="no memory"):
        await bench.agent.confirm(dispatcher.AppliedQuestion(**{kind: [id_]}))


async def test_confirmation_waits_for_what_the_pass_left_unfinished(bench: Bench, monkeypatch) -> None:
    await bench.after(assigned(task(NET)))

    async def fail_late() -> bool:
        bench.kernel.failures[TASK] = "egress policy: refused"
        return False

    monkeypatch.setattr(bench.kernel, "finish_changes", fail_late)
    with pytest.raises(FailedPrecondition, match="refused"):
        await bench.agent.confirm(dispatcher.AppliedQuestion(service_ids=[TASK]))


async def test_confirmation_of_everything_fails_for_any_error(bench: Bench) -> None:
    await bench.after(assigned())
    bench.kernel.broken = OSError("no memory")
    await bench.agent.confirm(dispatcher.AppliedQuestion(network_ids=[NET]))
    with pytest.raises(FailedPrecondition, match="no memory"):
        await bench.agent.confirm(dispatcher.AppliedQuestion(everything=True))


async def test_confirmation_lists_task_states_and_unexpected_endpoints(bench: Bench) -> None:
    bench.gossip.remote = (ENDPOINT,)
    await bench.after(assigned(task(NET)))
    question = dispatcher.AppliedQuestion(endpoints=[{"network_id": NET, "buckets": [0]}])
    answer = await bench.agent.confirm(question)
    assert (answer.running_tasks, answer.ended_tasks) == ([TASK], [])
    uses = {each.id: each.use for each in answer.differences[0].endpoints}
    assert uses == dict.fromkeys((TASK, ENDPOINT.id), dispatcher.ENDPOINT_USE_SERVING)

    bench.tasks.becomes(TASK, types.TASK_STATE_FAILED)
    bench.gossip.remote, bench.gossip.alive = (), ()
    answer = await bench.agent.confirm(question)
    assert (answer.running_tasks, answer.ended_tasks) == ([], [TASK])
    uses = {each.id: each.use for each in answer.differences[0].endpoints}
    assert uses == {ENDPOINT.id: dispatcher.ENDPOINT_USE_FALLBACK}


async def test_endpoint_is_not_confirmed_while_its_node_owes_gossip_an_answer(bench: Bench) -> None:
    async def use() -> int:
        question = dispatcher.AppliedQuestion(endpoints=[{"network_id": NET, "buckets": [0]}])
        known = (await bench.agent.confirm(question)).differences[0].endpoints
        return next(each.use for each in known if each.id == ENDPOINT.id)

    bench.gossip.remote, bench.gossip.late = (ENDPOINT,), (PEER,)
    await bench.after(assigned(task(NET)))
    assert await use() == dispatcher.ENDPOINT_USE_FALLBACK
    bench.gossip.late = ()
    assert await use() == dispatcher.ENDPOINT_USE_SERVING


def record_calls(monkeypatch: pytest.MonkeyPatch, calls: list[str], target: object, *methods: str) -> None:
    """Append the name of each method to `calls` when it is called."""

    def recording(name: str, method: Callable[..., object]) -> Callable[..., object]:
        def call(*args: object) -> object:
            calls.append(name)
            return method(*args)

        return call

    for name in methods:
        monkeypatch.setattr(target, name, recording(name, getattr(target, name)))


async def test_gossip_gets_a_new_key_before_the_kernel(bench: Bench, monkeypatch: pytest.MonkeyPatch) -> None:
    await bench.after(assigned(task(NET)))
    calls: list[str] = []
    record_calls(monkeypatch, calls, bench.gossip, "set_epochs")
    record_calls(monkeypatch, calls, bench.kernel, "apply")
    rotating = assigned(task(NET))
    rotating.keys[-1].CopyFrom(keys(NET, types.EPOCH_ROLE_CURRENT, types.EPOCH_ROLE_NEXT))
    await bench.after(rotating)
    assert calls == ["set_epochs", "apply"]


async def test_task_starts_after_its_interface_and_resolver_exist(
    bench: Bench, monkeypatch: pytest.MonkeyPatch
) -> None:
    at_start = []
    monkeypatch.setattr(
        bench.tasks, "start", lambda _: at_start.append((len(bench.kernel.desired), set(bench.views)))
    )
    await bench.after(assigned(task(NET)))
    assert at_start == [(1, {TASK})]


async def test_task_leaves_dns_and_gossip_before_it_is_stopped(
    bench: Bench, monkeypatch: pytest.MonkeyPatch
) -> None:
    named = assigned(task(NET))
    named.networks[0].services.add(id=TASK, name="web")
    for _ in range(2):
        await bench.after(named)
    assert bench.views[TASK].find("web") == (ip_address("10.0.1.3"),)
    at_stop = []

    def stop(_: str) -> None:
        at_stop.append((bench.views[TASK].find("web"), bench.gossip.published[NET][0][0].serving))

    monkeypatch.setattr(bench.tasks, "stop", stop)
    named.tasks[0].task.desired_state = types.TASK_STATE_SHUTDOWN
    await bench.after(named)
    while not at_stop:
        await bench.next_report()
    assert at_stop == [((), False)]


async def test_unsigned_endpoint_is_not_published(bench: Bench) -> None:
    unsigned = task(NET)
    unsigned.task.attachments[0].ClearField("signature")
    await bench.after(assigned(unsigned))
    assert bench.gossip.published == {NET: []}


async def test_running_task_is_reported_before_the_kernel_is_programmed(
    bench: Bench, monkeypatch: pytest.MonkeyPatch
) -> None:
    await bench.after(assigned(task(NET)))
    bench.tasks.becomes(TASK, types.TASK_STATE_PREPARING)
    bench.agent.wake()
    _, expected = await bench.next_report()
    apply, released = bench.kernel.apply, asyncio.Event()

    async def apply_when_released(desired: Desired) -> Report:
        await released.wait()
        return await apply(desired)

    monkeypatch.setattr(bench.kernel, "apply", apply_when_released)
    bench.tasks.becomes(TASK, types.TASK_STATE_RUNNING)
    bench.agent.wake()
    statuses, report = await bench.next_report()
    assert statuses[TASK].state == types.TASK_STATE_RUNNING
    assert report == expected
    assert report is not expected, "the receiver may modify the report"
    released.set()
    await bench.next_report()


async def test_gossip_receives_keys_peers_and_local_endpoints(bench: Bench) -> None:
    for _ in range(2):  # the second pass sees that the task runs
        await bench.after(assigned(task(NET)))
    assert bench.gossip.key == (b"k" * 32,)
    assert bench.gossip.seeds == [(PEER, "192.0.2.2:7946")]
    assert bench.gossip.peers == {NET: frozenset({PEER})}
    own = Endpoint(NET, TASK, ip_address("10.0.1.3"), "02:42:0a:00:01:03", WORKER)
    assert bench.gossip.published == {NET: [(own, b"s")]}
    assert set(bench.gossip.epochs) == {"gossip", NET}


async def test_restored_host_replaces_its_keys_once(bench: Bench) -> None:
    assignment = assigned(task(NET))
    assignment.put_back = 7
    for _ in range(2):
        await bench.after(assignment)
    assert (bench.kernel.rollback, bench.gossip.boots) == (7, 2)


async def test_unchanged_pair_keys_are_not_passed_to_gossip_again(bench: Bench) -> None:
    """Without a manager the assignment grows stale, and must not override newer keys learned from peers."""
    for voucher in (b"one", b"one", b"two"):
        assignment = assigned(task(NET))
        assignment.voucher = voucher
        await bench.after(assignment)
        bench.agent.wake()
        await bench.next_report()
    assert [each for each, _ in bench.gossip.vouched] == [b"one", b"two"]


async def test_gossiped_endpoints_reach_the_data_path(bench: Bench) -> None:
    await bench.after(assigned(task(NET)))
    bench.gossip.remote = (ENDPOINT,)
    bench.agent.wake()
    await bench.next_report()
    (remote,) = bench.kernel.desired[-1].networks[0].endpoints
    assert remote == ENDPOINT


async def test_silent_nodes_endpoints_stay_until_it_is_no_longer_a_peer(bench: Bench) -> None:
    bench.gossip.remote = (ENDPOINT,)
    await bench.after(assigned(task(NET)))
    bench.agent.wake()
    await bench.next_report()
    bench.gossip.remote, bench.gossip.alive = (), ()
    bench.agent.wake()
    await bench.next_report()
    assert bench.kernel.desired[-1].networks[0].endpoints == (ENDPOINT,)
    without_peer = assigned(task(NET))
    without_peer.networks[0].ClearField("peers")
    await bench.after(without_peer)
    assert not bench.kernel.desired[-1].networks[0].endpoints


async def test_restarted_agent_uses_the_saved_endpoints(bench: Bench, tmp_path: Path) -> None:
    remote_endpoints.EndpointsFile(tmp_path / "endpoints.json").save(remote_endpoints.Saved([ENDPOINT], {}))
    restarted = Bench(tmp_path / "endpoints.json")
    job = asyncio.create_task(restarted.agent.run())
    await restarted.after(assigned(task(NET)))
    job.cancel()
    assert restarted.kernel.desired[-1].networks[0].endpoints == (ENDPOINT,)


@pytest.mark.parametrize(("where", "prefix"), [(NET, "network front: "), (TASK, "")])
async def test_task_waits_for_its_network_and_reports_the_error(
    bench: Bench, where: str, prefix: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(agent_module, "_FIRST_RETRY_S", 0.01)
    bench.kernel.failures = {where: "no room in the kernel\nFree some."}
    statuses, report = await bench.after(assigned(task(NET)))
    assert (statuses[TASK].state, statuses[TASK].message) == (
        types.TASK_STATE_PREPARING,
        f"{prefix}no room in the kernel. Free some.",
    )
    assert bench.tasks.specs == {}
    if where == NET:
        assert {each.scope: each.error for each in report.scopes}[NET] == "no room in the kernel. Free some."
    bench.kernel.failures = {}
    while TASK not in bench.tasks.specs:
        await bench.next_report()


@pytest.mark.parametrize(("where", "prefix"), [(NET, "network front: "), (TASK, "")])
async def test_running_task_has_a_hint_while_its_network_fails(
    bench: Bench, where: str, prefix: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(agent_module, "_FIRST_RETRY_S", 0.01)
    await bench.after(assigned(task(NET)))
    bench.kernel.failures = {where: "no room in the kernel"}
    statuses, _ = await bench.after(assigned(task(NET)))
    assert statuses[TASK].state == types.TASK_STATE_RUNNING
    assert statuses[TASK].hint == f"network setup is incomplete: {prefix}no room in the kernel"
    bench.kernel.failures = {}
    while (await bench.next_report())[0][TASK].hint:
        pass


async def test_a_task_waits_for_its_published_ports(bench: Bench, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(agent_module, "_FIRST_RETRY_S", 0.01)
    bench.kernel.unpublished = {TASK: "port 80/tcp not published here"}
    statuses, _ = await bench.after(assigned(task(NET)))
    assert statuses[TASK].message == "port 80/tcp not published here"
    assert bench.tasks.specs == {}
    bench.kernel.unpublished = {}
    while TASK not in bench.tasks.specs:
        await bench.next_report()


async def test_a_running_task_whose_ports_are_not_published_stays_on_its_networks(bench: Bench) -> None:
    await bench.after(assigned(task(NET)))
    bench.kernel.unpublished = {TASK: "port 80/tcp not published here"}
    statuses, _ = await bench.after(assigned(task(NET)))
    assert statuses[TASK].hint == "network setup is incomplete: port 80/tcp not published here"
    assert statuses[TASK].network_incomplete
    assert [endpoint.id for endpoint, _ in bench.gossip.published[NET]] == [TASK]


async def test_kernel_error_is_reported_and_retried(bench: Bench, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(agent_module, "_FIRST_RETRY_S", 0.01)
    bench.kernel.broken = OSError(12, "Cannot allocate memory")
    statuses, report = await bench.after(assigned(task(NET)))
    reason = "[Errno 12] Cannot allocate memory"
    assert (statuses[TASK].state, statuses[TASK].message) == (types.TASK_STATE_PREPARING, reason)
    assert [(each.error, each.sending) for each in report.scopes if each.scope == NET] == [(reason, 0)]
    assert bench.tasks.specs == {}
    bench.kernel.broken = None
    while TASK not in bench.tasks.specs:
        await bench.next_report()
    await bench.settle()
    assert bench.agent.last_error == ""


async def test_kernel_error_blocks_nothing_else(bench: Bench) -> None:
    """Tasks that run stay connected, others are stopped, and no new key is acknowledged."""
    other = task(NET, meta=types.Meta(id="o" * 25))
    await bench.after(assigned(task(NET), other))
    bench.kernel.broken = OSError(12, "Cannot allocate memory")
    changed = assigned(task(NET), task(NET, meta=other.task.meta, desired_state=types.TASK_STATE_SHUTDOWN))
    changed.keys[-1].CopyFrom(keys(NET, types.EPOCH_ROLE_CURRENT, types.EPOCH_ROLE_NEXT))
    statuses, report = await bench.after(changed)
    assert statuses[TASK].state == types.TASK_STATE_RUNNING
    assert {endpoint.id for endpoint, _ in bench.gossip.published[NET]} == {TASK, "o" * 25}
    assert TASK in bench.views
    (scope,) = (each for each in report.scopes if each.scope == NET)
    assert (list(scope.installed), scope.sending) == ([1], 1)
    assert scope.error == "[Errno 12] Cannot allocate memory"
    while bench.tasks.stopped != ["o" * 25]:
        await bench.next_report()


async def test_unexpected_exception_is_reported_without_its_text(
    bench: Bench, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def fail(views: Mapping[str, View]) -> None:
        raise KeyError("secret")

    monkeypatch.setattr(bench.network, "_serve_dns", fail)
    bench.tasks.becomes("o" * 25, types.TASK_STATE_RUNNING)
    statuses, _ = await bench.after(assigned(task(NET), task(NET, meta=types.Meta(id="o" * 25))))
    assert statuses["o" * 25].state == types.TASK_STATE_RUNNING
    reason = "swarmnet-worker cannot apply its assignment (KeyError): see its log"
    assert (statuses[TASK].state, statuses[TASK].message) == (types.TASK_STATE_PREPARING, reason)


async def test_drain_period_that_ends_during_a_pass_triggers_the_next(
    bench: Bench, monkeypatch: pytest.MonkeyPatch
) -> None:
    """After a slow pass, the next one must not wait for the periodic repair."""
    monkeypatch.setattr(withdrawals, "SETTLE_S", 0.001)
    monkeypatch.setattr(network_module, "REPAIR_PERIOD_S", 10 * TIMEOUT_S)
    await bench.after(assigned(task(NET)))

    def take_long(networks: Mapping[str, object], _: dispatcher.KeyReport) -> None:
        time.sleep(0.01)

    monkeypatch.setattr(bench.agent, "_report", take_long)
    bench.agent.assign(assigned(task(NET, desired_state=types.TASK_STATE_SHUTDOWN)))
    await until(lambda: bench.tasks.stopped, every_s=0.001)


@pytest.mark.parametrize("superseded", [True, False])
async def test_superseded_task_stays_a_backend_until_its_replacement_is_known(
    bench: Bench, monkeypatch: pytest.MonkeyPatch, superseded: bool
) -> None:
    monkeypatch.setattr(withdrawals, "SUPERSEDED_GRACE_S", 10 * TIMEOUT_S)
    await bench.after(assigned(task(NET)))
    leaving = assigned(task(NET, desired_state=types.TASK_STATE_SHUTDOWN, superseded=superseded))
    leaving.networks[0].services.add(id="s" * 16 + TASK[-9:], name="web")
    await bench.after(leaving)
    ((endpoint, _),) = bench.gossip.published[NET]
    assert (endpoint.serving, endpoint.superseded) == (False, superseded)
    assert bench.views[TASK].find("web") == ((endpoint.ip,) if superseded else ())


async def test_saved_endpoint_serves_until_its_nodes_list_is_known(tmp_path: Path) -> None:
    service, virtual = "s" * 25, "10.0.1.2"
    named = assigned(task(NET))
    named.networks[0].services.add(id=service, name="web", addresses=[virtual])
    first = Bench(tmp_path / "endpoints.json")
    first.agent.assign(named)
    await first.agent.reconcile(1)
    first.gossip.remote = remote = (replace(ENDPOINT, id="u" * 16 + service[-9:]),)
    first.gossip.remote_versions = {PEER: 7}
    await first.agent.reconcile(2)
    await first.network.close()

    second = Bench(tmp_path / "endpoints.json")
    second.gossip.alive = ()
    second.agent.assign(named)
    for now in (3, 1000):
        await second.agent.reconcile(now)
        assert second.views[TASK].find("tasks.web") == (ENDPOINT.ip,)
        assert second.kernel.desired[-1].networks[0].virtuals[0].targets == (str(ENDPOINT.ip),)
    assert second.gossip.remote_versions == {PEER: 7}

    second.gossip.alive = (PEER,)
    await second.agent.reconcile(1001)
    assert second.views[TASK].find("tasks.web") == ()
    assert second.kernel.desired[-1].networks[0].endpoints == remote, "open connections can still close"


async def test_stalled_disk_does_not_delay_a_stop(bench: Bench, monkeypatch: pytest.MonkeyPatch) -> None:
    """Nor does a thread pool that is fully busy, for example with images."""
    resume = threading.Event()
    monkeypatch.setattr(remote_endpoints, "replace_file", lambda *_, **__: resume.wait())
    busy = [asyncio.create_task(asyncio.to_thread(resume.wait)) for _ in range(64)]
    try:
        bench.gossip.remote = (ENDPOINT,)
        await bench.after(assigned(task(NET)))
        bench.agent.assign(assigned(task(NET, desired_state=types.TASK_STATE_SHUTDOWN)))
        while not bench.tasks.stopped:
            await bench.next_report()
    finally:
        resume.set()
        await asyncio.gather(*busy)


async def test_new_gossip_after_an_address_change_gets_the_full_state(bench: Bench) -> None:
    for _ in range(2):
        await bench.after(assigned(task(NET)))
    fresh = Gossip(alive=())
    bench.network.move("192.0.2.77", fresh)
    bench.agent.wake()
    await bench.next_report()
    assert bench.kernel.desired[-1].address == "192.0.2.77"
    assert (fresh.seeds, fresh.peers) == (bench.gossip.seeds, bench.gossip.peers)
    assert (fresh.epochs, fresh.published) == (bench.gossip.epochs, bench.gossip.published)


async def test_nothing_is_written_before_the_first_assignment(bench: Bench) -> None:
    """After a restart with all managers down, the previous process's state must stay in place."""
    bench.tasks.becomes(TASK, types.TASK_STATE_RUNNING)
    bench.agent.wake()
    for _ in range(5):
        await asyncio.sleep(0)
    assert bench.kernel.desired == []
    assert set(bench.tasks.known) == {TASK}
    assert bench.reports.empty()


async def test_adopted_task_keeps_its_sandbox_and_is_not_restarted(bench: Bench) -> None:
    bench.tasks.becomes(TASK, types.TASK_STATE_RUNNING)
    await bench.after(assigned(task(NET)))
    assert bench.tasks.specs == {}
    assert [each.id for each in bench.kernel.desired[-1].sandboxes] == [TASK]


async def test_stopping_task_keeps_its_sandbox_until_it_exits(bench: Bench) -> None:
    await bench.after(assigned(task(NET)))
    unwanted = assigned(task(NET, desired_state=types.TASK_STATE_SHUTDOWN))
    await bench.after(unwanted)
    ((endpoint, _),) = bench.gossip.published[NET]
    assert not endpoint.serving
    assert bench.tasks.stopped == [], "the task drains first"
    await bench.next_report()
    assert bench.tasks.stopped == [TASK]
    assert [each.id for each in bench.kernel.desired[-1].sandboxes] == [TASK]
    bench.tasks.becomes(TASK, types.TASK_STATE_SHUTDOWN)
    bench.agent.wake()
    statuses, _ = await bench.next_report()
    assert statuses[TASK].state == types.TASK_STATE_SHUTDOWN
    assert bench.kernel.desired[-1].sandboxes == ()
    assert bench.gossip.published == {NET: []}


async def test_a_task_that_was_never_started_is_reported_as_stopped(bench: Bench) -> None:
    statuses, _ = await bench.after(assigned(task(desired_state=types.TASK_STATE_REMOVE)))
    assert statuses[TASK].state == types.TASK_STATE_SHUTDOWN
    assert bench.tasks.specs == {}


async def test_unassigned_task_network_and_keys_are_removed(bench: Bench) -> None:
    await bench.after(assigned(task(NET)))
    assert bench.dropped == []
    statuses, report = await bench.after(assigned())
    assert bench.dropped == [1]
    assert bench.tasks.known == {}
    assert statuses == {}
    assert bench.kernel.desired[-1].networks == ()
    assert set(bench.gossip.epochs) == {"gossip"}
    assert bench.gossip.published == {}
    assert [each.scope for each in report.scopes] == ["gossip"]


async def test_an_ended_task_is_not_started_again(bench: Bench) -> None:
    await bench.after(assigned(task(NET)))
    bench.tasks.becomes(TASK, types.TASK_STATE_FAILED)
    bench.tasks.specs.clear()
    bench.agent.wake()
    statuses, _ = await bench.next_report()
    assert statuses[TASK].state == types.TASK_STATE_FAILED
    assert bench.tasks.specs == {}


async def test_kernel_is_repaired_periodically(bench: Bench, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(network_module, "REPAIR_PERIOD_S", 0.01)
    await bench.after(assigned(task(NET)))
    while not bench.kernel.repair_count:
        await bench.next_report()
    assert bench.notices == []
    bench.kernel.repairs = {NET: "SA put back: 1"}
    began = int(time.time())
    with capture_logs() as logs:
        while not bench.notices:
            await bench.next_report()
    notice = bench.notices[0]
    assert (notice.action, notice.network_id, notice.reason) == ("repair", NET, "SA put back: 1")
    assert began <= notice.repaired_at.seconds <= time.time()
    assert ("front", "SA put back: 1") in [(each.get("network"), each.get("repairs")) for each in logs]


async def test_port_conflict_is_an_event_but_no_altered_state(bench: Bench) -> None:
    bench.kernel.conflicts = "port 80/tcp not published here"
    bench.agent.repair()
    with capture_logs() as logs:
        await bench.after(assigned(task(NET)))
    assert [(each.action, each.reason) for each in bench.notices] == [("repair", bench.kernel.conflicts)]
    assert "kernel state was altered" not in [each["event"] for each in logs]


async def test_kernel_is_repaired_immediately_on_request(bench: Bench) -> None:
    await bench.after(assigned(task(NET)))
    assert bench.kernel.repair_count == 0
    bench.kernel.repairs = {NET: "SA put back: 1"}
    bench.agent.repair()
    await bench.next_report()
    assert bench.kernel.repair_count == len(bench.notices) == 1


async def test_repair_requested_before_the_first_pass_runs_in_it(bench: Bench) -> None:
    """At boot, IPsec daemons start and flush XFRM at the same time as the worker."""
    bench.agent.repair()
    await bench.after(assigned(task(NET)))
    assert bench.kernel.repair_count == 1


@pytest.mark.parametrize(
    ("encrypted", "kernel", "gossip", "reported"),
    [
        (True, ((1, 2), 1), ((1, 2), 1), ((1, 2), 1)),
        (True, ((1,), 1), ((1, 2), 1), ((1,), 1)),
        (True, ((1, 2), 2), ((1, 2), 1), ((1, 2), 0)),
        (True, ((), 0), ((1,), 1), ((), 0)),
        (False, ((), 0), ((1, 2), 1), ((1, 2), 1)),
    ],
)
def test_an_epoch_is_acknowledged_once_kernel_and_gossip_have_it(
    encrypted: bool,
    kernel: tuple[tuple[int, ...], int],
    gossip: tuple[tuple[int, ...], int],
    reported: tuple[tuple[int, ...], int],
) -> None:
    scopes = {NET} if encrypted else set()
    (scope,) = key_report([NET], scopes, {NET: NetworkReport(*kernel)}, lambda _: gossip).scopes
    assert (tuple(scope.installed), scope.sending) == reported


async def test_invalid_keys_affect_only_their_network(bench: Bench) -> None:
    """The old keys stay in use, the error reveals no key material, and other tasks start."""
    await bench.after(assigned(task(NET)))
    bad = assigned(task(NET), task(meta=types.Meta(id="o" * 25)))
    bad.keys[-1].CopyFrom(keys(NET, types.EPOCH_ROLE_CURRENT, types.EPOCH_ROLE_CURRENT))
    statuses, report = await bench.after(bad)
    assert statuses["o" * 25].state == types.TASK_STATE_RUNNING
    errors = {each.scope: each.error for each in report.scopes}
    assert errors["gossip"] == ""
    assert "more than one current epoch" in errors[NET]
    assert "\\x01" not in errors[NET]
    assert bench.gossip.epochs[NET].numbers() == (1,)


async def test_task_resolves_local_and_remote_endpoints(bench: Bench) -> None:
    """An endpoint of a silent node is used only while there is no other."""
    service = "s" * 25
    named = assigned(task(NET))
    named.networks[0].network.name = "net"
    named.networks[0].services.add(id=service, name="web", addresses=["10.0.1.2"])
    named.networks[0].services.add(id=TASK, name="own")
    there = replace(ENDPOINT, id="u" * 16 + service[-9:])
    bench.gossip.remote = (there,)
    await bench.after(named)
    view = bench.views[TASK]
    assert view.hostname == "web-1"
    assert view.find("web") == (ip_address("10.0.1.2"),)
    assert view.find("tasks.web") == (there.ip,)
    assert view.find("own") == (), "it does not run yet"
    bench.gossip.remote, bench.gossip.alive = (), ()
    await bench.after(named)
    assert bench.views[TASK].find("tasks.web") == (there.ip,)
    assert bench.views[TASK].find("own") == (ip_address("10.0.1.3"),)


async def test_the_ingress_network_admits_the_mesh_to_published_ports(bench: Bench) -> None:
    web, mesh = "s" * 25, "m" * 25
    assignment = assigned(task(NET, service_id=web))
    assignment.networks[0].network.ingress = True
    assignment.networks[0].services.add(id=web, ports=[types.PublishedPort(published=8080, target=80)])
    assignment.networks[0].services.add(id=mesh)
    bench.gossip.remote = (
        replace(ENDPOINT, id="u" * 16 + mesh[-9:], serving=False),
        replace(ENDPOINT, id="v" * 16 + web[-9:], ip=ip_address("10.0.1.5"), mac="02:42:0a:00:01:05"),
    )
    await bench.after(assignment)
    desired = bench.kernel.desired[-1]
    assert desired.networks[0].mesh == {ENDPOINT.mac}
    assert desired.sandboxes[0].ingress_ports == {("tcp", 80)}


async def test_mesh_task_forwards_published_ports(bench: Bench) -> None:
    """The ingress network contributes no DNS names."""
    service = "s" * 25
    mesh = assigned(task(NET, spec=types.ServiceSpec(mesh=True)))
    mesh.networks[0].network.ingress = True
    published = types.PublishedPort(published=8080, target=80, protocol=types.PORT_PROTOCOL_UDP)
    mesh.networks[0].services.add(id=service, name="web", ports=[published])
    bench.gossip.remote = (replace(ENDPOINT, id="u" * 16 + service[-9:]),)
    await bench.after(mesh)
    (desired,) = bench.kernel.desired[-1].sandboxes
    assert desired.ports == (MeshPort("udp", 8080, 80, ("10.0.1.4",)),)
    assert bench.views[TASK].find("web") is None


async def test_routing_options_reach_the_data_path(bench: Bench) -> None:
    service = "s" * 16 + TASK[-9:]
    mesh = task(NET, meta=types.Meta(id="m" * 25), spec=types.ServiceSpec(mesh=True))
    assignment = assigned(mesh, task(NET, service_id=service))
    assignment.networks[0].network.ingress = True
    port = types.PublishedPort(published=8080, target=80, host_ip="10.0.0.0/8", keep_client_address=True)
    assignment.networks[0].services.add(id=service, name="web", ports=[port], prefer_local=True)
    bench.gossip.remote = (replace(ENDPOINT, id="r" + TASK[1:]),)
    for _ in range(2):
        await bench.after(assignment)
    forwarder, server = bench.kernel.desired[-1].sandboxes
    assert forwarder.ports == (MeshPort("tcp", 8080, 80, ("10.0.1.3",), keep_client_address=True),)
    assert [each.host_ip for each in forwarder.host_ports] == ["10.0.0.0/8"]
    assert server.client_ports == {("tcp", 80)}


async def test_only_a_current_assignment_begins_a_preparation(tmp_path: Path) -> None:
    bench = Bench(tmp_path / "endpoints.json")
    sent = dispatcher.Assignment(node_id=WORKER, preparations=[{"task_id": TASK}])
    for receive, prepared in (bench.agent.resume, []), (bench.agent.assign, [TASK]):
        receive(sent)
        await bench.agent.reconcile(1)
        assert list(bench.tasks.requests) == prepared


async def test_saved_assignment_keeps_running_tasks_but_starts_and_reports_nothing(tmp_path: Path) -> None:
    bench, waiting = Bench(tmp_path / "endpoints.json"), task(meta=types.Meta(id="w" * 25))
    bench.tasks.becomes(TASK, types.TASK_STATE_RUNNING)
    saved = dispatcher.Assignment(node_id=WORKER, tasks=[task(), waiting])
    bench.agent.resume(saved)
    await bench.agent.reconcile(1)
    assert [each.id for each in bench.kernel.desired[-1].sandboxes] == [TASK]
    assert (bench.tasks.specs, bench.reports.qsize()) == ({}, 0)
    assert [each.task.meta.id for each in bench.agent.own_tasks()] == [TASK, "w" * 25]
    bench.agent.assign(saved)
    await bench.agent.reconcile(2)
    assert (list(bench.tasks.specs), bench.reports.qsize()) == (["w" * 25], 1)


async def test_saved_assignment_keeps_all_sandboxes_until_the_engine_has_answered(tmp_path: Path) -> None:
    bench = Bench(tmp_path / "endpoints.json")
    bench.tasks.ready = False
    bench.agent.resume(dispatcher.Assignment(node_id=WORKER, tasks=[task()]))
    await bench.agent.reconcile(1)
    assert ([each.id for each in bench.kernel.desired[-1].sandboxes], bench.tasks.specs) == ([TASK], {})


async def test_task_is_a_last_resort_backend_until_the_engine_has_answered(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    bench, saved = Bench(tmp_path / "endpoints.json"), assigned(task(NET))
    saved.networks[0].services.add(id="s" * 16 + TASK[-9:], name="web")
    announced, publish = list[list[tuple[bool, bool]]](), bench.gossip.publish

    def record(network_id: str, endpoints: Sequence[tuple[Endpoint, bytes]]) -> None:
        announced.append([(each.serving, each.superseded) for each, _ in endpoints])
        publish(network_id, endpoints)

    monkeypatch.setattr(bench.gossip, "publish", record)
    bench.tasks.ready = False
    bench.agent.resume(saved)
    await bench.agent.reconcile(1)
    assert bench.views[TASK].find("web")
    bench.tasks.ready = True
    bench.tasks.becomes(TASK, types.TASK_STATE_RUNNING)
    await bench.agent.reconcile(2)
    assert announced == [[(False, True)], [(True, False)]]


async def test_failing_task_stays_published_and_serves_unless_it_lacks_an_interface(tmp_path: Path) -> None:
    bench = Bench(tmp_path / "endpoints.json")

    async def serving() -> list[bool]:
        await bench.agent.reconcile(1)
        await bench.agent.reconcile(1)
        return [endpoint.serving for endpoint, _ in bench.gossip.published[NET]]

    bench.agent.assign(assigned(task(NET)))
    assert await serving() == [True]
    bench.kernel.failures = {TASK: "no egress"}
    assert await serving() == [True]
    bench.kernel.disconnected = frozenset({TASK})
    assert await serving() == [False]
    bench.kernel.failures, bench.kernel.disconnected = {}, frozenset()
    assert await serving() == [True]


async def test_firewall_is_repaired_without_any_assignment(tmp_path: Path) -> None:
    bench = Bench(tmp_path / "endpoints.json")
    bench.agent.repair()
    await bench.agent.reconcile(1)
    assert (bench.kernel.repair_count, bench.kernel.desired) == (1, [])


async def test_error_names_each_failing_network(tmp_path: Path) -> None:
    bench = Bench(tmp_path / "endpoints.json")
    bench.kernel.failures = {"a": "too wide\nLower it.", "b": "no room"}
    assigned = dispatcher.Assignment(node_id=WORKER)
    for id_ in "abc":
        assigned.networks.add(network=types.Network(meta=types.Meta(id=id_), name=f"net-{id_}"))
    bench.agent.assign(assigned)
    assert await bench.agent.reconcile(1) == "network net-a: too wide. Lower it; network net-b: no room"


@pytest.mark.parametrize("case", ["retired", "shut out"])
async def test_connections_are_reset_when_a_peer_leaves_unless_it_may_be_shut_out(tmp_path, case):
    bench, message, now = Bench(tmp_path / "endpoints.json"), assigned(task(NET)), 1
    bench.gossip.remote = (ENDPOINT,)
    await bench.network.reconcile(split_assignment(message)[0], (), now)
    bench.gossip.remote = bench.gossip.alive = ()
    message.networks[0].ClearField("peers")
    message.networks[0].shut_out.extend([PEER] * (case == "shut out"))
    await bench.network.reconcile(split_assignment(message)[0], (), now)
    assert (bench.network.next_deadline(now) == now + RESET_DELAY_S) == (case != "shut out")
    await bench.network.reconcile(split_assignment(message)[0], (), now + RESET_DELAY_S)
    await bench.network.close()
    assert [each.addresses for each in bench.kernel.reset] == [{str(ENDPOINT.ip)}] * (case == "retired")
