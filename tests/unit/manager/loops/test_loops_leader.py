"""Running control loops: wake-ups by changes and by time, recovery from errors, and all loops together."""

import asyncio
import time
from collections.abc import AsyncIterator, Callable

import pytest
from structlog.testing import capture_logs
from tests.support.permissive import SoundUplink, ignore
from tests.support.timeouts import NEVER_S, TIMEOUT_S
from tests.unit import local_raft as local
from tests.unit.obedient_worker import ObedientWorker

from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.errors import NoLeader, NotLeader, OutcomeUnknown
from swarmnet.core.network.keys import rotation
from swarmnet.core.network.keys.derivation import GOSSIP_SCOPE
from swarmnet.core.schema import new_state
from swarmnet.core.store.state import Transaction
from swarmnet.manager.cluster.cluster_version import VersionMonitor
from swarmnet.manager.cluster.role_manager import RoleManager
from swarmnet.manager.cluster.root_rotation import Callers
from swarmnet.manager.dispatcher.service import DispatcherService
from swarmnet.manager.leader import Leader, keep_running
from swarmnet.manager.loops import loop as loop_module
from swarmnet.manager.loops.loop import AGAIN, Loop
from swarmnet.manager.network.keymanager import request_rotation
from swarmnet.manager.raft.member import Member
from swarmnet.manager.store import Store

KINDS = (types.Cluster, types.Node, types.Network, types.Service, types.Task, types.KeyScope)


@pytest.fixture(autouse=True)
def _no_pauses(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(loop_module, "_FIRST_PAUSE_S", 0.001)


def make_store() -> tuple[Store, local.LocalRaft]:
    store = Store(new_state(), lambda: local.NOW)
    raft = local.LocalRaft(store)
    store.attach(raft)
    return store, raft


class Passes:
    """A plan that counts its passes, raises or returns what the test sets, and can be awaited."""

    def __init__(self) -> None:
        self.count = 0
        self.due: float | None = None
        self.errors: list[Exception] = []
        self._passed = asyncio.Event()

    def plan(self, transaction: Transaction, now: float) -> float | None:
        self.count += 1
        self._passed.set()
        if self.errors:
            raise self.errors.pop(0)
        return self.due

    async def reach(self, count: int) -> None:
        async with asyncio.timeout(TIMEOUT_S):
            while self.count < count:
                self._passed.clear()
                await self._passed.wait()


@pytest.fixture
async def running() -> AsyncIterator[Callable[[Loop], asyncio.Task[None]]]:
    tasks: list[asyncio.Task[None]] = []

    def run(loop: Loop) -> asyncio.Task[None]:
        tasks.append(asyncio.create_task(loop.run()))
        return tasks[-1]

    yield run
    for task in tasks:
        task.cancel()
    await asyncio.gather(*tasks, return_exceptions=True)


Run = Callable[[Loop], asyncio.Task[None]]


async def test_a_loop_plans_at_start_on_a_change_and_when_woken(running: Run) -> None:
    store, _ = make_store()
    passes = Passes()
    loop = Loop("test", store, (types.Node,), passes.plan, lambda: local.NOW)
    running(loop)
    await passes.reach(1)
    await store.transact(lambda t: t.put(local.node("w1", 1)))
    await passes.reach(2)
    await store.transact(lambda t: t.put(local.network("other kind")))
    loop.wake()
    await passes.reach(3)
    await asyncio.sleep(0)
    assert passes.count == 3


async def test_loops_that_start_together_plan_in_separate_iterations(running: Run) -> None:
    store, _ = make_store()
    turns: list[int] = [0]
    planned: list[int] = []

    async def count() -> None:
        while len(planned) < 5:
            turns[0] += 1
            await asyncio.sleep(0)

    for number in range(5):
        running(Loop(f"{number}", store, (types.Node,), lambda *_: planned.append(turns[0])))
    async with asyncio.timeout(TIMEOUT_S):
        await count()
    assert len(set(planned)) == 5


async def test_loop_plans_again_at_the_returned_time(running: Run) -> None:
    store, _ = make_store()
    passes = Passes()
    passes.due = local.NOW - 1
    running(Loop("test", store, (types.Node,), passes.plan, lambda: local.NOW))
    await passes.reach(3)


async def test_a_clock_that_is_set_back_while_a_loop_waits_does_not_keep_it_waiting(
    running: Run, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(loop_module, "_LONGEST_WAIT_S", NEVER_S)
    store, _ = make_store()
    wall, passes = [local.NOW], Passes()
    passes.due = local.NOW + 0.05
    running(Loop("test", store, (types.Node,), passes.plan, lambda: wall[0]))
    await passes.reach(1)
    wall[0] -= 3600
    passes.due = None
    await passes.reach(2)


async def test_loop_continues_after_again_and_misses_no_change(running: Run) -> None:
    store, _ = make_store()
    passes = Passes()
    passes.due = AGAIN
    running(Loop("test", store, (types.Node,), passes.plan, lambda: local.NOW))
    await passes.reach(3)
    await store.transact(lambda t: t.put(local.node("w1", 1)))
    await passes.reach(passes.count + 1)
    passes.due, count = None, passes.count
    await passes.reach(count + 2)  # the last one is for the change


async def test_a_loop_survives_errors_of_its_plan_and_of_raft(running: Run) -> None:
    store, raft = make_store()
    raft.failures = [NoLeader(), OutcomeUnknown("no majority answered in time")]
    errors: list[Exception] = [ValueError("a defect")]

    def plan(transaction: Transaction, now: float) -> float | None:
        if errors:
            raise errors.pop()
        if transaction.get(types.Node, "node-w1") is None:
            transaction.put(local.node("w1", 1))
        return None

    with store.subscribe(types.Node) as changes:
        running(Loop("test", store, (types.Node,), plan, lambda: local.NOW))
        async with asyncio.timeout(TIMEOUT_S):
            await changes.next()
    assert errors == raft.failures == []


async def test_a_loop_ends_when_another_manager_leads(running: Run) -> None:
    store, _ = make_store()
    passes = Passes()
    passes.errors = [NotLeader("m2 leads")]
    async with asyncio.timeout(TIMEOUT_S):
        await running(Loop("test", store, (types.Node,), passes.plan, lambda: local.NOW))
    assert passes.count == 1


class FailingRunner:
    """A runner that raises in its first run, returns in its second, and keeps running in its third."""

    name = "mortal"

    def __init__(self) -> None:
        self.runs = 0
        self.third = asyncio.Event()

    async def run(self) -> None:
        self.runs += 1
        if self.runs == 1:
            raise ValueError("a defect")
        if self.runs == 3:
            self.third.set()
            await asyncio.Event().wait()


async def test_runner_that_ends_is_restarted() -> None:
    runner = FailingRunner()
    keeper = asyncio.create_task(keep_running(runner, pause_s=0))
    async with asyncio.timeout(TIMEOUT_S):
        await runner.third.wait()
    keeper.cancel()
    await asyncio.gather(keeper, return_exceptions=True)
    assert runner.runs == 3


class NoManagers:
    """A Raft membership for a swarm in which no node changes its role."""

    def members(self) -> dict[str, Member]:
        return {}

    def reachable(self, node_id: str) -> bool:
        raise NotImplementedError

    async def remove(self, node_id: str) -> None:
        raise NotImplementedError


class Swarm:
    """A leader with all its loops, and obedient workers."""

    def __init__(self) -> None:
        self.store, self.raft = make_store()
        self.now = local.NOW
        self.service = DispatcherService(
            self.store, lambda: (), refused=ignore, monotonic=time.monotonic, uplink=SoundUplink()
        )
        roles = RoleManager(self.store, NoManagers(), "node-m1")
        self.leader = Leader(
            self.store,
            self.service,
            roles,
            VersionMonitor(lambda _: None),
            lambda: self.now,
            callers=Callers(tuple),
            managers=NoManagers(),
        )
        nodes = [
            types.Node(meta=types.Meta(id=f"node-w{n}"), role=types.ROLE_WORKER, index=n) for n in (1, 2, 3)
        ]
        local.fill(self.store.state, *nodes, local.network("net"))
        self.workers: list[ObedientWorker] = []

    async def start(self, *, obey: bool = True) -> None:
        await self.leader.start()
        self.workers = [ObedientWorker(self.service, f"w{n}", n, obeys=obey) for n in (1, 2, 3)]
        for worker in self.workers:
            await worker.until(lambda a: True)

    async def stop(self) -> None:
        await self.leader.stop()
        await asyncio.gather(*(worker.session for worker in self.workers), return_exceptions=True)

    async def until(self, holds: Callable[[], bool]) -> None:
        with self.store.subscribe(*KINDS) as changes:
            async with asyncio.timeout(TIMEOUT_S):
                while not holds():
                    await changes.next()

    def running(self) -> list[types.Task]:
        return [t for t in local.tasks(self.store.state) if t.state == types.TASK_STATE_RUNNING]

    def phases(self) -> set[int]:
        return {scope.phase for scope in self.store.state.all(types.KeyScope)}

    def epochs(self, scope_id: str) -> list[int]:
        scope = self.store.state.get(types.KeyScope, scope_id)
        return [epoch.number for epoch in scope.epochs] if scope is not None else []


@pytest.fixture
async def swarm() -> AsyncIterator[Swarm]:
    made = Swarm()
    yield made
    await made.stop()


async def test_a_service_runs_everywhere_without_waiting_for_a_timer(
    swarm: Swarm, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(Loop, "_wait", lambda _loop, changes, _due: changes.next())
    await swarm.start()
    # The new leader may still be raising the cluster version.
    with swarm.store.subscribe(*(kind for kind in KINDS if kind is not types.Cluster)) as changes:
        await swarm.store.transact(lambda t: t.put(local.service("web", 3, ["net-net"])))
        await swarm.until(lambda: len(swarm.running()) == 3)
        writes = changes.take()
    assert {t.node_id for t in swarm.running()} == {"node-w1", "node-w2", "node-w3"}
    assert sum(write.kind is types.Service for write in writes) == 2  # created, then given its address

    def commits(state: int) -> list[int]:
        return [write.index for write in writes if write.kind is types.Task and write.new.state == state]

    for state in types.TASK_STATE_NEW, types.TASK_STATE_PENDING, types.TASK_STATE_ASSIGNED:
        first, second, third = commits(state)
        assert first == second == third
    # The workers' reports share a commit only if they arrive together.
    assert len(commits(types.TASK_STATE_RUNNING)) == 3
    assert len(writes) == 2 + 4 * 3  # the service, and four states of three tasks


async def test_keys_rotate_through_all_steps_by_the_workers_acknowledgements(swarm: Swarm) -> None:
    await swarm.start()
    await swarm.store.transact(lambda t: t.put(local.service("web", 3, ["net-net"])))
    await swarm.until(lambda: len(swarm.running()) == 3)
    await swarm.store.transact(lambda t: request_rotation(t, ["net-net", GOSSIP_SCOPE], "requested"))
    await swarm.until(lambda: swarm.phases() == {rotation.RETIRE})
    swarm.now += 10
    swarm.workers[0].acknowledge()
    await swarm.until(lambda: swarm.phases() == {rotation.STABLE})
    assert swarm.epochs("net-net") == swarm.epochs(GOSSIP_SCOPE) == [2]
    for worker in swarm.workers:
        await worker.until(lambda a: all([e.number for e in k.epochs] == [2] for k in a.keys))


async def test_a_rotation_goes_on_under_the_next_leader(swarm: Swarm) -> None:
    await swarm.start(obey=False)
    await swarm.store.transact(lambda t: request_rotation(t, [GOSSIP_SCOPE], "requested"))
    await swarm.until(lambda: rotation.PREPARE in swarm.phases())
    await swarm.stop()
    await swarm.start()
    await swarm.until(lambda: rotation.RETIRE in swarm.phases())


async def test_a_worker_that_leaves_is_replaced_and_its_networks_rekeyed(swarm: Swarm) -> None:
    await swarm.start()
    await swarm.store.transact(lambda t: t.put(local.service("web", 3, ["net-net"])))
    await swarm.until(lambda: len(swarm.running()) == 3)
    swarm.workers[0].say(leave={})
    await swarm.until(lambda: swarm.epochs("net-net") == swarm.epochs(GOSSIP_SCOPE) == [1, 2])
    await swarm.until(lambda: len(swarm.running()) == 3)
    assert {t.node_id for t in swarm.running()} == {"node-w2", "node-w3"}


async def test_stepping_down_stops_all_loops_and_sessions(swarm: Swarm) -> None:
    await swarm.start()
    before = len(asyncio.all_tasks())
    await swarm.leader.stop()
    for worker in swarm.workers:
        with pytest.raises(NotLeader):
            await worker.ended()
    index = swarm.store.state.index
    await swarm.store.transact(lambda t: t.put(local.service("web", 3)))
    for _ in range(10):
        await asyncio.sleep(0)
    assert swarm.store.state.index == index + 1
    assert len(asyncio.all_tasks()) < before


async def test_slow_consensus_is_a_warning_and_only_a_bug_is_an_error() -> None:
    passes = Passes()
    passes.errors = [OutcomeUnknown("late"), NoLeader("none"), KeyError("bug"), NotLeader("deposed")]
    with capture_logs() as logs:
        await asyncio.wait_for(Loop("test", make_store()[0], KINDS, passes.plan).run(), TIMEOUT_S)
    assert [each["log_level"] for each in logs if "retry_in_s" in each] == ["warning", "warning", "error"]
