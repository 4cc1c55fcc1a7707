"""A worker's report of its volumes."""

import asyncio
from types import SimpleNamespace
from unittest.mock import AsyncMock

import pytest

from swarmnet.api.v1 import dispatcher_pb2 as dispatcher
from swarmnet.api.v1 import types_pb2 as types
from swarmnet.manager.dispatcher.registration import check_size
from swarmnet.worker.orchestrator import volume_watch
from swarmnet.worker.orchestrator.predecessors import Claim
from swarmnet.worker.orchestrator.process.volumes import NamedVolumes
from swarmnet.worker.orchestrator.volume_watch import VolumeWatch


def task(name, volume="data", *, stateful=True, mode=types.SERVICE_MODE_REPLICATED, **mount):
    spec = {"name": name, "stateful": stateful, "mode": mode, "mounts": [{"source": volume, **mount}]}
    return types.Task(meta={"id": name}, service_id=name, slot=1, spec=spec)


async def scan(folder, *tasks, processes=(), engine=(), images=(), state=types.TASK_STATE_RUNNING):
    """Return the hello of a worker whose scan has changed its report."""

    async def volume_names(used, *, docker):
        return engine if docker else processes or NamedVolumes(folder / "volumes").names(used)

    claims = {each.meta.id: Claim.of(f"{each.spec.name}.1", each.service_id, each.spec) for each in tasks}
    executors = SimpleNamespace(
        names=[],
        statuses=lambda: dict.fromkeys(claims, dispatcher.TaskStatus(state=state)),
        claims=lambda: claims,
        container_ids=lambda: claims if engine else (),
        volume_names=volume_names,
    )
    changed, hello = asyncio.Event(), dispatcher.Hello(capabilities={"images": images})
    watch = VolumeWatch(folder / "users", executors, changed.set)
    watch.assigned(tasks)
    if state == types.TASK_STATE_COMPLETE:
        watch.assigned([])
    running = asyncio.create_task(watch.run())
    await changed.wait()
    watch.report(hello.capabilities)
    hello.volumes_in_use.extend(watch.in_use(hello.capabilities.volumes))
    running.cancel()
    await asyncio.wait([running])
    return hello


def users(hello):
    return {(e.name, e.docker): [user.service for user in e.users] for e in hello.capabilities.volumes.copies}


async def test_record_outlives_its_task_the_worker_and_a_silent_engine(tmp_path):
    guests = task("reader", read_only=True), task("job", mode=types.SERVICE_MODE_REPLICATED_JOB)
    hello = await scan(tmp_path, task("db"), *guests, engine=["data"])
    assert (users(hello), hello.volumes_in_use) == ({("data", True): ["db"]}, ["data"])
    hello = await scan(tmp_path, *guests, processes=["data"], engine=None)
    assert (users(hello), hello.volumes_in_use) == ({("data", True): ["db"], ("data", False): []}, [])
    assert users(await scan(tmp_path)) == {}


async def test_bound_directory_is_reported_although_no_executor_lists_it(tmp_path):
    await scan(tmp_path, task("db", volume_options={"o": "bind", "device": "/srv"}))
    assert users(await scan(tmp_path, processes=["other"]))["data", False] == ["db"]


async def test_empty_volume_is_reported_only_once_a_task_has_started_on_it(tmp_path):
    for path in "data", "filled/rows":
        (tmp_path / "volumes" / path).mkdir(parents=True)
    assert users(await scan(tmp_path, task("db"), state=types.TASK_STATE_REJECTED)) == {("filled", False): []}
    assert users(await scan(tmp_path, task("db")))["data", False] == ["db"]


async def test_task_that_ends_between_two_scans_counts(tmp_path):
    hello = await scan(tmp_path, task("db"), processes=["data"], state=types.TASK_STATE_COMPLETE)
    assert users(hello) == {("data", False): ["db"]}


async def test_damaged_file_costs_only_the_last_users(tmp_path):
    (tmp_path / "users").write_bytes(b"\xff")
    assert users(await scan(tmp_path, processes=["data"])) == {("data", False): []}


async def test_report_fits_beside_many_images_and_keeps_stateful_volumes(tmp_path):
    names = [f"{n:060}" for n in range(3000)]
    tasks = [*(task(f"s{n}", names[n], stateful=False) for n in range(400)), task("db", names[-1])]
    hello = await scan(tmp_path, *tasks, processes=names, images=names[:600])
    check_size(hello)
    assert users(hello)[names[-1], False] == ["db"]
    assert len(users(hello)) + hello.capabilities.volumes.omitted == 3000


@pytest.mark.parametrize("steps", range(6))
async def test_watch_stops_although_a_scan_has_just_become_due(tmp_path, monkeypatch, steps):
    monkeypatch.setattr(volume_watch, "_PAUSE_S", 0)
    executors = SimpleNamespace(
        names=[], statuses=dict, container_ids=tuple, volume_names=AsyncMock(return_value=[])
    )
    watch = VolumeWatch(tmp_path / "users", executors, lambda: None)
    running = asyncio.create_task(watch.run())
    for count, action in (10, watch.review), (steps, running.cancel), (10, tuple):
        for _ in range(count):
            await asyncio.sleep(0)
        action()
    assert not running.cancel(), "it still runs"
