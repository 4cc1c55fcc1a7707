"""A daemon on a lab's host. Files and /proc hold all state, so any process can control it."""

import fcntl
import json
import os
import signal
import subprocess
import time
from collections.abc import Callable, Generator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Final, Literal, Self, cast, get_args

from swarmnet.cli.lab import descriptor_store, init_requests, processes
from swarmnet.cli.lab.instance import COMMAND_TIMEOUT_S, HOSTS, DaemonKind, Host, Instance, host_environment
from swarmnet.cli.lab.layouts import behind_routers
from swarmnet.core.errors import DeadlineExceeded, FailedPrecondition, InvalidArgument, Unavailable
from swarmnet.host.runtime.interpreter import PYTHON

_START: Final = 'log=$1 pid=$2; shift 2; setsid "$@" </dev/null >>"$log" 2>&1 & echo $! >"$pid"'
"""Shell command that starts a daemon detached in its own session, and records its PID in the lab."""
_LOGGED: Final = 'exec "$@" </dev/null >>"$0" 2>&1'
_POLL_S: Final = 0.02
_ASK_S: Final = 5.0

State = Literal["stopped", "running", "paused"]


@dataclass(frozen=True, slots=True)
class Daemon:
    lab: Instance
    host: Host
    kind: DaemonKind
    name: str
    """The name of its log and PID file: HOST, or HOST.KIND for a host's second daemon."""

    @classmethod
    def on(cls, lab: Instance, name: str, kind: DaemonKind | None = None) -> Self:
        """Return the host's own daemon, or the one of the given `kind`."""
        host = lab.host(name)
        own = _own_kind(lab, host)
        if kind not in (None, *get_args(DaemonKind)):
            raise InvalidArgument(f"there is no daemon {kind!r}", hint="Use manager or worker.")
        if (chosen := kind or own) is None:
            raise InvalidArgument(
                f"{name} has no daemon of its own", hint="Name the daemon: manager or worker."
            )
        return cls(lab, host, chosen, name if own in (None, chosen) else f"{name}.{chosen}")

    @classmethod
    def enabled_on(cls, lab: Instance, host: Host) -> list[Self]:
        """Return the daemons that have ever been started on the host. Its boot starts them."""
        daemons = (cls.on(lab, host.name, kind) for kind in get_args(DaemonKind))
        return [each for each in daemons if each.last_start.exists()]

    def __str__(self) -> str:
        return f"swarmnet-{self.kind} on {self.host.name}"

    @property
    def log(self) -> Path:
        return self.lab.logs / f"{self.name}.log"

    def state(self) -> State:
        try:
            process = self.process()
            command = (process / "cmdline").read_bytes()  # empty while the process starts or ends
            fields = (process / "stat").read_text().rpartition(")")[2].split()
        except FileNotFoundError, ProcessLookupError:
            return "stopped"
        letter, threads = fields[0], int(fields[17])
        # The files and locks of a zombie stay open until its last thread has ended.
        if (letter in "ZX" and threads <= 1) or (command and b"swarmnet" not in command):
            return "stopped"
        return "paused" if letter == "T" else "running"

    def start(self, options: Sequence[str]) -> None:
        argv = [f"swarmnet-{self.kind}"]
        if self.host in behind_routers(self.lab.layout, self.lab.hosts):
            argv += ["--advertise-addr", self.host.address]
        self._start([*argv, *options], host_environment())

    def start_as_before(self) -> None:
        """Start the daemon with the options and environment of its last start."""
        self._start(*json.loads(self.last_start.read_text()))

    def run_beside(self, option: str) -> None:
        """Run the command line of the last start with one more option. A failure shows only in the log."""
        argv, environment = json.loads(self.last_start.read_text())
        entered = self.lab.entered(self.host, ["sh", "-c", _LOGGED, str(self.log), *argv, option])
        subprocess.run(entered, env=environment, check=False)

    def _start(self, argv: list[str], environment: dict[str, str]) -> None:
        self.lab.require_on(self.host, f"start swarmnet-{self.kind} on")
        with _locked(self._pid_file.parent):
            if (state := self.state()) != "stopped":
                raise FailedPrecondition(f"cannot start {self}: it is {state}", hint="Stop or kill it first.")
            if _own_kind(self.lab, self.host) is None:
                _kind_file(self.lab, self.host).write_text(self.kind)
            new = self.last_start.with_suffix(".new")
            new.touch(mode=0o600)
            new.write_text(json.dumps([argv, environment]))
            new.replace(self.last_start)
            if self.kind == "worker":
                folder = HOSTS / self.host.name
                environment = environment | {"NOTIFY_SOCKET": str(folder / descriptor_store.SOCKET)}
                if init_requests.ask(self.lab, [self.host], "has-kept-sockets"):
                    argv = [*PYTHON, "-m", descriptor_store.__name__, str(folder), *argv]
            files = [str(self.log), str(self._pid_file)]
            entered = self.lab.entered(self.host, ["sh", "-c", _START, "sh", *files, *argv])
            started = subprocess.run(
                entered, env=environment, input="", capture_output=True, text=True, check=False
            )
        if started.returncode:
            raise Unavailable(f"cannot start {self}: {started.stderr.strip()}")

    def wait_until_answering(self) -> None:
        """Wait until the daemon answers on its socket. Raise Unavailable if it exits first."""
        self._wait(self._answers, "answer")

    def end(self, number: signal.Signals, *, keep_sockets: bool) -> None:
        self._require("kill" if number == signal.SIGKILL else "stop", "running", "paused")
        if keep_sockets:
            if self.kind != "worker":
                raise InvalidArgument(
                    f"cannot keep the sockets of {self}: only a worker has DNS sockets",
                    hint="Omit the option, or select the host's worker.",
                )
            init_requests.ask(self.lab, [self.host], "keep-sockets")
            if number == signal.SIGTERM:  # which follows, since a worker that is still starting ignores this
                self._signal(signal.SIGINT)  # the unit's RestartKillSignal
        self._signal(number)
        self._signal(signal.SIGCONT)
        self._wait(lambda: self.state() == "stopped", "end")
        if self.kind == "worker":  # the store closes the sockets that it does not keep before it answers
            init_requests.ask(self.lab, [self.host], "has-kept-sockets")

    def pause(self) -> None:
        self._require("pause", "running")
        self._signal(signal.SIGSTOP)
        self._wait(lambda: self.state() != "running", "pause")

    def resume(self) -> None:
        self._require("resume", "paused")
        self._signal(signal.SIGCONT)

    @property
    def _pid_file(self) -> Path:
        return self.lab.folder / "pids" / self.name

    @property
    def last_start(self) -> Path:
        return self.lab.host_folder(self.host) / f"{self.kind}.json"

    def process(self) -> Path:
        """Return the /proc directory of the daemon's last process."""
        return Path(f"{self.lab.root()}/proc/{self._pid_file.read_text().strip() or 0}")

    def _require(self, verb: str, *states: State) -> None:
        self.lab.require_on(self.host, f"{verb} swarmnet-{self.kind} on")
        if (state := self.state()) not in states:
            hint = f"Start it first. Its log is {self.log}." if state == "stopped" else ""
            raise FailedPrecondition(f"cannot {verb} {self}: it is {state}", hint=hint)

    def _signal(self, number: signal.Signals) -> None:
        processes.send(self.process(), number)

    def _answers(self) -> bool:
        if self.state() == "stopped":
            last = self.log.read_text(errors="replace").strip().splitlines()[-3:]
            raise Unavailable("\n".join([f"{self} has exited:", *last]), hint=f"See {self.log}.")
        socket = self.lab.socket(self.host, self.kind)
        return socket.exists() and _answers_at(socket)

    def _wait(self, is_done: Callable[[], bool], verb: str) -> None:
        deadline = time.monotonic() + COMMAND_TIMEOUT_S
        while not is_done():
            if time.monotonic() > deadline:
                raise DeadlineExceeded(
                    f"{self} did not {verb} within {COMMAND_TIMEOUT_S:.0f} s", hint=f"See {self.log}."
                )
            time.sleep(_POLL_S)


def _own_kind(lab: Instance, host: Host) -> DaemonKind | None:
    if host.kind != "bare":
        return host.kind
    file = _kind_file(lab, host)
    return cast("DaemonKind | None", (file.exists() and file.read_text()) or None)


def _kind_file(lab: Instance, host: Host) -> Path:
    return lab.folder / f"{host.name}.kind"


def _answers_at(socket: Path) -> bool:
    import grpc  # late, because the lab's init process starts daemons and then forks

    from swarmnet.api.v1.local_pb2 import GetInfoRequest
    from swarmnet.api.v1.local_pb2_grpc import LocalStub
    from swarmnet.client.managers import blocking_channel

    with blocking_channel(f"unix:{socket}", None) as channel:
        try:
            LocalStub(channel).GetInfo(GetInfoRequest(), timeout=_ASK_S)
        except grpc.RpcError:
            return False
    return True


@contextmanager
def _opened(folder: Path) -> Generator[int]:
    descriptor = os.open(folder, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
    try:
        yield descriptor
    finally:
        os.close(descriptor)


@contextmanager
def _locked(folder: Path) -> Generator[None]:
    with _opened(folder) as descriptor:
        fcntl.flock(descriptor, fcntl.LOCK_EX)
        yield
