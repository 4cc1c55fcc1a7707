"""Tests of `swarmnet.lab` and of the `lab` commands that control daemons and inject faults."""

import socket
import subprocess
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from pathlib import Path

import pytest

from swarmnet.api.v1.control_pb2 import ListNodesRequest
from swarmnet.cli.lab.demo.wire import in_namespace
from swarmnet.core.errors import SwarmnetError
from swarmnet.lab import running

PORT, OTHER_PORT = 7000, 7001
WAIT_S = 60


@pytest.fixture(scope="module")
def swarm(tmp_path_factory):
    with running(
        managers=1, workers=1, hosts=["spare"], with_worker=True, logs=tmp_path_factory.mktemp("logs")
    ) as lab:
        yield lab


@pytest.fixture(scope="module")
def bare_hosts():
    with running(managers=0, workers=0, hosts=["a", "b", "c"]) as lab:
        yield lab


@pytest.fixture
def lab(bare_hosts):
    yield bare_hosts
    bare_hosts.heal()


def open_socket(lab, host, kind=socket.SOCK_DGRAM, port=0):
    family = socket.AF_INET6 if lab.layout == "ipv6" else socket.AF_INET
    opened = in_namespace(lab.network_namespace(lab.host(host)), lambda: socket.socket(family, kind))
    opened.settimeout(WAIT_S)
    opened.bind(("", port))
    return opened


def arrived(lab, source, target, count=1, ports=(0, PORT), address=""):
    """Send datagrams and count those that arrive at once: the kernel delivers them during the send."""
    with (
        open_socket(lab, source, port=ports[0]) as sender,
        open_socket(lab, target, port=ports[1]) as receiver,
    ):
        receiver.setblocking(False)
        total = 0
        for _ in range(count):
            sender.sendto(b"x", (address or lab.host(target).address, ports[1]))
            with suppress(BlockingIOError):
                total += len(receiver.recv(1))
        return total


def cut_paths(lab):
    names = [host.name for host in lab.hosts]
    return {f"{a}>{b}" for a in names for b in names if a != b and not arrived(lab, a, b, count=20)}


def latency_s(lab, source, target, port=PORT):
    with open_socket(lab, source) as sender, open_socket(lab, target, port=port) as receiver:
        began = time.monotonic()
        sender.sendto(b"x", (lab.host(target).address, port))
        receiver.recv(1)
        return time.monotonic() - began


def command(lab, line):
    """Run a `swarmnet lab` command outside the lab."""
    argv = [sys.executable, "-m", "swarmnet.cli", "lab", *line.split()]
    return subprocess.run(argv, env=lab.environment(), capture_output=True, text=True, check=False)


def process_state(lab, name):
    stat = Path(f"{lab.root()}/proc/{(lab.folder / 'pids' / name).read_text().strip()}/stat")
    try:
        return stat.read_text().rpartition(")")[2].split()[0]
    except FileNotFoundError, ProcessLookupError:  # it has been reaped
        return "Z"


def test_with_worker_joins_a_worker_on_the_managers_host(swarm):
    with swarm.client() as client:
        nodes = [each.node for each in client.ListNodes(ListNodesRequest()).nodes]
    assert len(nodes) == 3
    assert sum(bool(node.host_manager_id) for node in nodes) == 1


def test_daemon_operations_return_once_they_have_taken_effect(swarm):
    swarm.kill("m1")
    assert process_state(swarm, "m1") == "Z"
    assert process_state(swarm, "m1.worker") != "Z"
    swarm.start("m1")
    assert swarm.run("m1", ["swarmnet", "info", "--manager"]).returncode == 0
    swarm.pause("m1", daemon="worker")
    assert process_state(swarm, "m1.worker") == "T"
    swarm.resume("m1", daemon="worker")
    assert process_state(swarm, "m1.worker") != "T"
    swarm.pause("w1")
    swarm.stop("w1")
    assert process_state(swarm, "w1") == "Z"
    with pytest.raises(SwarmnetError, match="cannot kill swarmnet-worker on w1: it is stopped"):
        swarm.kill("w1")
    with pytest.raises(SwarmnetError, match=r"(?s)w1 has exited.*--no-such-flag"):
        swarm.start("w1", options=["--no-such-flag"])
    swarm.start("w1")


def test_bare_host_keeps_its_two_daemons_apart(swarm):
    with pytest.raises(SwarmnetError, match="no daemon of its own"):
        swarm.start("spare")
    swarm.start("spare", daemon="worker", wait=False)
    swarm.start("spare", daemon="manager", wait=False)
    swarm.kill("spare")
    assert process_state(swarm, "spare") == "Z"
    assert process_state(swarm, "spare.manager") != "Z"
    swarm.kill("spare", daemon="manager")


@pytest.mark.parametrize(
    ("operation", "message"),
    [
        (lambda lab: lab.start("w1"), "it is running"),
        (lambda lab: lab.resume("w1"), "it is running"),
        (lambda lab: lab.kill("w1", daemon="manager"), "it is stopped"),
        (lambda lab: lab.kill("w1", daemon="agent"), "no daemon 'agent'"),
        (lambda lab: lab.kill("w9"), "no host w9"),
        (lambda lab: lab.partition(["w1"], ["m1", "w9"]), "no host w9"),
        (lambda lab: lab.partition(["w1"], ["m1", "w1"]), "both sides"),
        (lambda lab: lab.partition(["m1"], ["managers"]), "a host on each side"),
        (lambda lab: lab.partition("w1"), "a list of hosts"),
        (lambda lab: lab.run("w1", "ip route"), "a list of words"),
        (lambda lab: lab.run("w1", []), "a list of words"),
        (lambda lab: lab.of_kind("workers"), "no host is of the kind"),
        (lambda lab: lab.impair("w1", loss=1.5), "invalid loss"),
        (lambda lab: lab.impair("w1", loss=1e-9), "invalid loss"),
        (lambda lab: lab.impair("w1", loss=1, delay_s=3), "invalid delay"),
        (lambda lab: lab.impair("w1", loss=1, ports=[0]), "invalid port"),
        (lambda lab: lab.impair("w1"), "needs a loss or a delay"),
    ],
)
def test_operation_that_cannot_apply_changes_nothing(swarm, operation, message):
    pid = (swarm.folder / "pids/w1").read_text()
    with pytest.raises(SwarmnetError, match=message):
        operation(swarm)
    assert (swarm.folder / "pids/w1").read_text() == pid
    assert process_state(swarm, "w1") != "Z"
    assert not cut_paths(swarm)


def test_partition_from_the_managers_spares_other_hosts(swarm):
    swarm.partition(["w1"], ["managers"])
    assert cut_paths(swarm) == {"w1>m1", "m1>w1"}
    swarm.heal()


def test_partitions_add_up_and_spare_the_labs_shell(lab):
    lab.partition(["a"], ["b"], one_way=True)
    for host in "ab":
        lab.run(host, ["sh", "-c", "ip neighbour flush all; nft flush ruleset"]).check_returncode()
    assert cut_paths(lab) == {"a>b"}
    lab.partition(["c"])
    assert cut_paths(lab) == {"a>b", "a>c", "c>a", "b>c", "c>b"}
    assert lab.run("c", ["ping", "-c", "1", "10.133.0.1"]).returncode == 0
    lab.disconnect("a")
    lab.heal()
    assert not cut_paths(lab)


def test_loss_applies_once_and_only_to_the_selected_traffic(lab):
    lab.impair("a", loss=1)
    lab.impair("a", loss=0.5, ports=[PORT])
    for ports in ((0, PORT), (PORT, OTHER_PORT), (PORT, PORT)):
        assert 400 < arrived(lab, "a", "b", 1000, ports) < 600  # six standard deviations
        assert 400 < arrived(lab, "b", "a", 1000, ports) < 600
    assert arrived(lab, "a", "b", 100, (0, OTHER_PORT)) == 100
    assert arrived(lab, "b", "c", 100) == 100


def test_delays_of_two_hosts_add_up_and_spare_other_traffic(lab):
    lab.impair("a", delay_s=0.1, ports=[PORT])
    lab.impair("b", delay_s=0.2, ports=[PORT])
    assert latency_s(lab, "c", "a") >= 0.1
    assert latency_s(lab, "a", "b") >= 0.3
    assert arrived(lab, "a", "b", 100, (0, OTHER_PORT)) == 100
    lab.heal()
    assert arrived(lab, "a", "b", 100) == 100


def test_delay_carries_a_bulk_transfer(lab):
    lab.impair("a", delay_s=0.005)
    data = bytes(range(256)) * 4096
    with (
        open_socket(lab, "b", socket.SOCK_STREAM, PORT) as server,
        open_socket(lab, "a", socket.SOCK_STREAM) as client,
        ThreadPoolExecutor() as pool,
    ):
        server.listen()
        client.connect((lab.host("b").address, PORT))
        pool.submit(client.sendall, data)
        with server.accept()[0] as accepted:
            assert accepted.recv(len(data), socket.MSG_WAITALL) == data


def test_changing_faults_drops_no_unrelated_packet():
    def change(lab):
        for _ in range(3):
            lab.partition(["a"], ["c"])
            lab.impair("a", loss=0.5, delay_s=0.01, ports=[OTHER_PORT])
            lab.heal()

    with running(managers=0, workers=0, hosts=["a", "b", "c"]) as lab, ThreadPoolExecutor() as pool:
        sent = 0
        with open_socket(lab, "a") as sender, open_socket(lab, "b", port=PORT) as receiver:
            changing = pool.submit(change, lab)
            while not changing.done():
                sender.sendto(b"x", (lab.host("b").address, PORT))
                sent += len(receiver.recv(1))
        changing.result()
    assert sent


@pytest.mark.parametrize("layout", ["no-esp", "two-interfaces", "nat", "mixed-mtu", "ipv6"])
def test_faults_work_in_every_layout(layout):
    with running(managers=0, workers=0, hosts=["a", "b"], layout=layout) as lab:
        lab.partition(["a"], one_way=True)
        assert cut_paths(lab) == {"a>b"}
        if layout == "two-interfaces":
            assert not arrived(lab, "a", "b", 20, address="203.0.113.32")
        lab.heal()
        lab.impair("a", loss=1, ports=[PORT])
        assert cut_paths(lab) == {"a>b", "b>a"}
        lab.impair("a", delay_s=0.1, ports=[PORT])
        assert min(latency_s(lab, "a", "b"), latency_s(lab, "b", "a")) >= 0.1


def test_commands_set_and_heal_faults_from_separate_processes(lab):
    assert command(lab, "partition --one-way a,b c").returncode == 0
    assert command(lab, f"impair b --loss 1 --port {OTHER_PORT}").returncode == 0
    assert command(lab, "impair a --delay 100ms --port 7002").returncode == 0
    assert cut_paths(lab) == {"a>c", "b>c"}
    assert not arrived(lab, "a", "b", 20, (0, OTHER_PORT))
    assert latency_s(lab, "a", "b", 7002) >= 0.1
    on_a_host = lab.run("a", ["env", f"SWARMNET_LAB={lab.file}", "swarmnet", "lab", "heal"])
    assert on_a_host.returncode == 0, on_a_host.stderr
    assert not cut_paths(lab)


def test_commands_control_a_daemon(swarm):
    for verb, states in (("pause", "T"), ("resume", "RSD"), ("stop", "Z")):
        assert command(swarm, f"{verb} --daemon worker m1").returncode == 0
        assert process_state(swarm, "m1.worker") in states
    assert command(swarm, "start --no-wait --daemon worker m1 -- --network-only").returncode == 0
    pid = (swarm.folder / "pids/m1.worker").read_text().strip()
    assert "--network-only" in Path(f"{swarm.root()}/proc/{pid}/cmdline").read_text()
    assert command(swarm, "kill --daemon worker m1").returncode == 0
    again = command(swarm, "kill --daemon worker m1")
    assert again.returncode == 1
    assert "cannot kill swarmnet-worker on m1: it is stopped" in again.stderr
    swarm.start("m1", daemon="worker")


def test_running_explains_a_failed_start_and_removes_its_lab(tmp_path):
    (tmp_path / "file").touch()
    with pytest.raises(SwarmnetError, match="Not a directory"), running(logs=tmp_path / "file/logs"):
        pass
    with running(managers=0, workers=0, hosts=["a"]) as lab:
        init = Path(lab.root()).parent
    assert not init.exists()
    assert not lab.logs.exists()
    with pytest.raises(SwarmnetError, match="has ended"):
        lab.heal()


@pytest.mark.kernel
def test_faults_work_on_the_esp_kernel():
    with running(managers=0, workers=0, hosts=["a", "b", "c"]) as lab:
        lab.partition(["a"], ["b"], one_way=True)
        lab.impair("c", delay_s=0.1, ports=[OTHER_PORT])
        assert cut_paths(lab) == {"a>b"}
        assert latency_s(lab, "a", "c", OTHER_PORT) >= 0.1
        lab.impair("c", loss=1, ports=[OTHER_PORT])
        assert not arrived(lab, "a", "c", 20, (0, OTHER_PORT))
