"""Tests that tasks cannot see the directories and sockets of swarmnet's daemons."""

import errno
import os
import socket
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from contextlib import closing, contextmanager
from pathlib import Path

import pytest
from tests.e2e.manager_process import Manager
from tests.support.waiting import until
from tests.unit.worker.orchestrator.process.test_executor import TASK, Bench, bench, mini, namespace

from swarmnet.api.v1 import types_pb2 as types
from swarmnet.worker.orchestrator.process import private, private_watch
from swarmnet.worker.orchestrator.process.taskdir import Launch, TaskDirectory

pytestmark = pytest.mark.root

__all__ = ["bench", "mini", "namespace"]


@contextmanager
def socket_directory() -> Iterator[str]:
    """Create a directory that tasks see, and that holds sockets even where the host's files come by 9p."""
    with tempfile.TemporaryDirectory(dir="/var/tmp") as folder:
        subprocess.run(["mount", "-t", "tmpfs", "sockets", folder], check=True)
        try:
            yield folder
        finally:
            subprocess.run(["umount", "--lazy", folder], check=True)


@pytest.fixture
def usual(monkeypatch: pytest.MonkeyPatch) -> Iterator[Path]:
    """Create a substitute for /var/lib/swarmnet that holds the state of a stopped manager."""
    with tempfile.TemporaryDirectory(dir="/var/tmp") as folder:
        Path(folder, "manager").mkdir()
        Path(folder, "manager/kek").write_text("secret")
        monkeypatch.setattr(private, "_DEFAULT_DIRECTORIES", (Path(folder),))
        yield Path(folder)


async def test_manager_state_and_sockets_are_hidden(
    bench: Bench, mini: Path, usual: Path, tmp_path_factory: pytest.TempPathFactory
) -> None:
    manager = Manager(tmp_path_factory.mktemp("beside"))
    await manager.start()
    try:
        assert os.listdir(manager.folder / "state")
        paths = (usual, manager.folder / "state", manager.folder / "run", bench.state_dir)
        bench.start("sh", "-c", f"find {' '.join(map(str, paths))} 2>/dev/null; echo $?", user="root")
        await bench.reached(types.TASK_STATE_COMPLETE)
        assert bench.log().splitlines() == [str(usual), "1"], "the others are under the host's /tmp"
    finally:
        await manager.stop()


async def test_directories_of_a_later_daemon_are_hidden(bench: Bench) -> None:
    async def seen(folder: str) -> bytes:
        return (await bench.backend.execute(TASK, ["ls", folder])).out

    bench.start("sleep", "infinity", user="root")
    await bench.reached(types.TASK_STATE_RUNNING)
    hidden = private_watch.hide_new_directories(bench.state_dir, (), {})
    with tempfile.TemporaryDirectory(dir="/var/tmp") as folder:
        os.mkdir(f"{folder}/kek")
        assert await seen(folder) == b"kek\n", "visible before the check"
        hidden = private_watch.hide_new_directories(bench.state_dir, [Path(folder)], hidden)
        assert await seen(folder) == b""
        assert os.listdir(folder) == ["kek"]
        assert Path(folder) in hidden[TASK]


@pytest.mark.slow
async def test_stopped_managers_directories_stay_private(tmp_path: Path) -> None:
    manager = Manager(tmp_path)
    await manager.start()
    try:
        assert tmp_path / "state" in private.directories([])
    finally:
        await manager.stop()
    private._cached_lock_holder_directories.cache_clear()  # as if the cache had expired
    assert tmp_path / "state" in private.directories([])


async def test_private_directories_are_covered_inside_bind_mounts(
    bench: Bench, mini: Path, usual: Path
) -> None:
    mounts = [types.Mount(type=types.MOUNT_TYPE_BIND, source=str(usual.parent), target="/run/all")]
    bench.start("ls", "-A", f"/run/all/{usual.name}", image="mini", mounts=mounts)
    await bench.reached(types.TASK_STATE_COMPLETE)
    assert bench.log() == ""


async def test_private_directory_cannot_be_a_bind_source(bench: Bench, usual: Path) -> None:
    source = str(usual / "manager")
    bench.start("true", mounts=[types.Mount(type=types.MOUNT_TYPE_BIND, source=source, target="/run/all")])
    assert "does not exist" in (await bench.reached(types.TASK_STATE_REJECTED)).message


async def test_bind_source_swapped_for_a_link_during_start_is_refused(
    bench: Bench, usual: Path, replaced: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Another task may have write access to the source's directory."""
    begin = bench.backend._starter.start

    def start_later(directory: TaskDirectory, launch: Launch, *rest) -> tuple[int, int]:
        replaced.unlink()
        replaced.symlink_to(usual / "manager/kek")
        return begin(directory, launch, *rest)

    monkeypatch.setattr(bench.backend._starter, "start", start_later)
    mount = types.Mount(type=types.MOUNT_TYPE_BIND, source=str(replaced), target="/run/key")
    bench.start("cat", "/run/key", user="root", mounts=[mount])
    message = (await bench.reached(types.TASK_STATE_REJECTED)).message
    assert message == f"cannot start: cannot mount {replaced}: the path was replaced by a symbolic link"


@pytest.mark.parametrize(("name", "reached"), [("docker-read-only.sock", True), ("manager.sock", False)])
async def test_only_the_docker_api_socket_can_be_mounted(
    bench: Bench, monkeypatch: pytest.MonkeyPatch, name: str, reached: bool
) -> None:
    with socket_directory() as folder, socket.socket(socket.AF_UNIX) as served:
        usual = Path(folder)
        monkeypatch.setattr(private, "_DEFAULT_DIRECTORIES", (usual,))
        served.bind(str(usual / name))
        target = "/var/run/docker.sock"
        mount = types.Mount(type=types.MOUNT_TYPE_BIND, source=str(usual / name), target=target)
        bench.start("test", "-S", target, mounts=[mount])
        state = types.TASK_STATE_COMPLETE if reached else types.TASK_STATE_REJECTED
        await bench.reached(state)


def test_directories_are_resolved_and_not_nested(tmp_path: Path, usual: Path) -> None:
    (tmp_path / "disk/worker").mkdir(parents=True)
    (tmp_path / "link").symlink_to("disk")
    own = (tmp_path / "link", tmp_path / "link/worker", tmp_path / "absent")
    directories = private.directories(own)  # other daemons may run here
    assert {tmp_path / "disk", usual} == {
        each for each in directories if each == usual or each.is_relative_to(tmp_path)
    }


def test_a_directory_is_private_wherever_it_is_mounted(tmp_path: Path, usual: Path) -> None:
    place = tmp_path / "a pl\race"
    place.mkdir()
    subprocess.run(["mount", "--bind", usual.parent, place], check=True)
    try:
        assert {place / usual.name, usual} <= set(private.directories([]))
    finally:
        subprocess.run(["umount", place], check=True)


async def test_task_posing_as_a_manager_hides_nothing(bench: Bench, usual: Path) -> None:
    script = "import fcntl, time; held = open('/run/own', 'w'); fcntl.flock(held, fcntl.LOCK_EX)"
    script += "; print(flush=True); time.sleep(1e6)"
    mounts = [types.Mount(type=types.MOUNT_TYPE_TMPFS, target="/run")]
    bench.start("python3", "-c", script, "swarmnet-manager", "--state-dir=/etc", mounts=mounts)
    await bench.reached(types.TASK_STATE_RUNNING)
    await until(bench.log)
    assert Path("/etc") not in private.directories([])


def test_custom_image_store_is_private() -> None:
    assert list(private._directory_options("swarmnet-worker\0--image-store=/srv/images")) == [
        Path("/srv/images")
    ]


def test_invalid_daemon_command_line_is_ignored(tmp_path: Path) -> None:
    """Any process that holds a lock can name itself swarmnet-manager."""
    script = "import fcntl, sys; held = open(sys.argv[-1], 'w'); fcntl.flock(held, fcntl.LOCK_EX)"
    script += "; print(flush=True); sys.stdin.read()"
    words = ["swarmnet-manager", "--state-dir", "--run-dir", str(tmp_path / "held")]
    command = [sys.executable, "-c", script, *words]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as process:
        assert process.stdout is not None
        process.stdout.readline()
        private._cached_lock_holder_directories.cache_clear()
        try:
            assert tmp_path not in private.directories([])
        finally:
            process.communicate()


@pytest.mark.parametrize("name", [b"caf\xe9", b"\rUid:\t0\t0\t0\t0"])
def test_process_name_cannot_fake_root(name: bytes) -> None:
    octal = "".join(f"\\{each:03o}" for each in name)
    command = ["sh", "-c", f"printf '{octal}' > /proc/$$/comm; echo; read _"]  # this Python may be in /root
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, user=65534) as process:
        assert process.stdout is not None
        process.stdout.readline()
        assert not private.is_host_root_process(str(process.pid))


def test_client_connections_do_not_count_as_new_daemons(tmp_path: Path) -> None:
    """A new daemon socket triggers a read of /proc/locks, which delays a task's start."""
    path = str(tmp_path / "manager.sock")

    def seen() -> set[str]:
        lines = Path("/proc/net/unix").read_text(errors="surrogateescape").splitlines(keepends=True)
        return {each for each in private._listening(lines) if path in each}

    with socket.socket(socket.AF_UNIX) as daemon, socket.socket(socket.AF_UNIX) as client:
        daemon.bind(path)
        daemon.listen()
        first = seen()
        assert len(first) == 1
        client.connect(path)
        with daemon.accept()[0]:
            assert seen() == first
    Path(path).unlink()
    with socket.socket(socket.AF_UNIX) as daemon:
        daemon.bind(path)
        daemon.listen()
        assert len(seen() - first) == 1


def test_unusual_socket_names_cause_no_error() -> None:
    """Any host user can choose a socket's name."""
    with (
        socket_directory() as here,
        closing(socket.socket(socket.AF_UNIX)) as abstract,
        closing(socket.socket(socket.AF_UNIX)) as of_lines,
        closing(socket.socket(socket.AF_UNIX)) as lost,
    ):
        abstract.bind(f"\0{here} /")
        of_lines.bind(f"\0{here}\n 00010000 /worker.sock")
        (folder := Path(here, "folder")).mkdir()
        lost.bind(str(folder / "socket"))
        (folder / "socket").unlink()
        folder.rmdir()
        folder.symlink_to(folder)
        assert not {each for each in private.sockets() if each.is_relative_to(here)}
        private.directories([])


@pytest.mark.parametrize("name", [b"/caf\xe9", b"/\r"])
async def test_host_socket_with_unusual_name_is_masked(bench: Bench, name: bytes) -> None:
    with (
        socket_directory() as here,
        closing(socket.socket(socket.AF_UNIX)) as service,
    ):
        service.bind(path := os.fsencode(here) + name)
        service.listen()
        connect = f"import socket; print(socket.socket(socket.AF_UNIX).connect_ex({path!r}))"
        bench.start("python3", "-c", connect, user="root")
        await bench.reached(types.TASK_STATE_COMPLETE)
        assert bench.log() == f"{errno.ECONNREFUSED}\n"


@pytest.fixture
def replaced(monkeypatch: pytest.MonkeyPatch) -> Iterator[Path]:
    """Make `sockets` report one path that is now a regular file, which is returned, and one that is gone."""
    with tempfile.TemporaryDirectory(dir="/var/tmp") as here:
        (file := Path(here, "file")).write_text("seen")
        monkeypatch.setattr(private, "sockets", lambda: (Path(here, "gone"), file))
        yield file


async def test_file_that_replaced_a_socket_is_not_masked(bench: Bench, replaced: Path) -> None:
    """A socket's owner can replace it with a link to another directory while a task starts."""
    bench.start("cat", str(replaced), user="root")
    await bench.reached(types.TASK_STATE_COMPLETE)
    assert bench.log() == "seen\n"


def test_socket_path_through_an_exiting_process_causes_no_error() -> None:
    with (
        socket_directory() as here,
        closing(socket.socket(socket.AF_UNIX)) as bound,
        subprocess.Popen(["sleep", "infinity"], cwd=here) as process,
    ):
        name = f"/proc/{process.pid}/cwd/socket"
        bound.bind(name)
        process.kill()
        os.waitid(os.P_PID, process.pid, os.WEXITED | os.WNOWAIT)
        with pytest.raises(FileNotFoundError):  # the link exists but cannot be read
            Path(name).parent.readlink()
        assert not {each for each in private.sockets() if each.match("socket") and here in str(each)}
        assert Path(name) not in private.directories([Path(name)])
