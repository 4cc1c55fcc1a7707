"""A task's log gets the CPU time that the task leaves of its limit."""

import subprocess
import sys
from pathlib import Path

import pytest
from tests.support.timeouts import TIMEOUT_S

from swarmnet.worker.orchestrator.shim import tasklog
from swarmnet.worker.orchestrator.shim.log_pace import Budget


def log_share(cpus: float, task_share: float, batch_s: float, idle_s: float = 0) -> float:
    """Return the part of the limit that an endless log gets in a minute, beside a task with `task_share`."""
    budget, now, log_s = Budget(cpus, -idle_s, 0, 0), 0.0, 0.0
    while now < 60:
        if budget.is_due(log_s) and (pause_s := budget.pause_s(now, log_s, now * cpus * task_share)):
            now += pause_s
        else:
            now, log_s = now + batch_s, log_s + batch_s
    return log_s / now / cpus


@pytest.mark.parametrize("batch_s", [0.0004, 0.02])
@pytest.mark.parametrize("cpus", [0.05, 0.5])
@pytest.mark.parametrize(("task_share", "expected"), [(0, 1), (0.6, 0.4), (1, 0.1)])
def test_log_gets_the_rest_of_the_limit_and_at_least_a_tenth(
    cpus: float, task_share: float, expected: float, batch_s: float
) -> None:
    assert log_share(cpus, task_share, batch_s) == pytest.approx(expected, abs=0.03)


def test_idle_time_is_not_saved_up() -> None:
    assert log_share(0.05, 0, 0.002, idle_s=3600) == pytest.approx(1, abs=0.03)


def test_log_within_the_limit_never_waits() -> None:
    budget = Budget(0.5, 0, 0, 0)
    assert not any(budget.pause_s(now, 0.1 * now, 0.3 * now) for now in range(1, 100))


PAUSED_SHIM = """
import os, signal, sys
from swarmnet.worker.orchestrator.shim import supervision, tasklog

class Exhausted:
    def pause_s(self):
        return 3600

signal.pthread_sigmask(signal.SIG_BLOCK, supervision.WAITED_FOR)
output, reports = os.pipe(), os.pipe()
if (task := os.fork()) == 0:
    os.write(output[1], b"held back\\n")
    os.write(reports[1], supervision.HEALTHY + b"\\n")
    signal.sigwait([signal.SIGTERM])
    os.write(output[1], b"more than the pipe holds\\n" * 10_000)
    os._exit(7)

def healthy():
    assert not tasklog.segments(sys.argv[1])
    os.kill(os.getpid(), signal.SIGTERM)

pipes = {output[0]: "o", reports[0]: supervision.REPORTS}
log = tasklog.Writer(sys.argv[1], link_prefix="", attributes="", hold="")
shim = supervision.Supervisor(task, 3600, log, pipes, pace=Exhausted(), healthy=healthy, starting=print)
sys.exit(shim.run())
"""


def test_paused_log_holds_up_neither_health_reports_nor_the_stop(tmp_path: Path) -> None:
    shim = subprocess.run([sys.executable, "-c", PAUSED_SHIM, tmp_path], timeout=TIMEOUT_S, check=False)
    assert shim.returncode == 7
    assert len(tasklog.read(str(tmp_path), 0)[0]) == 10_001
