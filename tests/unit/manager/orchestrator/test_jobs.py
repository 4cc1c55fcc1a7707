"""Tests of replicated and global jobs."""

import pytest
from tests.support.permissive import trusting_orchestrator
from tests.unit import local_raft as local
from tests.unit.control_api import NO_CONTEXT, FakeManagers, create_service, make_api, make_swarm, named

from swarmnet.api.v1 import control_pb2 as control
from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.errors import FailedPrecondition, InvalidArgument
from swarmnet.core.schema import new_state
from swarmnet.core.store.state import State
from swarmnet.core.text.timestamps import duration
from swarmnet.manager.control.servicer import Control
from swarmnet.manager.orchestrator import allocator, reaper, scheduler
from swarmnet.manager.store import Store

ALL = (
    trusting_orchestrator().plan,
    allocator.Allocator().plan,
    scheduler.Scheduler().plan,
    reaper.Reaper().plan,
)
COMPLETE, FAILED = types.TASK_STATE_COMPLETE, types.TASK_STATE_FAILED


def swarm(mode: str, **fields: object) -> State:
    """Return a settled swarm with three workers and one job."""
    job = local.service("job", 0)
    job.spec.MergeFrom(types.ServiceSpec(mode=types.ServiceMode.Value(f"SERVICE_MODE_{mode}_JOB"), **fields))  # type: ignore[arg-type]
    job.spec.restart.condition = types.RESTART_CONDITION_ON_FAILURE
    state = new_state()
    local.fill(state, *(local.node(f"w{n}", n) for n in (1, 2, 3)), job)
    local.settle(state, *ALL)
    return state


def running(state: State) -> dict[int | str, types.Task]:
    """Return the job's unfinished tasks that should run, by slot or node."""
    tasks = (task for task in local.tasks(state) if task.desired_state == types.TASK_STATE_RUNNING)
    return {
        task.slot or task.node_id: task for task in tasks if task.state < COMPLETE and task.spec.name != "web"
    }


def end(
    state: State, slot: int | str, how: types.TaskState.ValueType = COMPLETE, now: float = local.NOW
) -> None:
    local.report(state, running(state)[slot].meta.id, how)
    local.settle(state, *ALL, now=now)


def test_replicated_job_respects_max_concurrent_until_all_complete() -> None:
    state = swarm("REPLICATED", replicas=3, max_concurrent=2)
    assert sorted(running(state)) == [1, 2]
    end(state, 2)
    assert sorted(running(state)) == [1, 3]
    end(state, 3)
    end(state, 1)
    assert running(state) == {}
    local.edit(state, types.Node, "node-w1", lambda node: setattr(node, "state", types.NODE_STATE_DOWN))
    local.settle(state, *ALL)
    assert running(state) == {}  # completions on a lost node still count


def test_failing_slot_stays_active_until_restarts_are_exhausted() -> None:
    policy = types.RestartPolicy(max_attempts=1, delay=duration(0))
    state = swarm("REPLICATED", replicas=2, max_concurrent=1, restart=policy)
    end(state, 1, FAILED)
    assert sorted(running(state)) == [1]
    end(state, 1, FAILED)
    assert sorted(running(state)) == [2]
    end(state, 2)
    assert running(state) == {}


def test_global_job_completes_once_per_node_including_new_nodes() -> None:
    state = swarm("GLOBAL", constraints=["node.hostname!=w3"])
    assert sorted(map(str, running(state))) == ["node-w1", "node-w2"]
    end(state, "node-w1")
    for availability in (types.AVAILABILITY_DRAIN, types.AVAILABILITY_ACTIVE):
        local.edit(
            state, types.Node, "node-w1", lambda node, a=availability: setattr(node, "availability", a)
        )  # type: ignore[misc]
        local.settle(state, *ALL)
    assert sorted(map(str, running(state))) == ["node-w2"]
    local.put(state, local.node("w4", 4))
    local.settle(state, *ALL)
    assert sorted(map(str, running(state))) == ["node-w2", "node-w4"]


@pytest.fixture
def store() -> Store:
    return make_swarm()


@pytest.fixture
def api(store: Store) -> Control:
    return make_api(store, FakeManagers())


JOB = types.SERVICE_MODE_REPLICATED_JOB


async def counts(api: Control) -> tuple[int, int, int]:
    view = await api.GetService(control.GetRequest(ref="new"), NO_CONTEXT)
    return view.running, view.desired, view.completed


async def test_update_reruns_the_job(api: Control, store: Store) -> None:
    await create_service(mode=JOB, replicas=3, max_concurrent=1)(api)
    local.settle(store.state, *ALL)
    end(store.state, 1)
    assert await counts(api) == (0, 1, 1)
    service = (await api.GetService(control.GetRequest(ref="new"), NO_CONTEXT)).service
    assert service.run_at.seconds
    await api.UpdateService(control.UpdateServiceRequest(ref="new", spec=service.spec), NO_CONTEXT)
    assert await counts(api) == (0, 1, 1)  # the spec did not change
    service.spec.force_update += 1
    await api.UpdateService(control.UpdateServiceRequest(ref="new", spec=service.spec), NO_CONTEXT)
    local.settle(store.state, *ALL)
    assert (await counts(api), sorted(running(store.state))) == ((0, 1, 0), [1])
    await named("ScaleService", "new", replicas=1)(api)
    local.settle(store.state, *ALL)
    end(store.state, 1)
    assert (await counts(api), running(store.state)) == ((0, 0, 1), {})
    with pytest.raises(FailedPrecondition, match="new is a job"):
        await named("RollbackService", "new")(api)


@pytest.mark.parametrize(
    ("mode", "fields"), [(JOB, {"replicas": 1}), (types.SERVICE_MODE_GLOBAL_JOB, {"replicas": 0})]
)
async def test_task_that_completes_while_stopping_counts_as_done(
    api: Control, store: Store, mode: types.ServiceMode.ValueType, fields: dict[str, int]
) -> None:
    """The task completes before its drained node sees the stop request, so its replacement must not start."""
    await create_service(mode=mode, **fields)(api)
    local.settle(store.state, *ALL)
    task = next(iter(running(store.state).values()))
    before = len(running(store.state))
    for availability in (types.AVAILABILITY_DRAIN, types.AVAILABILITY_ACTIVE):
        local.edit(
            store.state,
            types.Node,
            task.node_id,
            lambda node, a=availability: setattr(node, "availability", a),  # type: ignore[misc]
        )
        local.settle(store.state, *ALL)
    assert len(running(store.state)) == before  # includes the waiting replacement
    local.report(store.state, task.meta.id, COMPLETE)
    local.settle(store.state, *ALL)
    assert len(running(store.state)) == before - 1
    assert await counts(api) == (0, before - 1, 1)


async def test_options_that_do_not_apply_to_the_mode_are_refused(api: Control) -> None:
    with pytest.raises(InvalidArgument, match="a job has no update policy"):
        await create_service(mode=JOB, update=types.UpdatePolicy(parallelism=2))(api)
    with pytest.raises(InvalidArgument, match="max-concurrent can only be used with replicated-job"):
        await create_service(max_concurrent=2)(api)
    with pytest.raises(InvalidArgument, match="replicas can only be used"):
        await create_service(mode=types.SERVICE_MODE_GLOBAL_JOB, replicas=2)(api)


async def test_global_job_does_not_wait_for_a_node_that_was_drained_by_force(api, store):
    await create_service(mode=types.SERVICE_MODE_GLOBAL_JOB, replicas=0)(api)
    local.settle(store.state, *ALL)
    drained, *others = running(store.state)
    for each in others:
        end(store.state, each)
    for availability, wanted in ((types.AVAILABILITY_DRAIN, 0), (types.AVAILABILITY_ACTIVE, 1)):
        request = control.UpdateNodeRequest(ref=drained, availability=availability, force=not wanted)
        await api.UpdateNode(request, NO_CONTEXT)
        local.settle(store.state, *ALL)
        assert await counts(api) == (0, wanted, len(others))
