"""Each row of "Where state is stored" in docs/host-reference.md, through killed and restarted daemons.

The tests share one lab, and run in order: each fixture takes the lab one fault further. The rows that need
ESP are checked in the lab of test_saved_state.py.
"""

import ast
import json
import re
import stat
import sys
from contextlib import suppress
from itertools import chain
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import patch

import pytest
from tests.e2e import derive_esp_keys, forensics
from tests.e2e import test_log_shipping as shipping
from tests.e2e import test_saved_state as with_esp
from tests.e2e.cni import Box, configure, plugin, sh
from tests.e2e.labs import PatientSwarm, run_cli_on
from tests.e2e.swarm_secrets import from_stdin
from tests.e2e.test_saved_state import epoch
from tests.suites import TARGETS
from tests.support.waiting import eventually

from swarmnet.api.v1.dispatcher_pb2 import Assignment
from swarmnet.cli.lab.daemons import Daemon
from swarmnet.core.errors import OutcomeUnknown, Unavailable
from swarmnet.lab import running

STATE = "/var/lib/swarmnet/worker"
SECRET = "the database's password"
VOLUME = "--mount source=data,target=/run/data"


def test_each_row_has_a_check_that_runs_on_every_change():
    checks = {
        "Containers' leases": [test_container_restarts_on_its_lease, test_container_gets_its_lease_back],
        "Other nodes' endpoints": [test_remote_task_is_reached_without_gossip],
        "Key-encryption key": [test_only_the_unlock_key_opens_the_state],
        "Node identity": [test_nodes_are_accepted_under_their_ids],
        "Tasks": [test_tasks_are_adopted_with_their_results],
        "Tasks' logs": [shipping.test_each_line_arrives_once_through_rotation_and_restarts],
        "Tasks' restart counts, secrets and configs": [
            test_task_restarts_with_its_secret_and_the_managers_get_its_count
        ],
        "The slots that last used each volume": [test_recreated_slot_takes_the_copy_that_it_used],
        "Cluster state and keys": [test_last_change_and_keys_are_present],
        "Retired epochs": [test_retired_epoch_is_refused_and_the_leader_rotates_past_it],
        "Pair keys": [
            with_esp.test_worker_without_managers_repairs_its_data_path_and_keeps_its_keys,
            with_esp.test_a_host_that_boots_needs_no_new_epoch,
        ],
        "Data path": [with_esp.test_worker_without_managers_repairs_its_data_path_and_keeps_its_keys],
        "Networks encrypted while running": [
            with_esp.test_switched_network_stays_encrypted_after_an_older_backup_is_restored
        ],
    }
    page = (Path(__file__).parents[2] / "docs/host-reference.md").read_text()
    section = page.partition("## Where state is stored\n")[2].partition("\n## ")[0]
    assert set(re.findall(r"^\| (.+?) \|", section, re.MULTILINE)[2:]) == checks.keys()
    for test in chain(*checks.values()):
        name = f"e2e/{Path(test.__code__.co_filename).name}::{test.__name__}"
        markers = {"kernel"} if test.__module__ == with_esp.__name__ else set()
        assert any(part.selects(name, markers) for part in chain(*TARGETS["test-extended"])), name


def test_derivation_imports_only_the_standard_library():
    nodes = list(ast.walk(ast.parse(Path(derive_esp_keys.__file__).read_text())))
    imported = {name.name for each in nodes if isinstance(each, ast.Import) for name in each.names}
    imported |= {each.module for each in nodes if isinstance(each, ast.ImportFrom)}
    assert imported <= sys.stdlib_module_names


@pytest.fixture(scope="module")
def swarm(tmp_path_factory):
    """A swarm with `web` on both workers and a container on w1."""
    folder = tmp_path_factory.mktemp("files")
    (folder / "secret").write_text(SECRET)
    with running(managers=1, workers=2, logs=tmp_path_factory.mktemp("logs")) as lab:
        swarm = PatientSwarm(lab)
        swarm.ask("swarm update --dispatcher-heartbeat 60s")  # a restart must not count as a failure
        eventually(lambda: swarm.shorten_retire_grace() is None, ignoring=(OutcomeUnknown, Unavailable))
        swarm.ask("network create net")
        swarm.ask("network create --attachable open")
        swarm.ask(f"secret create password {folder}/secret")
        swarm.ask("service create -q --name web --mode global --network net --secret password host sleep inf")
        eventually(lambda: len(swarm.running_tasks("web")) == 2, "both tasks run")
        swarm.web = sorted(swarm.running_tasks("web"), key=lambda task: task["Node"])
        eventually(lambda: swarm.reaches(*swarm.web), "the tasks reach each other")
        configure(lab, "open")
        swarm.leased = attach(swarm, "first")
        swarm.lease_ids = inspect(swarm, "open")["Containers"].keys()
        yield swarm


def attach(swarm, namespace):
    """Start w1's container in a new namespace, and return its address."""
    result = plugin(swarm, "ADD", Box(swarm.lab, "w1", namespace, "open").path)
    assert "ips" in result, result
    return result["ips"][0]["address"]


def inspect(swarm, network):
    return json.loads(swarm.ask(f"network inspect {network}"))[0]


def directories(swarm, host):
    """Return the daemon's state and run directories, as seen from outside the lab."""
    daemon = Daemon.on(swarm.lab, host)
    return daemon.process() / f"root/var/lib/swarmnet/{daemon.kind}", swarm.lab.run_dir(host)


def statuses(paths):
    for path in paths:
        with suppress(FileNotFoundError):  # the daemon has renamed or removed it
            yield path, path.stat()


def read_files(folder):
    content = b""
    for path, status in statuses(folder.rglob("*")):
        if stat.S_ISREG(status.st_mode) and status.st_size:
            with suppress(FileNotFoundError):
                content += path.read_bytes()
    return content


def keys_of_w1(swarm):
    """Return the epoch secrets and the boot key in w1's run directory, by name."""
    folder = swarm.lab.run_dir("w1")
    scopes = Assignment.FromString((folder / "assignment").read_bytes()[32:]).keys
    keys = {f"{scope.scope} {each.number}": each.secret for scope in scopes for each in scope.epochs}
    return keys | {"boot key": (folder / "pair.key").read_bytes()[:32]}


def unlock(swarm, key):
    with patch("sys.stdin", from_stdin(key)):
        swarm.ask("swarm unlock")


def is_active(swarm, host):
    return " active" in run_cli_on(swarm.lab, host, "info").out


@pytest.mark.parametrize("host", ["m1", "w1"])
def test_only_root_can_open_files_and_sockets(swarm, host):
    state, run = directories(swarm, host)
    private = [state, *state.glob("kek"), *state.glob("certificates/*"), *state.glob("raft/**/*")]
    private += [each for each in run.iterdir() if each.name != "netns"]
    modes = {path.name: stat.filemode(status.st_mode) for path, status in statuses(private)}
    assert {"node.key", swarm.lab.socket(host).name} <= modes.keys()
    assert {name: mode for name, mode in modes.items() if not mode.endswith("------")} == {}


def test_keys_and_secrets_stay_off_the_disk(swarm):
    state, run = directories(swarm, "w1")
    assert swarm.as_task(swarm.web[0], ["cat", "/run/secrets/password"]).stdout == SECRET
    disk = read_files(state)
    assert SECRET.encode() not in disk + (run / "assignment").read_bytes()
    assert [name for name, key in keys_of_w1(swarm).items() if key in disk] == []


@pytest.fixture(scope="module")
def killed(swarm):
    """Kill m1 and w1, pause w2, and start only w1 again. Return the facts from before."""
    lab = swarm.lab
    for name, host in (("db", "w1"), ("other", "w2")):
        swarm.ask(
            f"service create -q --name {name} --constraint node.hostname=={host} {VOLUME} host sleep inf"
        )
    eventually(lambda: not lab.run("w1", ["grep", "-q", "db", f"{STATE}/volume-users"]).returncode)
    swarm.ask("service rm db other")
    options = "--restart-condition none --constraint node.hostname==w1"
    script = "mkfifo /run/end; read status </run/end; exit $status"
    swarm.ask(f"service create -q --name once {options} host sh -c '{script}'")
    (once,) = swarm.running_tasks("once")
    eventually(lambda: not swarm.as_task(once, ["test", "-p", "/run/end"]).returncode, "the task waits")
    ip = f"nsenter --net=/run/swarmnet/netns/sn-{inspect(swarm, 'net')['Id'][:12]} ip"
    swarm.ask("swarm update --autolock")
    eventually(lambda: swarm.ask("node ls --format {{.Lock}}").split() == ["current"], "m1 has the lock")
    before = SimpleNamespace(
        unlock_key=swarm.ask("swarm unlock-key -q").strip(),
        nodes=swarm.ask("node ls -q"),
        keys=keys_of_w1(swarm),
        network=swarm.ask("network create last").strip(),
    )
    lab.kill("m1")
    lab.pause("w2")
    lab.kill("w1")
    swarm.as_task(once, ["sh", "-c", "echo 42 >/run/end"])
    device = json.loads(sh(lab, "w1", f"{ip} -j link show type vxlan"))[-1]["ifname"]
    sh(lab, "w1", f"{ip} link delete {device}")  # and with it, the forwarding entries
    lab.start("w1")
    return before


def test_container_restarts_on_its_lease(swarm, killed):
    assert plugin(swarm, "DEL") == {}
    assert attach(swarm, "second") == swarm.leased


def test_remote_task_is_reached_without_gossip(swarm, killed):
    eventually(lambda: swarm.reaches(*swarm.web), "the tasks reach each other")


@pytest.fixture(scope="module")
def restarted(swarm, killed):
    """Kill the process of w1's task, with no manager. Once the task runs again, kill and start w1."""
    lab, task = swarm.lab, swarm.web[0]
    swarm.kill_task(task)
    eventually(lambda: "restarting task without a leader" in (lab.logs / "w1.log").read_text(), "it restarts")
    # A ping would not do: the sandbox answers before the task has a process.
    eventually(lambda: not swarm.as_task(task, ["test", "-e", "/run/secrets/password"]).returncode, "it runs")
    lab.kill("w1")
    lab.start("w1")
    return task


@pytest.fixture(scope="module")
def returned(swarm, killed, restarted):
    """Start and unlock m1, and resume w2. Return m1's answer to a command before the unlock."""
    swarm.lab.resume("w2")
    swarm.lab.start("m1")
    answer = run_cli_on(swarm.lab, "m1", "network ls")
    unlock(swarm, killed.unlock_key)
    eventually(lambda: is_active(swarm, "w1") and is_active(swarm, "w2"), "the workers have sessions")
    return answer


def test_only_the_unlock_key_opens_the_state(swarm, returned):
    assert "needs to be unlocked" in returned.err
    assert is_active(swarm, "m1")


def test_nodes_are_accepted_under_their_ids(swarm, killed, returned):
    assert swarm.ask("node ls -q") == killed.nodes
    assert {each["Status"] for each in swarm.rows("node ls")} == {"Ready"}


def test_tasks_are_adopted_with_their_results(swarm, returned):
    eventually(lambda: not swarm.running_tasks("once"), "the task's end is reported")
    assert "42" in swarm.rows("service ps once")[0]["Error"]
    assert {each["ID"] for each in swarm.running_tasks("web")} == {each["ID"] for each in swarm.web}


def test_task_restarts_with_its_secret_and_the_managers_get_its_count(swarm, restarted, returned):
    assert swarm.as_task(restarted, ["cat", "/run/secrets/password"]).stdout == SECRET
    eventually(lambda: swarm.reaches(*reversed(swarm.web)), "the task has its address")
    eventually(
        lambda: any("restarted once" in e["Hint"] for e in swarm.rows("service ps web")), "it is shown"
    )
    (event,) = swarm.ask("events --since 1h --until 0s --filter event=local-restart").splitlines()
    assert f"restarts=1, task={restarted['ID']}" in event


def test_recreated_slot_takes_the_copy_that_it_used(swarm, returned):
    swarm.ask(f"service create -d --name db --stateful {VOLUME} host sleep inf")
    eventually(lambda: swarm.running_tasks("db"), "the task runs")
    assert swarm.running_tasks("db")[0]["Node"] == "w1"


def test_last_change_and_keys_are_present(swarm, killed, returned):
    assert inspect(swarm, "last")["Id"] == killed.network
    assert keys_of_w1(swarm) == killed.keys


@pytest.fixture(scope="module")
def restored(swarm, killed, returned):
    """Cut w1's power, roll m1's log back by one rotation, and boot w1. Return the epoch of that rotation."""
    lab, enter = swarm.lab, "cd /var/lib/swarmnet/manager"
    lab.power_off("w2")
    swarm.ask("node rm --force w2")
    swarm.ask("key rotate --network net")
    lab.pause("m1")
    sh(lab, "m1", f"{enter}; cp -a raft older")
    lab.resume("m1")
    swarm.ask("key rotate --network net")
    last = epoch(swarm)
    eventually(lambda: not lab.run("w1", ["grep", "-q", swarm.leased, f"{STATE}/leases.json"]).returncode)
    lab.power_off("w1")
    lab.kill("m1")
    # With its original anchor, the manager cannot tell that the directory is a copy.
    sh(lab, "m1", f"{enter}; mv raft/anchor older; rm -r raft; mv older raft")
    lab.start("m1")
    unlock(swarm, killed.unlock_key)
    lab.boot("w1")
    eventually(lambda: is_active(swarm, "w1"), "w1 has a session")
    return last


def test_container_gets_its_lease_back(swarm, restored):
    assert attach(swarm, "third") == swarm.leased
    eventually(lambda: inspect(swarm, "open")["Containers"].keys() == swarm.lease_ids, "it is listed")


def test_retired_epoch_is_refused_and_the_leader_rotates_past_it(swarm, restored):
    eventually(lambda: epoch(swarm) >= restored, "the leader has passed the retired epochs")
    assert "refusing a retired key epoch" in (swarm.lab.logs / "w1.log").read_text()


def test_leave_erases_keys_and_secrets_from_files_and_memory(swarm, restored):
    eventually(lambda: [each["Node"] for each in swarm.running_tasks("web")] == ["w1"], "web runs")
    state, run = directories(swarm, "w1")
    secrets = keys_of_w1(swarm) | {"secret": SECRET.encode()}
    pid, pieces = forensics.daemon_pid(swarm.lab, "w1"), {name: (e,) for name, e in secrets.items()}

    def in_memory():
        return forensics.found(forensics.memory(pid), pieces)

    assert "secret" in in_memory()
    assert run_cli_on(swarm.lab, "w1", "swarm leave").status == 0
    files = read_files(state) + read_files(run)
    assert [name for name, each in secrets.items() if each in files] == []
    assert b"PRIVATE KEY" not in files
    eventually(lambda: not in_memory(), "the memory is wiped")
