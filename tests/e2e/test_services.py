"""Service updates, rollbacks, logs, secrets and exec, while daemons are killed."""

import hashlib
import json
import os
import secrets
import subprocess
from collections import Counter
from collections.abc import Iterable
from typing import Any

from tests.e2e import forensics
from tests.e2e.forensics import found
from tests.e2e.labs import SWARMNET, Swarm, run_cli_on, run_dir
from tests.e2e.terminal import Terminal
from tests.support.waiting import eventually


def inspected(swarm: Swarm, service: str) -> Any:
    return json.loads(swarm.ask(f"service inspect {service}"))[0]


def update_state(swarm: Swarm, service: str) -> str:
    return str(inspected(swarm, service).get("UpdateStatus", {}).get("State", ""))


def last_log_lines(swarm: Swarm, service: str, silent: str = "") -> Counter[str]:
    """Count the last log lines of the service's running tasks. A `silent` node must fail the command."""
    running = {task["ID"][:12] for task in swarm.running_tasks(service)}
    result = run_cli_on(swarm.lab, swarm.manager, f"service logs --tail 1 {service}")
    assert (result.status, f"no logs from node {silent}" in result.err) == (
        (1, True) if silent else (0, False)
    )
    lines = (line.split("| ") for line in result.out.splitlines())
    return Counter(text for label, text in lines if label.split("@")[0].rsplit(".", 1)[-1] in running)


def test_update_survives_worker_failure_and_replaced_tasks_stop_on_its_return(swarm: Swarm) -> None:
    lab = swarm.lab
    swarm.ask("swarm update --dispatcher-heartbeat 1s")
    slowly = "--update-delay 500ms --update-monitor 0s --rollback-delay 1h --rollback-monitor 0s"
    swarm.ask(f"service create -q -d --name web --replicas 6 --env X=1 {slowly} host sh -c "
              "echo${IFS}$X;exec${IFS}sleep${IFS}9876543")  # fmt: skip
    eventually(lambda: last_log_lines(swarm, "web") == {"1": 6}, "all run")
    swarm.ask("service update -q -d --env-add X=2 web")
    eventually(lambda: last_log_lines(swarm, "web")["2"], "the update has begun")
    lab.kill("w2")
    eventually(lambda: update_state(swarm, "web") == "completed", "the update completes")
    assert last_log_lines(swarm, "web", silent="w2") == {"2": 6}
    assert {task["Node"] for task in swarm.running_tasks("web")} == {"w1", "w3"}
    assert _count_tasks(swarm, ["w2"]) > 0  # the replaced tasks outlive their worker
    lab.start("w2")
    eventually(lambda: _count_tasks(swarm, ["w2"]) == 0, "the replaced tasks stop")
    assert _count_tasks(swarm, ["w1", "w3"]) == 6


def _count_tasks(swarm: Swarm, hosts: Iterable[str]) -> int:
    """Count the task network namespaces on `hosts`."""
    counted = (swarm.lab.run(host, ["ls", "/run/swarmnet/netns"]).stdout.split() for host in hosts)
    return sum(name.startswith("t-") for names in counted for name in names)


def test_rollback_survives_loss_of_leader(swarm: Swarm) -> None:
    """Uses the previous test's service, whose rollback delay is one hour."""
    swarm.ask("service rollback -q -d web")
    eventually(lambda: last_log_lines(swarm, "web") == {"1": 1, "2": 5}, "the rollback has begun")
    leader = next(row["Hostname"] for row in swarm.rows("node ls") if row["ManagerStatus"] == "Leader")
    survivor = Swarm(swarm.lab, next(name for name in ("m1", "m2", "m3") if name != leader))
    swarm.lab.kill(leader)
    assert update_state(survivor, "web") == "rollback_started"
    survivor.ask("service update -q -d --rollback-delay 0s web")
    eventually(lambda: update_state(survivor, "web") == "rollback_completed", "the rollback completes")
    assert last_log_lines(survivor, "web") == {"1": 6}
    survivor.ask("service rm web")
    swarm.lab.start(leader)
    eventually(lambda: "Unreachable" not in survivor.ask("node ls"), "the killed leader is back")


def test_secret_reaches_task_and_is_erased_from_worker_afterwards(swarm: Swarm) -> None:
    check_secret(swarm, ["m1", "m2", "m3", "w2"])


def check_secret(swarm: Swarm, others: Iterable[str]) -> None:
    lab, value = swarm.lab, secrets.token_hex(32)
    pieces = {"password": (value[:32].encode(), value[32:].encode())}

    def in_memory() -> set[str]:
        return found(forensics.memory(forensics.daemon_pid(lab, "w1")), pieces)

    made = lab.run(swarm.manager, ["sh", "-c", f"printf {value} | swarmnet secret create password -"])
    assert made.returncode == 0, made.stderr
    script = "sha256sum</run/secrets/password;exec${IFS}sleep${IFS}infinity"
    where = "--constraint node.hostname==w1 --secret password"
    swarm.ask(f"service create -q --name db {where} host sh -c {script}")
    assert swarm.ask("service logs --raw db").split()[0] == hashlib.sha256(value.encode()).hexdigest()
    assert in_memory() == {"password"}
    for host in (*others, "w1"):
        assert found(forensics.disk(lab, host), pieces) == set()
    assert value not in swarm.ask("secret inspect password") + swarm.ask("service inspect db")
    swarm.ask("service rm db")
    swarm.ask("secret rm password")
    eventually(lambda: not in_memory(), "the secret is erased from w1's memory")


def test_exec_with_terminal_works_through_follower(swarm: Swarm) -> None:
    swarm.ask("service create -q --name talk --constraint node.hostname==w2 host sleep infinity")
    leader = next(row["Hostname"] for row in swarm.rows("node ls") if row["ManagerStatus"] == "Leader")
    follower = next(name for name in ("m1", "m2", "m3") if name != leader)
    where, options = (
        run_dir(swarm.lab, follower),
        ("exec", "-it", "-e", "X=here", "-w", "/usr", "talk.1", "sh"),
    )
    with Terminal(where, *options, rows=30, columns=100) as terminal:
        terminal.expect("$ ")
        terminal.type("echo $X $PWD; tty; stty size\n")
        terminal.expect("here /usr\r\n/dev/pts/0\r\n30 100\r\n")
        terminal.resize(41, 120)
        terminal.type("until stty size | grep 41; do :; done\n")
        terminal.expect("41 120\r\n$ ")  # input sent before the prompt would mix it into the output
        terminal.type("sh -c 'echo begun; exec sleep 1000'\n")
        terminal.expect("\nbegun\r\n")
        terminal.type("\x03")
        terminal.type("echo code $?; exit 3\n")
        terminal.expect("code 130\r\n")
        assert terminal.status() == 3


def test_exec_forwards_standard_streams_and_exit_status(swarm: Swarm) -> None:
    """Uses the previous test's task."""
    assert swarm.ask("exec talk.1 cat") == ""
    assert len(swarm.ask("exec talk.1 head -c 5000000 /dev/zero")) == 5_000_000
    environment = {**os.environ, "SWARMNET_RUN_DIR": run_dir(swarm.lab, "m1"), "SWARMNET_CONTEXT": "default"}
    given = secrets.token_bytes(3_000_000)
    command = [SWARMNET, "exec", "-i", "talk.1", "sh", "-c", "cat; echo done >&2; exit 4"]
    done = subprocess.run(command, input=given, capture_output=True, env=environment, check=False)
    assert (done.returncode, done.stdout == given, done.stderr) == (4, True, b"done\n")
    command = [SWARMNET, "exec", "talk.1", "sh", "-c", "echo begun; sleep 1000"]
    with subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.PIPE, env=environment) as client:
        assert client.stdout is not None
        assert client.stdout.readline() == b"begun\n"
        swarm.lab.kill("w2")
        assert b"lost the connection to the task's node" in client.communicate()[1]
        assert client.returncode == 1
    swarm.lab.start("w2")
