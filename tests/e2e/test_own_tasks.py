"""`ps`, `logs`, `exec`, `info` and `doctor` for a node's own tasks, while the only manager is away."""

import json
import os
import shlex
import subprocess

import pytest
from tests.e2e.cli import run_cli
from tests.e2e.labs import SWARMNET, Swarm, run_dir
from tests.e2e.terminal import Terminal
from tests.support.timeouts import TIMEOUT_S
from tests.support.waiting import eventually

from swarmnet.api.v1.control_pb2 import ListTasksRequest
from swarmnet.client.blocking import BlockingClient
from swarmnet.core.errors import NotAManager
from swarmnet.lab import running

TALK = "host sh -c 'echo one; echo two; mkfifo /tmp/say; while :; do cat /tmp/say; done'"


def run(lab, host, line, /, **settings):
    return run_cli(tuple(shlex.split(line)), run_dir=run_dir(lab, host), context="default", **settings)


def ask(lab, host, line, /, **settings):
    result = run(lab, host, line, **settings)
    assert result.status == 0, result.err
    return result.out


def refusal(lab, host, line):
    result = run(lab, host, line)
    assert (result.status, result.out) == (1, ""), result.err
    return result.err


@pytest.fixture(scope="module")
def lab(tmp_path_factory):
    """A lab whose workers, on m1 and w1, restarted after the manager had stopped and `once` had crashed."""
    with running(managers=1, workers=1, with_worker=True, logs=tmp_path_factory.mktemp("logs")) as lab:
        for name, host, restart in (("app", "w1", "any"), ("once", "w1", "none"), ("near", "m1", "any")):
            options = f"--constraint node.hostname=={host} --restart-condition {restart} --restart-delay 1s"
            ask(lab, "m1", f"service create -d --name {name} {options} {TALK}")
        eventually(lambda: ask(lab, "m1", "ps").count("Running") == 6, "the manager lists all tasks")
        eventually(lambda: ask(lab, "m1", "logs").count("two") == 3, "the tasks have written")
        (once,) = Swarm(lab).running_tasks("once")
        ask(lab, "m1", "swarm update --autolock")
        lab.stop("m1")
        Swarm(lab).kill_task(once)
        for host in ("m1", "w1"):
            lab.kill(host, daemon="worker")
            lab.start(host, daemon="worker")
        eventually(lambda: "Failed" in ask(lab, "w1", "ps -a"), "the worker sees the crash")
        yield lab


def test_ps_lists_only_the_nodes_tasks_and_says_so(lab):
    result = run(lab, "w1", "ps --format json")
    row = json.loads(result.out)
    assert (row["Name"], row["Node"], row["CurrentState"].split()[0]) == ("app.1", "w1", "Running")
    assert "only the tasks of this node" in result.err
    assert "Ended tasks are not shown (1)" in result.err
    assert "its --restart-condition does not allow it" in run(lab, "w1", "ps -a").err
    assert ask(lab, "w1", "ps -a -f name=once --format {{.CurrentState}}") == "Failed\n"  # with no stale time
    assert ask(lab, "w1", "ps -a -f node=self --format {{.Name}}:{{.ExitCode}}") == "app.1:0\nonce.1:137\n"
    assert ask(lab, "w1", "ps --local -q", host="unix:///nowhere") == row["ID"] + "\n"


def test_logs_select_tasks_and_lines(lab):
    assert ask(lab, "w1", "logs once") == "once.1 | one\nonce.1 | two\n"
    short_id = ask(lab, "w1", "ps -aq -f name=once")
    assert ask(lab, "w1", f"logs --tail 1 --no-log-prefix once.1 {short_id}") == "two\n"
    assert ask(lab, "w1", "logs --since 2100-01-01T00:00:00Z") == ""
    assert {line.split()[0] for line in ask(lab, "w1", "logs").splitlines()} == {"app.1", "once.1"}


def test_followed_logs_continue_after_a_restart_in_place(lab):
    task = json.loads(ask(lab, "w1", "ps --no-trunc --format json"))
    with Terminal(run_dir(lab, "w1"), "logs", "-f", "app", rows=30, columns=100) as terminal:
        terminal.expect("app.1 | two")
        ask(lab, "w1", "exec -d app.1 sh -c 'echo unread; echo three >/tmp/say'")
        terminal.expect("app.1 | three")
        Swarm(lab).kill_task(task)
        terminal.expect("app.1 | two")
    eventually(lambda: run(lab, "w1", "exec app.1 true").status == 0, "the task runs again")
    assert "app.1: restarted " in run(lab, "w1", "ps").err


def test_exec_relays_pipes_and_is_logged_without_secrets(lab):
    script = "cat; echo $KEY $PWD $(id -u) >&2; exit 4 # hunter2"
    done = subprocess.run(
        [SWARMNET, "exec", "-i", "-e", "KEY=hunter2", "-w", "/proc", "-u", "7", "app.1", "sh", "-c", script],
        input=bytes(3_000_000),
        env={**os.environ, "SWARMNET_RUN_DIR": run_dir(lab, "w1"), "SWARMNET_CONTEXT": "default"},
        capture_output=True,
        timeout=TIMEOUT_S,
        check=False,
    )
    assert (done.returncode, len(done.stdout), done.stderr) == (4, 3_000_000, b"hunter2 /proc 7\n")
    log = lab.logs / "w1.log"
    eventually(lambda: "name=app.1 program=sh user=7" in log.read_text(), "the exec is logged")
    assert "hunter2" not in log.read_text()


def test_exec_has_a_terminal_that_hangs_up_with_its_client(lab):
    with Terminal(run_dir(lab, "w1"), "exec", "-it", "app.1", "sh", rows=30, columns=100) as terminal:
        terminal.type("stty size; exec yes\n")
        terminal.expect("30 100\r\ny\r\n")
    programs = "exec app.1 sh -c 'cat /proc/*/comm; true'"
    eventually(lambda: "yes" not in ask(lab, "w1", programs), "the command has ended")
    assert "Traceback" not in (lab.logs / "w1.log").read_text()


@pytest.mark.parametrize(
    ("line", "expected"),
    [
        ("logs app near", "no such task or service on this node: near"),
        ("exec near.1 true", "no such running task on this node: near.1"),
        ("exec once.1 true", "no such running task on this node: once.1"),
        ("exec '' true", "no such running task"),
        ("-H unix:///nowhere ps --local", "conflicting options"),
        ("-H unix:///nowhere ps", "Cannot connect to the swarmnet manager"),
        ("-H unix://{socket} ps", "not a swarm manager"),
        ("service ps app", "not a swarm manager"),
        ("service logs app", "not a swarm manager"),
    ],
)
def test_worker_refuses_what_it_cannot_answer(lab, line, expected):
    assert expected in refusal(lab, "w1", line.format(socket=lab.socket("w1")))


def test_workers_socket_is_for_root_and_refuses_the_control_api(lab):
    assert lab.socket("w1").stat().st_mode & 0o777 == 0o600
    with BlockingClient([f"unix://{lab.socket('w1')}"]) as client, pytest.raises(NotAManager):
        client.ListTasks(ListTasksRequest())


def test_info_and_doctor_name_the_tasks_that_are_down(lab):
    info, doctor = ask(lab, "w1", "info"), lab.run("w1", ["swarmnet", "doctor"]).stdout
    assert "once.1 (failed: " in info
    assert "once.1 is down (failed: " in doctor
    for text in (info, doctor):
        assert "may be stopped or locked" in text
        assert "app.1" not in text


def test_managers_host_needs_the_option_while_stopped_or_locked(lab):
    def check(reason):
        for command, rest in (("ps", ""), ("logs", "near"), ("exec", "near.1 printenv SWARMNET_TASK_NAME")):
            error = refusal(lab, "m1", f"{command} {rest}")
            assert reason in error
            assert "--local" in error
            assert "near.1" in ask(lab, "m1", f"{command} --local {rest}")

    check("Is swarmnet-manager running?")
    lab.start("m1")
    check("needs to be unlocked")


def test_manager_daemon_outside_a_swarm_does_not_need_the_option(lab):
    lab.start("w1", daemon="manager")
    assert "app.1" in ask(lab, "w1", "ps")
    lab.stop("w1", daemon="manager")


def test_rebooted_worker_does_not_claim_to_have_no_tasks(lab):
    lab.power_off("w1")
    lab.boot("w1")
    assert "waiting for a manager" in refusal(lab, "w1", "ps")
