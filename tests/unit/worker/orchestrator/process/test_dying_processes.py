"""A killed task counts as stuck only while none of its processes waits for a CPU."""

import os
import signal
import subprocess

import pytest
from tests.support.waiting import eventually

from swarmnet.worker.orchestrator.process import shim_processes

pytestmark = pytest.mark.slow


@pytest.fixture
def exiting(monkeypatch):
    """Return a set of processes that seem to be in their exit."""
    read, pids = shim_processes._stat, set()

    def stat(pid):
        fields = read(pid)
        if pid in pids:
            fields[shim_processes._FLAGS] = b"%d" % shim_processes._PF_EXITING
        return fields

    monkeypatch.setattr(shim_processes, "_stat", stat)
    return pids


@pytest.fixture
def task():
    """Yield a process that sleeps, and its busy child."""
    script = "(while :; do :; done) & echo $!; exec sleep 1000"
    with subprocess.Popen(["sh", "-c", script], stdout=subprocess.PIPE, process_group=0) as init:
        yield init.pid, int(init.stdout.readline())
        os.killpg(init.pid, signal.SIGKILL)


def test_task_that_needs_only_cpu_time_to_exit_is_not_stuck(task, exiting):
    init, child = task
    exiting.update(task)
    os.kill(child, signal.SIGSTOP)
    eventually(lambda: shim_processes.is_dying(init))
    os.kill(child, signal.SIGCONT)
    assert not shim_processes.is_dying(init)


def test_blocked_init_is_stuck_while_a_child_that_was_not_killed_runs_on(task, exiting):
    init, _ = task
    exiting.add(init)
    eventually(lambda: shim_processes.is_dying(init))
