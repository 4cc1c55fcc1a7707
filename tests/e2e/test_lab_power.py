"""Tests of a lab host's shutdown, power-off and boot, and of the DNS sockets that a restart can keep."""

import socket
import subprocess
from pathlib import Path

import pytest
from tests.e2e.labs import Swarm, sandbox_namespace
from tests.e2e.test_lab_faults import PORT, WAIT_S, command, cut_paths, latency_s, open_socket
from tests.engine import engine as engines
from tests.support import faults
from tests.support.waiting import eventually

from swarmnet.cli.lab.demo.wire import in_namespace
from swarmnet.core.errors import SwarmnetError
from swarmnet.lab import running

SETTINGS = """
ip -o address | grep -v fe80; ip route; ip -6 route show default; cat /sys/class/net/eth*/address
cat /sys/class/net/eth*/mtu /proc/sys/net/ipv4/ip_forward; ls /sys/class/net /run/swarmnet /run/netns
nft list tables; ip xfrm policy; ls /mnt; hostname
find /sys/fs/cgroup -name litter
"""
LITTER = """
ip link add litter type bridge; ip address add 10.9.9.9/24 dev eth0; ip link set eth0 mtu 1300
ip netns add litter; nft add table bridge litter; ip xfrm policy add dst 10.9.9.1 dir out action block
mount -t tmpfs litter /mnt; touch /mnt/litter /run/swarmnet/litter /var/lib/swarmnet/kept
mkdir /sys/fs/cgroup/pids/litter || mkdir /sys/fs/cgroup/litter
"""
QUERY = b"\0\7\1\0\0\1\0\0\0\0\0\0\3app\0\0\1\0\1"


@pytest.fixture(scope="module")
def lab():
    with running(managers=0, workers=0, hosts=["a", "b"]) as lab:
        yield lab


def shell(lab, host, script):
    done = lab.run(host, ["sh", "-ec", script])
    assert done.returncode == 0, done.stderr
    return done.stdout


def programs(lab):
    listed = subprocess.check_output(lab.on_bridge(["ps", "-e", "-o", "state=,comm="]), text=True)
    return [line[2:] for line in listed.splitlines() if line[0] != "Z"]


def wait_for_links(lab):
    eventually(lambda: not cut_paths(lab), "the hosts reach each other")


@pytest.mark.parametrize("layout", ["flat", "two-interfaces", "nat", "mixed-mtu", "ipv6"])
def test_boot_loses_kernel_state_and_keeps_disk_settings_and_faults(layout):
    like = ["b=docker"] if layout == "flat" else []
    with running(managers=0, workers=0, hosts=["a", "b"], layout=layout, like=like) as lab:
        faults.move_to_own_disk(lab, lab.host("b"), 1 << 20)
        lab.impair("b", delay_s=0.1, ports=[PORT + 1])
        wait_for_links(lab)
        settings, boot_ids = shell(lab, "b", SETTINGS), set()
        for switch_off in (lab.power_off, lab.shutdown):
            boot_ids.add(shell(lab, "b", f"{LITTER} cat /proc/sys/kernel/random/boot_id"))
            switch_off("b")
            lab.boot("b")
            wait_for_links(lab)
            assert shell(lab, "b", SETTINGS) == settings
            assert shell(lab, "b", "cat /proc/sys/kernel/random/boot_id") not in boot_ids
            assert shell(lab, "b", "ls /var/lib/swarmnet") == "kept\n"
        assert latency_s(lab, "a", "b", PORT + 1) >= 0.1
        lab.power_off("b")
        lab.disconnect("b")
        lab.boot("b")
        assert cut_paths(lab) == {"a>b", "b>a"}


def test_power_off_frees_the_hosts_network_namespace(lab):
    shell(lab, "a", f"ip link add near type veth peer name far netns {lab.host('b').pid}")
    lab.power_off("a")
    eventually(lambda: "far" not in shell(lab, "b", "ls /sys/class/net"), "the link's other end is gone")
    lab.boot("a")


def test_power_off_lets_no_process_send_or_write(lab, tmp_path):
    watchers = f"for i in $(seq 20); do (unshare -umnpf sleep 1d; : >{tmp_path}/last) & done"
    script = f"{watchers}; exec 3<>/dev/tcp/b/{PORT}; wait"
    with open_socket(lab, "b", socket.SOCK_STREAM, PORT) as server:
        server.listen()
        client, bystander = lab.popen("a", ["bash", "-c", script]), lab.popen("b", ["sleep", "1d"])
        with server.accept()[0] as accepted:
            eventually(lambda: programs(lab).count("sleep") == 21)
            lab.power_off("a")
            assert programs(lab).count("sleep") == 1
            client.wait(WAIT_S)
            lab.boot("a")
            wait_for_links(lab)
            with pytest.raises(BlockingIOError):
                accepted.recv(1, socket.MSG_DONTWAIT)
            accepted.send(b"x")
            with pytest.raises(ConnectionResetError):
                accepted.recv(1)
    assert not list(tmp_path.iterdir())
    lab.shutdown("b")
    bystander.wait(WAIT_S)
    lab.boot("b")


def test_commands_that_cannot_apply_change_nothing(lab):
    assert command(lab, "poweroff a").returncode == 0
    for line, message in {
        "poweroff b a": "cannot power off a: the host is off",
        "shutdown b nobody": "no host nobody",
        "boot a b": "cannot boot b: it is on",
        "exec a -- true": "swarmnet lab boot a",
        "start --daemon worker a": "the host is off",
        "kill --daemon worker a": "the host is off",
        "exec b -- swarmnet lab shutdown b": "this command runs on it",
    }.items():
        refused = command(lab, line)
        assert refused.returncode
        assert message in refused.stderr
        assert (lab.is_on("a"), lab.is_on("b")) == (False, True)
    lab.heal()
    assert lab.run("b", ["ping", "-c", "1", "-W", "0.2", "a"]).returncode
    assert command(lab, "shutdown b").returncode == 0
    assert command(lab, "boot a b").returncode == 0
    wait_for_links(lab)


def test_engine_and_its_containers_end_with_their_host(lab, tmp_path_factory):
    folder = tmp_path_factory.mktemp("e")
    engine = engines.Engine(folder, engines.host_of(lab, "a"), live_restore=False)
    script = "trap 'touch /mnt/stopped; exit' TERM; sleep 1d & wait"
    for switch_off, is_orderly in ((lab.power_off, False), (lab.shutdown, True)):
        engine.start()
        engine.docker("import", "-", engines.IMAGE, given=engines.tools())
        engine.docker("run", "-d", f"--volume={folder}:/mnt", engines.IMAGE, "sh", "-c", script)
        eventually(lambda: "sleep" in programs(lab))
        switch_off("a")
        assert not {"dockerd", "containerd", "containerd-shim", "sleep"} & set(programs(lab))
        assert (folder / "stopped").exists() == is_orderly
        engine.stop()
        lab.boot("a")


@pytest.fixture(scope="module")
def swarm(tmp_path_factory):
    """A swarm on one host. When its task is stopped, it resolves a name into the logs' file `resolved`."""
    logs = tmp_path_factory.mktemp("logs")
    logs.chmod(0o777)
    (logs / "app").write_text("trap 'getent hosts app >/mnt/resolved; exit' TERM; sleep 1d & wait")
    with running(managers=1, workers=0, with_worker=True, logs=logs) as lab:
        made, mount = Swarm(lab), f"--mount type=bind,source={logs},target=/mnt"
        made.ask("swarm update --dispatcher-heartbeat 60s")
        made.ask("network create --opt encrypted=false net")
        made.ask(f"service create --name app --network net --stop-grace-period 2m {mount} host sh /mnt/app")
        yield made


def test_query_waits_for_the_next_worker_only_if_its_sockets_are_kept(swarm):
    lab, (task,) = swarm.lab, swarm.running_tasks("app")
    with pytest.raises(SwarmnetError, match="only a worker has DNS sockets"):
        lab.stop("m1", keep_sockets=True)
    namespace = lab.network_namespace(lab.host("m1"), sandbox_namespace(task))
    with in_namespace(namespace, lambda: socket.socket(type=socket.SOCK_DGRAM)) as client:
        client.settimeout(WAIT_S)
        client.connect(("127.0.0.11", 53))
        for verb in ("stop", "kill"):
            assert command(lab, f"{verb} --keep-sockets --daemon worker m1").returncode == 0
            client.send(QUERY)
            lab.start("m1", daemon="worker")
            assert client.recv(512)[:2] == QUERY[:2]
    assert "127.0.0.11" in swarm.in_task(task, ["ss", "-Hlntu"]).stdout
    lab.kill("m1", daemon="worker")
    assert not swarm.in_task(task, ["ss", "-Hlntu"]).stdout
    lab.start("m1", daemon="worker")


def test_swarm_returns_after_a_power_cut_and_a_shutdown(swarm):
    lab = swarm.lab
    lab.stop("m1", daemon="worker")
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("COLOUR", "green")
        lab.start("m1", daemon="worker", options=["--log-format=json"])
    for switch_off, is_orderly in ((lab.power_off, False), (lab.shutdown, True)):
        switch_off("m1")
        assert "sleep" not in programs(lab)
        assert (lab.logs / "resolved").exists() == is_orderly
        lab.boot("m1")
        eventually(lambda: "sleep" in programs(lab), "the task runs again")
    assert "app" in (lab.logs / "resolved").read_text()
    worker = Path(f"{lab.root()}/proc", (lab.folder / "pids/m1.worker").read_text().strip())
    assert "--log-format=json" in (worker / "cmdline").read_text()
    assert "COLOUR=green" in (worker / "environ").read_text()
