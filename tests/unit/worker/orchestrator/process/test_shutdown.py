"""`swarmnet-worker --stop-tasks`, with real tasks. tests/vm checks a real shutdown."""

import asyncio
import os
import signal
import sys

import pytest
from tests.support.waiting import until
from tests.unit.worker.orchestrator.process.test_executor import TASK, Bench, _written, bench, namespace

from swarmnet.api.v1 import types_pb2 as types
from swarmnet.worker.orchestrator.process import shutdown, taskdir

pytestmark = pytest.mark.root

__all__ = ["bench", "namespace"]

SLOW_TO_STOP = "trap 'echo TERM' TERM; trap 'sleep 0.2; echo clean; exit' USR1; echo up; sleep 999 & wait"


async def reboot(bench: Bench) -> None:
    bench.executor = bench.make()
    await bench.executor.adopt()


async def test_tasks_get_their_stop_signal_without_a_worker(bench: Bench) -> None:
    bench.start("sh", "-c", SLOW_TO_STOP, stop_signal="SIGUSR1")
    await bench.reached(types.TASK_STATE_RUNNING)
    await _written(bench, "up\n")
    await bench.executor.close()
    worker = [sys.executable, "-m", "swarmnet.worker.main", "--state-dir", str(bench.state_dir)]
    command = await asyncio.create_subprocess_exec(*worker, "--run-dir", str(bench.state_dir), "--stop-tasks")
    assert await command.wait() == 0
    assert bench.log() == "up\nclean\n"
    await reboot(bench)
    assert (await bench.reached(types.TASK_STATE_FAILED)).message == "stopped because its host shut down"
    assert bench.status().host_restarted


async def test_a_task_that_ignores_its_stop_signal_is_killed_after_the_grace_period(bench: Bench) -> None:
    bench.start("sh", "-c", "trap '' TERM; echo up; sleep 999", grace_s=0.2)
    await bench.reached(types.TASK_STATE_RUNNING)
    await _written(bench, "up\n")
    await shutdown.stop_tasks(bench.state_dir)
    last = taskdir.directory(bench.state_dir, TASK).status()
    assert (last.state, last.code) == ("ended", 137)


@pytest.mark.parametrize("number", [signal.SIGKILL, signal.SIGTERM])
@pytest.mark.parametrize("noticed_before", [False, True])
async def test_a_reboot_is_the_cause_unless_the_shim_was_killed_before(
    bench, monkeypatch, number, noticed_before
):
    bench.start("sleep", "999")
    await bench.reached(types.TASK_STATE_RUNNING)
    await bench.executor.close()
    directory = taskdir.directory(bench.state_dir, TASK)
    os.kill(directory.status().pid, number)
    await until(lambda: not directory.has_processes())
    if noticed_before:
        await reboot(bench)
        assert not bench.status().host_restarted
        await bench.executor.close()
    monkeypatch.setattr(taskdir, "boot_id", lambda: b"another")
    await reboot(bench)
    crashed = noticed_before and number == signal.SIGKILL
    assert (bench.status().state, bench.status().host_restarted) == (types.TASK_STATE_FAILED, not crashed)


@pytest.mark.parametrize(
    ("command", "state"), [("true", types.TASK_STATE_COMPLETE), ("false", types.TASK_STATE_FAILED)]
)
async def test_an_earlier_result_is_the_first_status_after_a_reboot(bench, monkeypatch, command, state):
    bench.start(command)
    result = await bench.reached(state)
    await bench.executor.close()
    await shutdown.stop_tasks(bench.state_dir)
    monkeypatch.setattr(taskdir, "boot_id", lambda: b"another")
    await reboot(bench)
    assert bench.status() == result


async def test_an_end_is_held_back_until_the_managers_ask_for_it(bench):
    bench.start("sleep", "999")
    await bench.reached(types.TASK_STATE_RUNNING)
    await shutdown.stop_tasks(bench.state_dir)
    await bench.until(lambda: bench.executor.has_exited(TASK))
    assert bench.status().state == types.TASK_STATE_RUNNING
    bench.executor.stop(TASK)
    await bench.reached(types.TASK_STATE_SHUTDOWN)
