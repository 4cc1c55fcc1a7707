"""No task sees what belongs to swarmnet's daemons on its host, wherever they keep it."""

from __future__ import annotations

import asyncio
import errno
import os
import socket
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest
from tests.e2e.manager_process import Manager
from tests.timeouts import TIMEOUT_S
from tests.unit.worker.orchestrator.test_executor import TASK, Bench, bench, mini, namespace

from swarmnet.api.v1 import types_pb2 as types
from swarmnet.worker.orchestrator.process import private, private_watch
from swarmnet.worker.orchestrator.process.taskdir import Launch, TaskDirectory
from swarmnet.worker.orchestrator.sandbox.inotify_guard import _user_and_filters

__all__ = ["bench", "mini", "namespace"]


@pytest.fixture
def usual(monkeypatch: pytest.MonkeyPatch) -> Iterator[Path]:
    """In place of /var/lib/swarmnet: with the state of a manager that does not run."""
    with tempfile.TemporaryDirectory(dir="/var/tmp") as folder:
        Path(folder, "manager").mkdir()
        Path(folder, "manager/kek").write_text("secret")
        monkeypatch.setattr(private, "_USUAL", (Path(folder),))
        yield Path(folder)


async def test_neither_the_state_of_a_manager_nor_its_sockets_are_seen(
    bench: Bench, mini: Path, usual: Path, tmp_path_factory: pytest.TempPathFactory
) -> None:
    beside = Manager(tmp_path_factory.mktemp("beside"))
    await beside.start()
    try:
        assert os.listdir(beside.folder / "state")
        theirs = (usual, beside.folder / "state", beside.folder / "run", bench.state_dir)
        bench.start("sh", "-c", f"find {' '.join(map(str, theirs))} 2>/dev/null; echo $?", user="root")
        await bench.reached(types.TASK_STATE_COMPLETE)
        assert bench.log().splitlines() == [str(usual), "1"], "the others are in its host's /tmp"
    finally:
        await beside.stop()


async def test_nor_those_of_a_daemon_that_comes_after_the_task(bench: Bench) -> None:
    async def seen(folder: str) -> bytes:
        return (await bench.executor.execute(TASK, ["ls", folder])).out

    bench.start("sleep", "100", user="root")
    await bench.reached(types.TASK_STATE_RUNNING)
    hidden = private_watch.look(bench.state_dir, (), {})
    with tempfile.TemporaryDirectory(dir="/var/tmp") as folder:
        os.mkdir(f"{folder}/kek")
        assert await seen(folder) == b"kek\n", "the control"
        hidden = private_watch.look(bench.state_dir, [Path(folder)], hidden)
        assert await seen(folder) == b""
        assert os.listdir(folder) == ["kek"]
        assert Path(folder) in hidden[TASK]


@pytest.mark.slow
async def test_nor_while_a_manager_is_restarted(tmp_path: Path) -> None:
    manager = Manager(tmp_path)
    await manager.start()
    try:
        assert tmp_path / "state" in private.directories([])
    finally:
        await manager.stop()
    private._locked.cache_clear()  # as a minute later
    assert tmp_path / "state" in private.directories([])


async def test_nor_are_they_among_bound_files(bench: Bench, mini: Path, usual: Path) -> None:
    mounts = [types.Mount(type=types.MOUNT_TYPE_BIND, source=str(usual.parent), target="/run/all")]
    bench.start("ls", "-A", f"/run/all/{usual.name}", image="mini", mounts=mounts)
    await bench.reached(types.TASK_STATE_COMPLETE)
    assert bench.log() == ""


async def test_nor_can_they_be_bound(bench: Bench, usual: Path) -> None:
    source = str(usual / "manager")
    bench.start("true", mounts=[types.Mount(type=types.MOUNT_TYPE_BIND, source=source, target="/run/all")])
    assert "does not exist" in (await bench.reached(types.TASK_STATE_REJECTED)).message


async def test_nor_does_a_link_lead_there_that_comes_while_the_task_starts(
    bench: Bench, usual: Path, replaced: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Another task may write where the source is."""
    begin = bench.executor._starter.start

    def start_later(directory: TaskDirectory, launch: Launch, files: int) -> tuple[int, int]:
        replaced.unlink()
        replaced.symlink_to(usual / "manager/kek")
        return begin(directory, launch, files)

    monkeypatch.setattr(bench.executor._starter, "start", start_later)
    mount = types.Mount(type=types.MOUNT_TYPE_BIND, source=str(replaced), target="/run/key")
    bench.start("cat", "/run/key", user="root", mounts=[mount])
    message = (await bench.reached(types.TASK_STATE_REJECTED)).message
    assert message == f"cannot start: cannot mount {replaced}: a link came there meanwhile"


@pytest.mark.parametrize(("name", "reached"), [("docker-read-only.sock", True), ("manager.sock", False)])
async def test_a_task_may_be_given_dockers_api_alone(
    bench: Bench, usual: Path, name: str, reached: bool
) -> None:
    with socket.socket(socket.AF_UNIX) as served:
        served.bind(str(usual / name))
        target = "/var/run/docker.sock"
        mount = types.Mount(type=types.MOUNT_TYPE_BIND, source=str(usual / name), target=target)
        bench.start("test", "-S", target, mounts=[mount])
        state = types.TASK_STATE_COMPLETE if reached else types.TASK_STATE_REJECTED
        await bench.reached(state)


def test_directories_are_those_that_links_lead_to_and_none_is_inside_of_another(
    tmp_path: Path, usual: Path
) -> None:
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


async def test_a_task_that_calls_itself_a_manager_hides_nothing(bench: Bench, usual: Path) -> None:
    script = "import fcntl, time; held = open('/run/own', 'w'); fcntl.flock(held, fcntl.LOCK_EX)"
    script += "; print(flush=True); time.sleep(100)"
    mounts = [types.Mount(type=types.MOUNT_TYPE_TMPFS, target="/run")]
    bench.start("python3", "-c", script, "swarmnet-manager", "--state-dir=/etc", mounts=mounts)
    await bench.reached(types.TASK_STATE_RUNNING)
    async with asyncio.timeout(TIMEOUT_S):
        while not bench.log():  # noqa: ASYNC110 - a file says nothing
            await asyncio.sleep(0.01)
    assert Path("/etc") not in private.directories([])


def test_a_workers_images_are_private_wherever_they_are() -> None:
    assert list(private._given(["swarmnet-worker", "--image-store=/srv/images"])) == [Path("/srv/images")]


def test_a_command_line_that_no_daemon_would_take_stops_nobody(tmp_path: Path) -> None:
    """Whoever has a lock may call himself a manager."""
    script = "import fcntl, sys; held = open(sys.argv[-1], 'w'); fcntl.flock(held, fcntl.LOCK_EX)"
    script += "; print(flush=True); sys.stdin.read()"
    words = ["swarmnet-manager", "--state-dir", "--run-dir", str(tmp_path / "held")]
    command = [sys.executable, "-c", script, *words]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as process:
        assert process.stdout is not None
        process.stdout.readline()
        private._locked.cache_clear()
        try:
            assert tmp_path not in private.directories([])
        finally:
            process.communicate()


@pytest.mark.parametrize("name", [b"caf\xe9", b"\rUid:\t0\t0\t0\t0"])
def test_a_process_is_not_roots_whatever_it_calls_itself(name: bytes) -> None:
    octal = "".join(f"\\{each:03o}" for each in name)
    command = ["sh", "-c", f"printf '{octal}' > /proc/$$/comm; echo; read _"]  # this Python may be in /root
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, user=65534) as process:
        assert process.stdout is not None
        process.stdout.readline()
        assert not private.is_hosts_root(str(process.pid))
        seen = _user_and_filters(process.pid)
        assert seen is not None
        assert seen[0] == 65534


def test_a_daemons_clients_are_no_new_daemons(tmp_path: Path) -> None:
    """For a new one all locks of the host are listed, which holds up the start of a task."""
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


def test_whatever_name_a_socket_has_tasks_start() -> None:
    """Any user of the host chooses some."""
    with (
        tempfile.TemporaryDirectory(dir="/var/tmp") as here,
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
async def test_no_task_speaks_to_a_service_whatever_that_calls_its_socket(bench: Bench, name: bytes) -> None:
    with (
        tempfile.TemporaryDirectory(dir="/var/tmp") as here,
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
    """A file that was a socket when the worker looked. Another one is gone by now."""
    with tempfile.TemporaryDirectory(dir="/var/tmp") as here:
        (file := Path(here, "file")).write_text("seen")
        monkeypatch.setattr(private, "sockets", lambda: (Path(here, "gone"), file))
        yield file


async def test_what_has_taken_the_place_of_a_socket_stays(bench: Bench, replaced: Path) -> None:
    """Whoever has a socket may put a link to another folder there while a task starts."""
    bench.start("cat", str(replaced), user="root")
    await bench.reached(types.TASK_STATE_COMPLETE)
    assert bench.log() == "seen\n"


def test_tasks_start_while_a_process_ends_whose_folder_names_a_socket() -> None:
    with (
        tempfile.TemporaryDirectory(dir="/var/tmp") as here,
        closing(socket.socket(socket.AF_UNIX)) as bound,
        subprocess.Popen(["sleep", "infinity"], cwd=here) as process,
    ):
        name = f"/proc/{process.pid}/cwd/socket"
        bound.bind(name)
        process.kill()
        os.waitid(os.P_PID, process.pid, os.WEXITED | os.WNOWAIT)
        with pytest.raises(FileNotFoundError):  # the link is there, and leads nowhere
            Path(name).parent.readlink()
        assert not {each for each in private.sockets() if each.match("socket") and here in str(each)}
        assert Path(name) not in private.directories([Path(name)])
