"""A newcomer's first commands, with the usual slips, and `swarmnet run` on the resulting swarm."""

import subprocess
from contextlib import contextmanager

import pytest
from tests.e2e.labs import Swarm, run_cli_on
from tests.support.timeouts import TIMEOUT_S
from tests.support.waiting import eventually

from swarmnet.lab import running


@pytest.fixture(scope="module")
def swarm(tmp_path_factory):
    """Yield a swarm whose first host was initialized without its worker at first."""
    with running(both=True, join=False, managers=2, workers=1, logs=tmp_path_factory.mktemp("logs")) as lab:
        swarm = Swarm(lab)
        swarm.ask("swarm init")
        swarm.ask("network create --opt encrypted secret")
        created = run_cli_on(lab, "m1", "service create -d --name web --network secret host sleep infinity")
        assert (created.status, "ESP" in created.err) == (0, False)
        advice = "swarm init --with-worker"
        eventually(lambda: advice in swarm.ask("service ps --no-trunc web"), "the task names the remedy")
        swarm.ask("service rm web")
        swarm.ask(advice)
        swarm.ask("network create --attachable open")
        yield swarm


@contextmanager
def run(swarm, script, *options):
    """Yield a `swarmnet run` process, and a function that signals it."""
    argv = ["env", "--default-signal", "swarmnet", "run", "--network", "open", *options, "host", "sh", "-c"]
    wrapper = ["sh", "-c", 'echo $$; exec "$@"', "sh"]
    with swarm.lab.popen("m1", [*wrapper, *argv, script], stdout=subprocess.PIPE) as process:
        pid = int(process.stdout.readline())

        def send(name):
            swarm.lab.run("m1", ["sh", "-c", f"kill -{name} {pid}"])

        try:
            assert process.stdout.readline() == b"up\n"
            yield process, send
        finally:
            if process.poll() is None:
                send("KILL")


def test_repeated_init_does_not_advise_leaving(swarm):
    again = run_cli_on(swarm.lab, "m1", "swarm init --with-worker")
    assert (again.status, "leave" in again.err) == (1, False)
    assert swarm.ask("info").split().count("active") == 2


def test_printed_manager_command_works_on_a_host_with_both_daemons(swarm):
    second = Swarm(swarm.lab, "m2")
    assert second.ask("image ls -q") == ""
    command = swarm.ask("swarm join-token manager").partition("    swarmnet ")[2].splitlines()[0]
    assert "joined a swarm as a manager" in second.ask(command)
    second.ask(f"{command} --with-worker")
    assert second.ask("info").split().count("active") == 2


def test_worker_joins_at_dockers_port(swarm):
    token = swarm.ask("swarm join-token -q worker").strip()
    Swarm(swarm.lab, "w1").ask(f"swarm join --token {token} {swarm.lab.host('m1').address}:2377")
    assert "w1" in [row["Hostname"] for row in swarm.rows("node ls")]


@pytest.mark.parametrize("init", ["--init", "--no-init"])
def test_run_forwards_signals_and_shows_the_last_output(swarm, init):
    names = ("HUP", "INT", "QUIT", "USR1")
    traps = "".join(f"trap 'echo {name}' {name}; " for name in names)
    script = f"{traps}trap 'printf bye; exit 7' TERM; echo up; while :; do sleep 0.05; done"
    with run(swarm, script, init, "--stop-signal", "USR2") as (process, send):
        for name in names:
            send(name)
            assert process.stdout.readline() == f"{name}\n".encode()
        send("TERM")
        assert (process.stdout.read(), process.wait(TIMEOUT_S)) == (b"bye", 7)


def test_slow_reader_gets_the_last_output(swarm):
    script = "echo up; head -c 60000000 /dev/zero; echo bye; exit 7"
    with run(swarm, script) as (process, _):
        eventually(lambda: not swarm.rows("ps"), "the command has ended")
        assert (process.stdout.read()[-4:], process.wait(TIMEOUT_S)) == (b"bye\n", 7)
