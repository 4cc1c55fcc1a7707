"""A worker's report of its volumes."""

import asyncio
import os

import pytest

from swarmnet.api.v1 import dispatcher_pb2 as dispatcher
from swarmnet.api.v1 import types_pb2 as types
from swarmnet.api.v1.volumes_pb2 import VolumesQuestion
from swarmnet.core.orchestrator.storage import Verdict
from swarmnet.manager.dispatcher.registration import check_size
from swarmnet.worker.orchestrator import volume_watch
from swarmnet.worker.orchestrator.predecessors import Claim
from swarmnet.worker.orchestrator.process.volumes import NamedVolumes
from swarmnet.worker.orchestrator.volume_watch import VolumeWatch


def task(name, volume="data", *, stateful=True, mode=types.SERVICE_MODE_REPLICATED, **mount):
    spec = {"name": name, "stateful": stateful, "mode": mode, "mounts": [{"source": volume, **mount}]}
    return types.Task(meta={"id": name}, service_id=name, slot=1, spec=spec)


class Host:
    """The executors, as far as the watch uses them. `shared` has the sources that are on shared storage."""

    def __init__(self, folder, tasks, *, processes=(), engine=(), state=types.TASK_STATE_RUNNING, shared=()):
        self.names, self.storage, self.volumes = [], self, NamedVolumes(folder / "volumes")
        self.alive = {e.meta.id: Claim.of(f"{e.spec.name}.1", e.service_id, e.spec) for e in tasks}
        self._processes, self._engine, self._state, self._shared = processes, engine, state, shared

    is_engine_out_of_reach = False

    def claims(self):
        return self.alive

    def is_alive(self, task_id):
        return task_id in self.alive and self._state == types.TASK_STATE_RUNNING

    def statuses(self):
        return dict.fromkeys(self.alive, dispatcher.TaskStatus(state=self._state))

    def container_ids(self):
        return self.alive if self._engine else ()

    async def process_volumes(self, used):
        return self._processes or self.volumes.names(used)

    async def engine_copies(self):
        return self._engine and [
            types.VolumeCopy(
                name=name, docker=True, bound=name in self._shared, foreign=True, container="old"
            )
            for name in self._engine
        ]

    async def watch_engine_volumes(self, changed):
        pass

    async def manage_volumes(self, question):
        (self.volumes.folder / question.remove).rmdir()

    async def examine(self, _task_id, mount):
        return Verdict(types.STORAGE_SHARED if mount.source in self._shared else types.STORAGE_OWN)

    found = types.CONTENT_FILES

    async def content(self, _source):
        return self.found

    async def examine_engine_volume(self, name):
        return Verdict(types.STORAGE_SHARED)

    async def oldest_change(self, name, *, docker):
        return min((each.stat().st_mtime for each in (self.volumes.folder / name).iterdir()), default=None)


async def scan(folder, *tasks, images=(), remove="", **host):
    """Return the hello of a worker that has examined its tasks' mounts and scanned its volumes."""
    executors, hello = Host(folder, tasks, **host), dispatcher.Hello(capabilities={"images": images})
    watch = VolumeWatch(folder / "users", executors, lambda: None)
    watch.assigned(tasks)
    if host.get("state") == types.TASK_STATE_COMPLETE:
        watch.assigned([])
    running = asyncio.create_task(watch.run())
    for _ in range(10):  # nothing here waits for a thread or a timer
        await asyncio.sleep(0)
    if remove:
        await watch.manage(VolumesQuestion(remove=remove))
    watch.report(hello.capabilities)
    hello.volumes_in_use.extend(watch.in_use(hello.capabilities.volumes))
    running.cancel()
    await asyncio.wait([running])
    return hello


def missing(hello):
    return [each.name for each in hello.capabilities.volumes.missing]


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
    watch = VolumeWatch(tmp_path / "users", Host(tmp_path, []), lambda: None)
    running = asyncio.create_task(watch.run())
    for count, action in (10, watch.review), (steps, running.cancel), (10, tuple):
        for _ in range(count):
            await asyncio.sleep(0)
        action()
    assert not running.cancel(), "it still runs"


async def test_vanished_volume_is_missing_until_it_has_files_or_a_writer(tmp_path):
    (volume := tmp_path / "volumes/data").mkdir(parents=True)
    await scan(tmp_path, task("db"))
    volume.rmdir()
    assert missing(await scan(tmp_path)) == ["data"]
    volume.mkdir()
    job = task("job", mode=types.SERVICE_MODE_REPLICATED_JOB)
    hello = await scan(tmp_path, job)
    assert (missing(hello), users(hello)) == (["data"], {})
    (volume / "rows").touch()
    hello = await scan(tmp_path, job)
    assert (missing(hello), users(hello)) == ([], {("data", False): ["db"]})
    (volume / "rows").unlink()
    volume.rmdir()
    await scan(tmp_path)
    volume.mkdir()
    assert missing(await scan(tmp_path, task("db"))) == []


async def test_engines_bound_volume_is_examined_before_any_task_uses_it(tmp_path, monkeypatch):
    monkeypatch.setattr(volume_watch, "_PAUSE_S", 0)
    report = (await scan(tmp_path, engine=["external", "plain"], shared=["external"])).capabilities.volumes
    assert [each.name for each in report.copies if each.storage == types.STORAGE_SHARED] == ["external"]
    assert users(await scan(tmp_path, engine=["plain"])) == {("plain", True): []}


@pytest.mark.parametrize("is_original", [True, False])
async def test_volume_with_only_new_files_is_refilled_until_its_writer_starts(tmp_path, is_original):
    (volume := tmp_path / "volumes/data").mkdir(parents=True)
    await scan(tmp_path, task("db"))
    volume.rmdir()
    await scan(tmp_path)
    volume.mkdir()
    (volume / "rows").touch()
    if is_original:
        os.utime(volume / "rows", (0, 0))
    for tasks, is_refilled in ((), not is_original), ((), not is_original), ([task("db")], False):
        assert (await scan(tmp_path, *tasks)).capabilities.volumes.copies[0].refilled == is_refilled


async def test_task_that_a_reboot_has_ended_does_not_change_what_its_mount_was(tmp_path):
    await scan(tmp_path, db := task("db", "/nas", type=types.MOUNT_TYPE_BIND), shared=["/nas"])
    (mount,) = (await scan(tmp_path, db, state=types.TASK_STATE_FAILED)).capabilities.volumes.mounts
    assert mount.storage == types.STORAGE_SHARED


async def test_removed_volume_is_not_missing(tmp_path):
    (tmp_path / "volumes/data").mkdir(parents=True)
    await scan(tmp_path, task("db"))
    assert (await scan(tmp_path, remove="data")).capabilities.volumes == types.VolumeReport()


async def test_report_says_what_each_writable_mount_is_and_who_uses_it(tmp_path):
    bind = {"type": types.MOUNT_TYPE_BIND}
    tasks = task("own", "/own", **bind), task("db", "/nas", **bind), task("web", "external", stateful=False)
    hello = await scan(
        tmp_path, *tasks, task("reader", "/ro", read_only=True, **bind), shared={"/nas", "external"}
    )
    report = hello.capabilities.volumes
    assert {each.users[0].service: each.storage for each in report.mounts} == {
        "own": types.STORAGE_OWN,
        "db": types.STORAGE_SHARED,
        "web": types.STORAGE_SHARED,
    }
    assert [(each.name, each.storage) for each in report.copies] == [("external", types.STORAGE_SHARED)]
    assert [each.task_id for each in report.running] == ["db", "own"]


async def test_stateful_task_is_reported_until_it_has_stopped_also_by_the_next_worker(tmp_path):
    await scan(tmp_path, db := task("db", "/nas", type=types.MOUNT_TYPE_BIND))
    host, capabilities = Host(tmp_path, [db]), types.NodeCapabilities()
    watch = VolumeWatch(tmp_path / "users", host, lambda: watch.report(capabilities))
    watch.assigned([])
    watch.report(capabilities)
    assert [each.task_id for each in capabilities.volumes.running] == ["db"]
    host.alive.clear()
    watch.review()
    assert not capabilities.volumes.running
    running = asyncio.create_task(watch.run())
    await asyncio.sleep(0)
    running.cancel()
    await asyncio.wait([running])


@pytest.mark.parametrize(
    ("at_start", "at_end", "while_running"),
    [
        (types.CONTENT_EMPTY, types.CONTENT_EMPTY, types.CONTENT_FILES),
        (types.CONTENT_EMPTY, types.CONTENT_FILES, types.CONTENT_FILES),
        (types.CONTENT_SINGLE_FILE, types.CONTENT_SINGLE_FILE, types.CONTENT_SINGLE_FILE),
    ],
)
async def test_directory_is_reported_empty_only_after_its_task(tmp_path, at_start, at_end, while_running):
    writer = task("db", "/srv/db", type=types.MOUNT_TYPE_BIND)
    host = Host(tmp_path, [writer])
    watch = VolumeWatch(tmp_path / "users", host, lambda: None)

    async def reported():
        for _ in range(2):  # the first scan starts the look, and the second records it
            await watch._scan()
            await asyncio.sleep(0)
        watch.report(capabilities := types.NodeCapabilities())
        return capabilities.volumes.mounts[0].content

    host.found = at_start
    watch.assigned([writer])
    assert await reported() == while_running
    host.found, host.alive = at_end, {}
    watch.assigned([])
    assert await reported() == at_end
    await watch._writer.close()
