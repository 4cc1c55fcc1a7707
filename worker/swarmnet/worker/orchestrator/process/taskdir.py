"""The files of one task, below the worker's state directory: tasks/<task id>/

spec      what the shim is to run; 0600, since variables may be secret
lock      held by the shim as long as anything of the task lives
status    the shim's pid, and how far the task is
resolv.conf   where the task's names are looked up
log.*     what the task wrote to stdout and stderr: see tasklog.py
trouble   what the shim itself had to say, were it to fail
given_up  why the worker killed the task, if it did
interrupted   present if the task was stopped because the host shut down
"""

from __future__ import annotations

import fcntl
import os
import shutil
import signal
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from swarmnet.api.v1 import types_pb2 as types
from swarmnet.api.v1.dispatcher_pb2 import TaskStatus
from swarmnet.core.limits import STOP_GRACE_PERIOD_S
from swarmnet.worker.orchestrator.process import shim_processes, volumes
from swarmnet.worker.orchestrator.sandbox import cgroups
from swarmnet.worker.orchestrator.shim import shim

_KILLED: Final = 128 + signal.SIGKILL
_LOST: Final = "the task ended while nobody watched: its host restarted, or its shim was killed"


@dataclass(frozen=True, slots=True)
class Launch:
    """A task as the shim starts it. `root` is / for the host's own files, `user` is (uid, gid).

    `hidden` are directories that a task on the host's files must not see.
    `resolv_conf` is a text.
    """

    namespace: Path
    hostname: str
    root: Path
    workdir: str
    user: tuple[int, int]
    grace_s: float
    arguments: tuple[str, ...]
    variables: tuple[str, ...]
    hidden: tuple[Path, ...]
    resolv_conf: str
    more: tuple[tuple[str, str], ...] = ()
    """What `launch_fields` has for the shim."""
    folders: tuple[Path, ...] = ()
    """Folders that have to be there when the task starts; those that are empty become the task's user's."""

    def encode(self, resolv_conf: Path) -> bytes:
        return shim.encode(
            [
                ("namespace", str(self.namespace)),
                ("hostname", self.hostname),
                ("root", str(self.root)),
                ("workdir", self.workdir),
                ("user", f"{self.user[0]}:{self.user[1]}"),
                ("grace_s", str(self.grace_s)),
                ("resolv_conf", str(resolv_conf)),
                *(("argument", each) for each in self.arguments),
                *(("variable", each) for each in self.variables),
                *(("hidden", str(each)) for each in self.hidden),
                *self.more,
            ]
        )


@dataclass(frozen=True, slots=True)
class Status:
    """What the shim last said. `state` is starting, running or ended; `init`: pid of its first process;
    `trouble`: why it never ran; `unhealthy`: why it was stopped though nobody asked for it."""

    pid: int = 0
    state: str = ""
    code: int = 0
    stopped: bool = False
    trouble: str = ""
    init: int = 0
    unhealthy: str = ""
    interrupted: bool = False


UNREADABLE: Final = Status(state="unreadable")
"""Nothing is known of the task, as after a power cut."""


def outcome(task_id: str, last: Status, *, stopping: bool) -> TaskStatus:
    """`stopping`: the worker has asked the task to end."""
    state, message = _state(task_id, last, stopping=stopping)
    return TaskStatus(task_id=task_id, state=state, message=message, exit_code=last.code)


def _state(task_id: str, last: Status, *, stopping: bool) -> tuple[types.TaskState.ValueType, str]:
    if last.state != "ended":
        return (types.TASK_STATE_SHUTDOWN, "") if stopping else (types.TASK_STATE_FAILED, _LOST)
    if last.stopped and last.interrupted and not stopping:  # a failure, so that `on-failure` restarts it
        return types.TASK_STATE_FAILED, "stopped because its host shut down"
    if last.stopped:
        return types.TASK_STATE_SHUTDOWN, ""
    if last.trouble:
        return types.TASK_STATE_REJECTED, f"cannot start: {last.trouble}"
    if last.unhealthy:
        return types.TASK_STATE_FAILED, last.unhealthy
    if not last.code:
        return types.TASK_STATE_COMPLETE, ""
    if last.code == _KILLED and cgroups.ran_out_of_memory(task_id):
        return types.TASK_STATE_FAILED, "it was killed: out of the memory that its limit allows"
    return types.TASK_STATE_FAILED, f"the command ended with {last.code}"


@dataclass(frozen=True, slots=True)
class Kept:
    """What a worker has to know of a task that an earlier one started."""

    grace_s: float = STOP_GRACE_PERIOD_S
    volumes: frozenset[str] = frozenset()
    root: Path = Path("/")
    hidden: frozenset[Path] = frozenset()


@dataclass(frozen=True, slots=True)
class TaskDirectory:
    path: Path

    @property
    def task_id(self) -> str:
        return self.path.name

    @property
    def trouble(self) -> Path:
        return self.path / "trouble"

    def create(self, launch: Launch) -> None:
        """Make the directory anew."""
        self.remove()
        self.path.mkdir(mode=0o700, parents=True)
        descriptor = os.open(self.path / "spec", os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600)
        with os.fdopen(descriptor, "wb") as file:
            file.write(launch.encode(resolv_conf := self.path / "resolv.conf"))
        resolv_conf.write_text(launch.resolv_conf)
        resolv_conf.chmod(0o644)  # whoever the task runs as
        for folder in launch.folders:
            if not folder.exists():
                folder.mkdir(parents=True, exist_ok=True)
                folder.chmod(volumes.MODE)
            if folder.stat().st_uid == 0 and not any(folder.iterdir()):
                os.chown(folder, *launch.user)

    def kept(self) -> Kept:
        """What an earlier worker started; of what cannot be read nothing."""
        try:
            fields = shim.decode((self.path / "spec").read_bytes())  # an older worker's may have fewer
            return Kept(
                grace_s=float(fields.get("grace_s", [str(STOP_GRACE_PERIOD_S)])[0]),
                volumes=frozenset(fields.get("volume", ())),
                root=Path(fields.get("root", ["/"])[0]),
                hidden=frozenset(map(Path, fields.get("hidden", ()))),
            )
        except (OSError, ValueError):
            return Kept()

    def lock(self) -> int:
        """A locked descriptor for the shim to inherit. BlockingIOError while the task is alive."""
        descriptor = os.open(self.path / "lock", os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
        try:
            fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            os.close(descriptor)
            raise
        return descriptor

    def is_alive(self) -> bool:
        """Whether a shim holds the lock, or the one that was there before this directory was a copy."""
        return self._is_locked() or self._pid_in_proc() > 0

    def _is_locked(self) -> bool:
        if not (self.path / "lock").exists():
            return False
        try:
            os.close(self.lock())
        except BlockingIOError:
            return True
        return False

    def _pid_in_proc(self) -> int:
        """The pid of the task's shim if it holds the lock of another copy of this directory; else 0."""
        status = self.status()
        if status == UNREADABLE:
            return shim_processes.by_directory().get(self.path, 0)
        if status.state == "ended" or not status.pid:
            return 0
        home = shim_processes.directory_of(status.pid)
        return status.pid if home is not None and home.name == self.task_id else 0

    def status(self) -> Status:
        """An empty one when the shim has not written any yet."""
        try:
            fields = shim.decode((self.path / "status").read_bytes())
            last = {name: values[-1] for name, values in fields.items()}
            return Status(
                pid=int(last["pid"]),
                state=last["state"],
                code=int(last.get("code", "0")),
                stopped=last.get("stopped") == "1",
                trouble=last.get("trouble", ""),
                init=int(last.get("init", "0")),
                unhealthy=last.get("unhealthy", "") or self._given_up(),
                interrupted=(self.path / "interrupted").exists(),
            )
        except FileNotFoundError:
            return Status()
        except (OSError, KeyError, ValueError):
            return UNREADABLE

    def give_up(self, why: str) -> None:
        """Note why the task is killed: that is its end's reason, also for the next worker."""
        (self.path / "given_up").write_text(why)

    def mark_interrupted(self) -> None:
        """Record that the task is being stopped because the host shuts down."""
        (self.path / "interrupted").touch()

    def _given_up(self) -> str:
        noted = self.path / "given_up"
        return noted.read_text() if noted.exists() else ""

    def look(self) -> tuple[bool, Status]:
        """Whether anything of it is alive, and what its shim said last: all, if nothing is alive."""
        return self.is_alive(), self.status()

    def kill(self) -> None:
        """Everything that is alive of the task, when its status does not say who its shim is: whoever has the
        lock's file open."""
        if (stray := self._pid_in_proc()) > 0:
            with suppress(ProcessLookupError):
                os.kill(stray, signal.SIGKILL)  # the task ends with it
        if not (self.path / "lock").exists():
            return
        wanted = (self.path / "lock").stat()
        for descriptor in Path("/proc").glob("[0-9]*/fd/*"):
            with suppress(OSError):  # it has ended meanwhile
                pid = int(descriptor.parts[2])
                if pid != os.getpid() and os.path.samestat(descriptor.stat(), wanted):
                    os.kill(pid, signal.SIGKILL)

    def remove(self) -> None:
        if self.path.exists():
            shutil.rmtree(self.path)


def found(state_dir: Path) -> list[tuple[TaskDirectory, Kept]]:
    """The directories of every task that this host still knows of, and of those whose files are lost: they
    get a status that cannot be read, so that they are ended."""
    for home in shim_processes.by_directory():
        task = directory(state_dir, home.name)
        if home == task.path and task.status() == Status() and not task.is_alive():
            task.path.mkdir(mode=0o700, parents=True, exist_ok=True)
            (task.path / "status").touch()
    return [(each, each.kept()) for each in directories(state_dir)]


def directories(state_dir: Path) -> list[TaskDirectory]:
    """The directories of every task that this host still knows of."""
    folder = state_dir / "tasks"
    if not folder.is_dir():
        return []
    return [TaskDirectory(each) for each in sorted(folder.iterdir()) if each.is_dir()]


def directory(state_dir: Path, task_id: str) -> TaskDirectory:
    return TaskDirectory(state_dir / "tasks" / task_id)
