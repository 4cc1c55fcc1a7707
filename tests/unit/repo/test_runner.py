"""The runner of the make targets limits the labs, reports failures, and records where the time goes."""

import os
import subprocess
import sys

import pytest
from tests.support.cpu_time import CpuTime, ProcessTable
from tests.support.parts import Part
from tests.support.runner import run, startable
from tests.support.timeouts import TIMEOUT_S

QUICK = "unit/repo/test_layout.py::test_no_init_file_hides_the_other_roots"
# The kernel reaps the child, as it does a lab's daemons, so the parent's rusage omits it.
UNREAPED = """
import os, signal, time
signal.signal(signal.SIGCHLD, signal.SIG_IGN)
if os.fork() == 0:
    while time.process_time() < 0.3:
        pass
    print(flush=True)
    os.read(0, 1)
    os._exit(0)
try:
    os.wait()
except ChildProcessError:
    print(flush=True)
os.read(0, 1)
"""


@pytest.mark.parametrize(
    ("running", "waiting", "started"),
    [([], [1, 2, 1, 1, 0], [1, 2, 1, 0]), ([3], [2, 1], [1]), ([0], [5, 1, 0], [5, 0]), ([1], [5], [])],
)
def test_parts_start_in_order_while_their_labs_fit(running, waiting, started):
    def parts(labs):
        return [Part("any", "", labs=each) for each in labs]

    assert startable(parts(waiting), parts(running), 4) == parts(started)


@pytest.mark.slow
def test_queued_part_runs_and_empty_part_does_not(tmp_path, capfd):
    parts = [Part("first", QUICK), Part("empty", "no-such-folder"), Part("queued", QUICK)]
    assert run([parts], [], tmp_path, max_labs=1)
    summary = capfd.readouterr().out.splitlines()[-2:]
    assert [line.partition(":")[0] for line in summary] == ["first", "queued"]
    assert (tmp_path / "durations-queued.tsv").read_text().endswith(f"\ttests/{QUICK}\n")


@pytest.mark.slow
def test_part_that_fails_fails_the_target(tmp_path):
    assert not run([[Part("bad", QUICK, options="--no-such-option")]], [], tmp_path)


@pytest.mark.slow
@pytest.mark.parametrize("status", [0, 1])
def test_idle_part_outlasts_its_stage_and_its_result_counts(tmp_path, monkeypatch, status):
    os.mkfifo(pipe := tmp_path / "pipe")
    scripts = {"idle": f"cat {pipe}; exit {status}", "next": f"echo done >{pipe}"}
    monkeypatch.setattr(
        Part, "command", lambda part, _: ["timeout", str(TIMEOUT_S), "sh", "-c", scripts[part.name]]
    )
    stages = [[Part("idle", QUICK, labs=0, is_idle=True)], [Part("next", QUICK)]]
    assert run(stages, [], tmp_path) == (status == 0)


@pytest.mark.slow
def test_cpu_time_includes_a_child_that_nobody_waited_for():
    argv = [sys.executable, "-c", UNREAPED]
    with subprocess.Popen(argv, stdin=subprocess.PIPE, stdout=subprocess.PIPE, bufsize=0) as process:
        cpu = CpuTime(process.pid)
        for _ in ("the child has computed", "the child has ended"):
            process.stdout.readline()
            cpu.sample(ProcessTable())
            process.stdin.write(b"\n")
    assert cpu.seconds() >= 0.25
