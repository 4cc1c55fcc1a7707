"""A task's life, which must be the same as a process and as a container of a real engine."""

import asyncio
from dataclasses import replace
from unittest.mock import AsyncMock, Mock

import pytest
from tests.engine.engine import IMAGE
from tests.engine.test_containers import engine
from tests.support.timeouts import NEVER_S, TIMEOUT_S
from tests.support.waiting import until, until_notified
from tests.unit.worker.orchestrator.process.test_executor import TASK, health, namespace
from tests.unit.worker.orchestrator.process.test_sick_disks import disk, frozen

from swarmnet.api.v1 import dispatcher_pb2 as dispatcher
from swarmnet.api.v1 import types_pb2 as types
from swarmnet.worker.config import RESOLV_CONF
from swarmnet.worker.orchestrator import supervisor
from swarmnet.worker.orchestrator.docker.client import Engine
from swarmnet.worker.orchestrator.docker.containers import EngineContainers
from swarmnet.worker.orchestrator.docker.creation import ContainerFactory
from swarmnet.worker.orchestrator.docker.files import SecretFiles
from swarmnet.worker.orchestrator.docker.records import Records
from swarmnet.worker.orchestrator.executors import Executors
from swarmnet.worker.orchestrator.host_health import HostHealth
from swarmnet.worker.orchestrator.images.images import ImageStore
from swarmnet.worker.orchestrator.process import shutdown, taskdir
from swarmnet.worker.orchestrator.process.executor import Executor
from swarmnet.worker.orchestrator.process.shims import ShimStarter
from swarmnet.worker.orchestrator.task_spec import TaskSpec, has_ended

__all__ = ["disk", "engine", "namespace"]

RUNNING, FAILED, SHUTDOWN = types.TASK_STATE_RUNNING, types.TASK_STATE_FAILED, types.TASK_STATE_SHUTDOWN
UNTIL_TOLD = "echo up; until [ -e /run/flags/end ]; do sleep 0.05; done"


class Node:
    """A worker's executors with one task, which sees the directory `flags` at /run/flags."""

    def __init__(self, engine, folder, namespace, image):
        self.engine, self.namespace, self.image = engine, namespace, image
        self.folder, self.flags = folder / "state", folder / "flags"
        self.folder.mkdir()
        self.flags.mkdir()
        self.changes = asyncio.Event()
        self.position = dispatcher.LogPosition(task_id=TASK, tail=-1)

    async def start_worker(self):
        store = ImageStore(self.folder / "store", self.folder / "images")
        processes = Executor(self.folder, store, (self.folder,), RESOLV_CONF)
        files = SecretFiles(self.folder / "files")
        containers = EngineContainers(
            Engine(self.engine.url), self.folder, files, self.changes.set, self.folder
        )
        self.tasks = Executors(
            processes, store, self.folder, self.changes.set, containers, health=HostHealth()
        )
        await self.tasks.adopt()
        await self.until(lambda: self.tasks.ready)

    async def restart_worker(self):
        await self.tasks.close()
        await self.start_worker()

    def start(self, script, grace_s=0, run_number=0, **options):
        mount = types.Mount(type=types.MOUNT_TYPE_BIND, source=str(self.flags), target="/run/flags")
        spec = TaskSpec(
            TASK, "web.1", "web", "web", self.image, ("sh", "-c", script), (), grace_s, self.namespace
        )
        service_spec = types.ServiceSpec(mounts=[mount], **options)
        self.tasks.start(replace(spec, service_spec=service_spec, run_number=run_number))

    async def run(self, script=UNTIL_TOLD, **options):
        self.start(script, **options)
        await self.reached(RUNNING)
        assert await self.next_lines() == [b"up"]

    @property
    def status(self):
        return self.tasks.statuses()[TASK]

    async def until(self, condition):
        await until_notified(self.changes, condition)

    async def reached(self, state):
        await self.until(lambda: self.status.state == state or has_ended(self.status))
        assert self.status.state == state, self.status
        return self.status

    async def next_lines(self):
        async with asyncio.timeout(TIMEOUT_S):
            while True:
                answer = await self.tasks.read_logs(dispatcher.LogQuestion(tasks=[self.position]))
                (self.position,) = answer.next
                if answer.lines:
                    return [each.data for each in answer.lines]

    def has_processes(self):
        listed = self.engine.docker("ps", "-q", "--filter", "name=web.1")
        return bool(listed.strip()) or taskdir.directory(self.folder, TASK).has_processes()


@pytest.fixture(params=["host", IMAGE], ids=["process", "container"])
async def node(request, engine, tmp_path, namespace):
    node = Node(engine, tmp_path, namespace, request.param)
    await node.start_worker()
    yield node
    (node.flags / "end").touch()
    await node.tasks.forget_all()
    await node.tasks.close()
    assert (taskdir.directories(node.folder), engine.docker("ps", "-aq").split()) == ([], [])


async def test_result_of_a_task_that_ended_without_a_worker_is_the_first_status(node):
    await node.run(f"{UNTIL_TOLD}; exit 7")
    await node.tasks.close()
    (node.flags / "end").touch()
    await until(lambda: not node.has_processes())
    await node.start_worker()
    assert (node.status.state, node.status.exit_code) == (FAILED, 7)
    assert node.status.message == "the command ended with 7"


async def test_adopted_task_keeps_serving_and_stops_gracefully(node):
    await node.run(f"trap 'exit 3' TERM; {UNTIL_TOLD}", grace_s=NEVER_S)
    await node.restart_worker()
    assert node.status.state == RUNNING
    node.tasks.stop(TASK)
    assert node.tasks.claims()[TASK].name == "web.1"
    assert (await node.reached(SHUTDOWN)).exit_code == 3
    assert not node.tasks.claims()


async def test_forgotten_task_is_killed_after_its_grace_period_and_keeps_its_log_for_a_reader(node):
    await node.run(f"trap '' TERM; {UNTIL_TOLD}", grace_s=0.1)
    with node.tasks.keep_log(TASK):
        node.tasks.forget(TASK)
        assert (await node.reached(SHUTDOWN)).exit_code == 137
        node.position.position = 0
        assert await node.next_lines() == [b"up"]
    await node.until(lambda: not node.tasks.statuses())


async def test_stop_before_the_start_runs_nothing(node):
    node.start(UNTIL_TOLD)
    node.tasks.stop(TASK)
    assert (await node.reached(SHUTDOWN)).message == "stopped before it started"
    assert not node.has_processes()


async def test_unhealthy_task_is_withdrawn_and_then_fails(node):
    check = health("echo ill; test ! -e /run/flags/ill", interval=0.1)
    await node.run(f"trap '' TERM; {UNTIL_TOLD}", grace_s=NEVER_S, health=check)
    (node.flags / "ill").touch()
    await node.until(lambda: node.tasks.unhealthy() == {TASK})
    assert node.status.state == RUNNING
    (node.flags / "end").touch()
    assert (await node.reached(FAILED)).message == "unhealthy: ill"


async def test_no_task_starts_during_a_host_shutdown(node):
    await shutdown.stop_tasks(node.folder)
    node.start("true")
    await node.until(lambda: node.status.message == "waiting for its host to shut down")
    await node.restart_worker()
    node.start("true")
    await node.reached(types.TASK_STATE_COMPLETE)


async def test_end_during_a_host_shutdown_is_left_to_the_next_worker(node):
    await node.run(f"{UNTIL_TOLD}; exit 1")
    await shutdown.stop_tasks(node.folder)
    (node.flags / "end").touch()
    await node.until(lambda: node.tasks.has_exited(TASK))
    assert (node.status.state, node.tasks.unhealthy()) == (RUNNING, {TASK})
    await node.restart_worker()
    assert node.status.host_restarted


async def test_unexpected_error_kills_and_fails_the_task(node, monkeypatch):
    await node.run()
    for backend in (Executor, EngineContainers):
        monkeypatch.setattr(backend, "watch", Mock(side_effect=KeyError("surprise")))
    await node.restart_worker()
    assert "KeyError('surprise')" in (await node.reached(FAILED)).message
    assert not node.has_processes()


async def test_disconnected_task_fails_and_can_run_afresh_while_its_reader_continues(node):
    mark = "/tmp/used" if node.image == "host" else "/used"
    script = f"test -e {mark} && exit 9; touch {mark}; {UNTIL_TOLD}"
    await node.run(script)
    node.tasks.fail_disconnected(TASK)
    assert "lost its network" in (await node.reached(FAILED)).message
    await node.tasks.read_logs(dispatcher.LogQuestion(tasks=[node.position]))  # to the end of that run
    await node.run(script)
    await node.restart_worker()
    assert node.status.state == RUNNING
    (node.flags / "end").touch()
    await node.reached(types.TASK_STATE_COMPLETE)


async def test_worker_that_dies_during_a_restart_leaves_the_earlier_end(node, monkeypatch):
    node.start("exit 7")
    end = await node.reached(FAILED)
    with monkeypatch.context() as patch:
        die = Mock(side_effect=asyncio.CancelledError)
        patch.setattr(ShimStarter, "_fork", die)
        patch.setattr(ContainerFactory, "_wait_for_holder", die)
        node.start("true", run_number=1)
        await until(lambda: die.called)
    for _ in range(2):  # the first may have saved the end again
        await node.restart_worker()
        assert (node.status, node.tasks.adopted_run(TASK)) == (end, 0)
    await node.run(run_number=1)
    assert node.tasks.adopted_run(TASK) is None
    await node.tasks.close()
    (node.flags / "end").touch()
    await until(lambda: not node.has_processes())
    await node.start_worker()
    assert (node.status.state, node.tasks.adopted_run(TASK)) == (types.TASK_STATE_COMPLETE, 1)


async def test_next_worker_completes_a_stop(node, monkeypatch):
    await node.run()
    with monkeypatch.context() as patch:
        for backend in (Executor, EngineContainers):
            patch.setattr(backend, "stop", AsyncMock())
        node.tasks.stop(TASK)
        directory, records = taskdir.directory(node.folder, TASK), Records(node.folder)
        await until(lambda: directory.was_stopped() or any(e.was_stopped for e in records.load()[0].values()))
    await node.restart_worker()
    await node.reached(SHUTDOWN)
    await node.run()
    await node.restart_worker()
    (node.flags / "end").touch()
    await node.reached(types.TASK_STATE_COMPLETE)


async def test_stopped_task_on_a_dead_mount_is_unkillable_until_the_thaw(disk, node, monkeypatch):
    monkeypatch.setattr(supervisor, "_TICK_S", 0.05)
    node.flags = disk
    disk.chmod(0o777)
    await node.run("trap '' TERM; echo up; while :; do : > /run/flags/file; done", grace_s=1)
    with frozen(disk):
        node.tasks.stop(TASK)
        await node.until(lambda: node.tasks.unkillable() == {TASK})
        assert node.status.state == RUNNING
    assert not (await node.reached(SHUTDOWN)).unkillable
