"""`swarmnet lab`: exit status, networking, cleanup and invalid arguments."""

import os
import signal
import subprocess
from pathlib import Path

import pytest
from tests.e2e.labs import SWARMNET
from tests.e2e.terminal import Terminal
from tests.support.timeouts import TIMEOUT_S
from tests.support.waiting import eventually

from swarmnet.lab import running

IN_UML = ("lab", "kernel", "--kernel=uml", "--", "sh", "-c")
BARE = ("--managers", "0", "--workers", "0", "--host", "alice", "--host", "bob")
_ALICE = """
ping() { ip netns exec alice ping -c 1 -w $wait "$@"; }
send() {
    ip netns exec alice timeout $wait python -Sc "from socket import *
errors = socket(AF_INET, SOCK_RAW, IPPROTO_ICMP)
socket(AF_INET, SOCK_RAW, $1).sendto(bytes(32), ('bob', 0))
errors.recv(100)"
}
"""
"""Shell functions that act on alice. `send PROTOCOL` succeeds if bob answers "protocol unreachable"."""


def lab_run(tmp_path: Path, *arguments: str) -> subprocess.CompletedProcess[str]:
    env = os.environ | {"TMPDIR": str(tmp_path)}
    argv = [SWARMNET, "lab", "run", "--kernel", "host", *arguments]
    return subprocess.run(argv, env=env, capture_output=True, text=True, check=False)


@pytest.mark.parametrize(("script", "status"), [("exit 0", 0), ("exit 7", 7), ("kill -9 $$", 128 + 9)])
def test_lab_run_returns_exit_status_of_command(tmp_path: Path, script: str, status: int) -> None:
    assert lab_run(tmp_path, *BARE, "--", "sh", "-c", script).returncode == status


def test_command_that_cannot_start_is_a_failed_set_up(tmp_path: Path) -> None:
    assert lab_run(tmp_path, *BARE, "--", "no-such-program").returncode == 125


def test_hosts_reach_each_other_by_name(tmp_path: Path) -> None:
    script = "swarmnet lab exec alice -- hostname && swarmnet lab exec alice -- ping -c 1 bob"
    ran = lab_run(tmp_path, *BARE, "--", "sh", "-c", script)
    assert ran.returncode == 0, ran.stderr
    assert ran.stdout.startswith("alice\n")
    assert "1 received" in ran.stdout


def test_a_disconnected_host_answers_nothing_until_it_is_connected(tmp_path: Path) -> None:
    ping = "swarmnet lab exec alice -- ping -c 1 -W 1 bob >&2"
    script = f"{ping} && swarmnet lab disconnect bob && ! {ping} && swarmnet lab connect bob && {ping}"
    ran = lab_run(tmp_path, *BARE, "--", "sh", "-c", script)
    assert ran.returncode == 0, ran.stderr


@pytest.mark.parametrize(
    ("layout", "works", "fails"),
    [
        ("no-esp", "ping bob && send 253", "send 50"),
        ("two-interfaces", "ping 203.0.113.32 && swarmnet lab disconnect bob", "ping 203.0.113.32"),
        ("nat", "ping bob && send 253", "ping 192.168.32.2"),
        ("mixed-mtu", "ping -s 1372 bob", "ping -s 1472 bob"),
        ("ipv6", "ping -6 bob", "ip -n bob -4 address show eth0 | grep inet"),
    ],
    ids=lambda value: value.split()[0],
)
def test_layout_restricts_the_underlay(tmp_path: Path, layout: str, works: str, fails: str) -> None:
    script = f"{_ALICE}\nwait=60; {works} && wait=1 && ! {fails}"
    ran = lab_run(tmp_path, *BARE, "--layout", layout, "--", "sh", "-c", script)
    assert ran.returncode == 0, ran.stdout + ran.stderr


def test_layout_refuses_a_profile_with_its_own_default_route(tmp_path: Path) -> None:
    ran = lab_run(tmp_path, *BARE, "--layout", "nat", "--like", "bob=docker", "--", "true")
    assert ran.returncode != 0
    assert "cannot use --like docker with --layout nat" in ran.stderr


def test_every_host_has_directories_of_its_own(tmp_path: Path) -> None:
    script = "swarmnet lab exec alice -- touch /run/swarmnet/mine; swarmnet lab exec bob -- ls /run/swarmnet"
    assert lab_run(tmp_path, *BARE, "--", "sh", "-c", script).stdout == ""


def test_ip_reports_no_invalid_namespaces_on_a_host(tmp_path: Path) -> None:
    ran = lab_run(tmp_path, *BARE, "--", "swarmnet", "lab", "exec", "alice", "--", "ip", "address")
    assert "eth0" in ran.stdout
    assert "Error" not in ran.stderr


def test_repeated_lab_leaves_only_one_log_per_daemon(tmp_path: Path) -> None:
    logs = tmp_path / "logs"
    for _ in range(2):
        options = ("--managers", "1", "--workers", "1", "--logs", str(logs))
        ran = lab_run(tmp_path, *options, "--", "swarmnet", "node", "ls", "-q")
        assert ran.returncode == 0, ran.stderr
        assert len(ran.stdout.split()) == 2
    assert sorted(each.name for each in logs.iterdir()) == ["m1.log", "w1.log"]
    assert [each.name for each in tmp_path.iterdir()] == ["logs"]


def test_killed_lab_leaves_no_process_and_next_run_cleans_up(tmp_path: Path) -> None:
    env = os.environ | {"TMPDIR": str(tmp_path)}
    argv = [
        SWARMNET,
        "lab",
        "run",
        "--kernel",
        "host",
        *BARE,
        "--",
        "sh",
        "-c",
        "echo up; exec sleep infinity",
    ]
    with subprocess.Popen(argv, env=env, stdout=subprocess.PIPE, text=True) as process:
        assert process.stdout is not None
        assert process.stdout.readline() == "up\n"
        first = next(tmp_path.glob("swarmnet-lab-*/root.pid")).read_text()
        process.send_signal(signal.SIGKILL)
    eventually(lambda: not Path("/proc", first).exists(), "the lab's first process ends")
    assert list(tmp_path.glob("swarmnet-lab-*")) != []
    assert lab_run(tmp_path, *BARE, "--", "true").returncode == 0
    assert list(tmp_path.glob("swarmnet-lab-*")) == []


def test_failed_command_keeps_logs_and_prints_their_path(tmp_path: Path) -> None:
    ran = lab_run(tmp_path, "--managers", "1", "--workers", "0", "--", "false")
    assert ran.returncode == 1
    folder = Path(ran.stderr.splitlines()[-1].removeprefix("logs: "))
    assert (folder / "m1.log").exists()


def test_runs_commands_in_a_host_from_outside(tmp_path: Path) -> None:
    with running(managers=0, workers=0, hosts=["alice", "bob"], logs=tmp_path) as lab:
        env = os.environ | {"SWARMNET_LAB": str(lab.file)}
        argv = [SWARMNET, "lab", "exec", "bob", "--", "sh", "-c", "hostname; exit 3"]
        ran = subprocess.run(argv, env=env, capture_output=True, text=True, check=False)
        assert (ran.stdout, ran.returncode) == ("bob\n", 3)
        assert lab.run("alice", ["hostname"]).stdout == "alice\n"


@pytest.mark.parametrize(
    ("arguments", "expected"),
    [
        (("lab", "exec", "alice", "--", "true"), "not inside a lab"),
        (("lab", "run", "--host", "m1", "--", "true"), "invalid or duplicate host name 'm1'"),
        (("lab", "run", "--host", "a b", "--", "true"), "invalid or duplicate host name 'a b'"),
        (("lab", "run", "--managers", "99", "--", "true"), "at most 10 managers"),
    ],
)
def test_invalid_arguments_are_rejected(arguments: tuple[str, ...], expected: str) -> None:
    kernel = ("--kernel", "host") if arguments[1] == "run" else ()
    argv = [SWARMNET, *arguments[:2], *kernel, *arguments[2:]]
    ran = subprocess.run(argv, capture_output=True, text=True, check=False)
    assert ran.returncode == (125 if arguments[1] == "run" else 1)
    assert expected in ran.stderr
    assert "Traceback" not in ran.stderr


def test_user_mode_linux_runs_a_command_on_the_same_files(tmp_path: Path) -> None:
    script = f"uname -r; echo seen > {tmp_path}/file; echo err >&2; test -t 1 || exit 9"
    argv = [SWARMNET, "lab", "kernel", "--kernel", "uml", "--", "sh", "-c", script]
    ran = subprocess.run(
        argv, env=os.environ | {"TMPDIR": "/tmp"}, capture_output=True, text=True, check=False
    )
    assert ran.returncode == 9
    assert ran.stdout.strip() != os.uname().release
    assert ran.stderr == "err\n"
    assert (tmp_path / "file").read_text() == "seen\n"


def test_user_mode_linux_passes_all_output_and_leaves_its_streams_blocking(tmp_path: Path) -> None:
    """The caller's next commands share these streams, and would fail with EAGAIN."""
    script = "head -c 300000 /dev/zero; echo err >&2"
    with open(os.devnull) as source, (tmp_path / "out").open("w") as out, (tmp_path / "err").open("w") as err:
        subprocess.run([SWARMNET, *IN_UML, script], stdin=source, stdout=out, stderr=err, check=True)
        assert [os.get_blocking(each.fileno()) for each in (source, out, err)] == [True] * 3
    assert (tmp_path / "out").read_bytes() == bytes(300000)
    assert (tmp_path / "err").read_text() == "err\n"


def test_user_mode_linux_gets_the_keys_of_the_terminal() -> None:
    script = "trap 'echo interrupted; exit 4' INT; echo up; read a; echo got $a; while :; do sleep 1; done"
    with Terminal("", *IN_UML, script, rows=31, columns=97) as terminal:
        terminal.expect("up")
        terminal.type("this\r")
        terminal.expect("got this")
        terminal.type("\x03")
        terminal.expect("interrupted")
        assert terminal.status() == 4


def test_user_mode_linux_runs_in_the_background_of_a_terminal() -> None:
    """`timeout` runs its command in a background process group, which may not take the terminal."""
    argv = ["setsid", "--ctty", "sh", "-c", '"$@"; exit $?', "sh", "timeout", "-k1", str(TIMEOUT_S)]
    ours, theirs = os.openpty()
    with open(ours, "rb", 0) as screen, open(theirs, "wb", 0) as terminal:
        subprocess.run([*argv, SWARMNET, *IN_UML, "echo up"], stdin=terminal, stdout=terminal, check=True)
        assert screen.readline() == b"up\r\n"


@pytest.mark.parametrize("capability", ["sys_admin", "net_admin"])
def test_lab_in_a_container_boots_user_mode_linux_and_names_the_missing_capability(capability: str) -> None:
    def in_container(*options: str) -> subprocess.CompletedProcess[str]:
        small = 'mount -t tmpfs -o size=64m,noexec shm /dev/shm && exec "$@"'
        argv = ["unshare", "--mount", "sh", "-c", small, "sh", "setpriv", f"--bounding-set=-{capability}"]
        argv += ["--inh-caps=-all", SWARMNET, "lab", "run", *BARE, *options, "--", "ping", "-c1", "bob"]
        return subprocess.run(argv, capture_output=True, text=True, check=False)

    for ran, status in ((in_container(), 0), (in_container("--kernel", "host"), 125)):
        assert ran.returncode == status, ran.stderr
        assert f"CAP_{capability.upper()}" in ran.stderr.splitlines()[0]
