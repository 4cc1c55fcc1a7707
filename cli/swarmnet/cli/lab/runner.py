"""The life cycle of a lab: create hosts, start daemons, run a command and clean up.

    swarmnet lab run             waits; killing it in any way ends the lab
    ├── disk guard               outlives the lab to thaw its disks; see disk_guard.py
    └── init process             new PID, mount and network namespaces, and the underlay
        ├── one per host         holds the host's namespaces; see host_init.py
        ├── daemons              on their hosts
        └── COMMAND              on the underlay bridge, with SWARMNET_HOST and SWARMNET_LAB

When the init process of a PID namespace exits, the kernel kills the other processes and frees their network
and mount namespaces. Only empty cgroups remain; they are removed at exit or when the next lab starts.
"""

import contextlib
import os
import shutil
import signal
import subprocess
import sys
import tempfile
from collections.abc import Callable, Generator, Sequence
from dataclasses import dataclass
from pathlib import Path
from types import FrameType
from typing import Final, NoReturn

from swarmnet.cli.lab import (
    capacity,
    cgroups,
    disk_guard,
    hosts,
    init_requests,
    layouts,
    outside,
    profiles,
    scratch,
)
from swarmnet.cli.lab.control import Lab
from swarmnet.cli.lab.instance import DaemonKind, Layout
from swarmnet.core.errors import InvalidArgument, SwarmnetError
from swarmnet.host.runtime.interpreter import PYTHON
from swarmnet.host.system import libc

SETUP_FAILED: Final = 125
"""The exit status if the lab or its command cannot start, as for `docker run`."""


@dataclass(frozen=True, slots=True)
class LabConfig:
    """The options of `lab run`."""

    managers: int
    workers: int
    bare: tuple[str, ...] = ()
    join: bool = True
    both: bool = False
    """Run both daemons on every host. The second one does not join the swarm."""
    logs: Path = Path("out/lab")
    """Directory for the daemons' logs."""
    likes: tuple[str, ...] = ()
    """The --like values, which select profiles from profiles.py."""
    layout: Layout = "flat"
    with_worker: bool = False
    """Run a worker on each manager's host too, and join it."""
    disks: tuple[str, ...] = ()
    """The hosts that start with a disk of their own."""

    def check(self) -> None:
        """Raise an error for options that no lab can have."""
        layouts.check(self.layout, self.profiles().values())
        if self.with_worker and not self.managers:
            raise InvalidArgument("--with-worker needs a manager", hint="Omit it, or add --managers 1.")
        names = [site.name for site in self.sites()]
        if unknown := [name for name in self.disks if name not in names]:
            raise InvalidArgument(f"--disk names no host: {unknown[0]!r}", hint=f"Hosts: {', '.join(names)}.")

    def command_line(self) -> list[str]:
        """Return the command line that starts this lab on the running kernel, without logs and COMMAND."""
        argv = [
            *PYTHON,
            "-m",
            "swarmnet.cli",
            "lab",
            "run",
            "--kernel=host",
            f"--layout={self.layout}",
        ]
        argv += [f"--managers={self.managers}", f"--workers={self.workers}"]
        argv += [*(f"--host={name}" for name in self.bare), *(f"--like={each}" for each in self.likes)]
        argv += [f"--disk={name}" for name in self.disks]
        flags = {"--no-join": not self.join, "--both": self.both, "--with-worker": self.with_worker}
        return [*argv, *(flag for flag, is_set in flags.items() if is_set)]

    def daemons(self) -> list[tuple[str, DaemonKind]]:
        """Return the host and kind of each daemon that the lab starts."""
        second = {"manager": self.both or self.with_worker, "worker": self.both}
        kinds: tuple[DaemonKind, ...] = ("manager", "worker")
        sites = (site for site in self.sites() if site.kind != "bare")
        return [
            (site.name, kind) for site in sites for kind in kinds if kind == site.kind or second[site.kind]
        ]

    def sites(self) -> tuple[hosts.HostPlan, ...]:
        return hosts.plan(self.managers, self.workers, self.bare, self.layout)

    def profiles(self) -> dict[str, str]:
        return profiles.parse_profiles(self.likes, [site.name for site in self.sites()])


def run(wanted: LabConfig, command: Sequence[str], report: Callable[[str], None]) -> int:
    """Start a lab, run `command` in it, and return its exit status."""
    capacity.raise_neighbour_limits(len(wanted.sites()), report)
    with (
        disk_guard.running() as guard,
        scratch.folder("swarmnet-lab-") as folder,
        cgroups.lab_cgroups(folder.name),
    ):
        libc.unshare(libc.CLONE_NEWPID)
        pid = os.fork()
        if pid == 0:
            _run_init(wanted, folder, guard, command, report)
        guard.close()
        (folder / "root.pid").write_text(str(pid))
        with _kill_on_signal(pid):
            return _exit_status(os.waitpid(pid, 0)[1])


def with_logs(wanted: Path | None, action: Callable[[Path], int]) -> int:
    """Call `action` with a log directory and return its status. The default one is kept only on failure."""
    if wanted is not None:
        wanted.mkdir(parents=True, exist_ok=True)
        return action(wanted.absolute())
    folder, status = Path(tempfile.mkdtemp(prefix="swarmnet-logs-", dir=scratch.parent())), 1
    try:
        status = action(folder)
    finally:
        if status and any(folder.iterdir()):
            print(f"logs: {folder}", file=sys.stderr)
        else:
            shutil.rmtree(folder)
    return status


@contextlib.contextmanager
def _kill_on_signal(pid: int) -> Generator[None]:
    """Ignore Ctrl-C, which the command handles, and kill the lab's init process on SIGTERM or SIGHUP."""

    def end(number: int, _frame: FrameType | None) -> NoReturn:
        os.kill(pid, signal.SIGKILL)
        os.waitpid(pid, 0)
        sys.exit(128 + number)

    signal.signal(signal.SIGINT, signal.SIG_IGN)
    for number in (signal.SIGTERM, signal.SIGHUP):
        signal.signal(number, end)
    yield
    for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
        signal.signal(number, signal.SIG_DFL)


def _run_init(
    wanted: LabConfig,
    folder: Path,
    guard: disk_guard.Guard,
    command: Sequence[str],
    report: Callable[[str], None],
) -> NoReturn:
    status = SETUP_FAILED
    try:
        libc.die_with_parent()
        signal.signal(signal.SIGINT, signal.SIG_IGN)
        lab = _build(wanted, folder, guard)
        for name in dict.fromkeys(wanted.disks):
            lab.attach_disk(name)
        init_requests.ask(lab, lab.hosts, "power-on")
        for host, kind in wanted.daemons():
            lab.start(host, daemon=kind, wait=False)
        status = _in_child(lambda: _form(lab, wanted, report)) or _in_child(lambda: _exec(lab, command))
    except SwarmnetError as error:
        print(f"Error: {error}", file=sys.stderr)
    except (OSError, subprocess.CalledProcessError) as error:
        print(f"Error: cannot create the lab: {error}", file=sys.stderr)
    finally:
        sys.stdout.flush()
        os._exit(status)


def _build(wanted: LabConfig, folder: Path, guard: disk_guard.Guard) -> Lab:
    with open("/proc/self/ns/net", "rb") as machine:
        libc.unshare(libc.CLONE_NEWNS | libc.CLONE_NEWNET)
        _mount(folder.name)
        outside.mount_machine_namespace(machine.fileno())
    (folder / "pids").mkdir()
    made = hosts.make(wanted.sites(), folder, wanted.layout, wanted.profiles(), guard)
    lab = Lab(folder, wanted.logs, Path("/proc/self/ns/pid").stat().st_ino, made, wanted.layout)
    lab.save()
    return lab


def _mount(name: str) -> None:
    libc.mount("none", "/", flags=libc.MS_REC | libc.MS_PRIVATE)
    libc.mount("proc", "/proc", "proc")
    cgroups.mount_sys(name)
    libc.mount("lab", "/run", "tmpfs", options="mode=755")
    Path("/run/netns").mkdir()
    # Otherwise `ip netns add` mounts it on itself, and the covered mounts could never be removed.
    libc.mount("netns", "/run/netns", "tmpfs", options="mode=755")


def _in_child(action: Callable[[], int]) -> int:
    """Run `action` in a child process and return its exit status, reaping orphans in the meantime.

    Forking keeps the init process small.
    """
    pid = os.fork()
    if pid == 0:
        signal.signal(signal.SIGINT, signal.SIG_DFL)
        try:
            os._exit(action())
        except (SwarmnetError, OSError) as error:
            print(f"Error: {error}", file=sys.stderr)
        finally:
            sys.stdout.flush()
            sys.stderr.flush()
            os._exit(SETUP_FAILED)
    while True:
        ended, status = os.wait()
        if ended == pid:
            return _exit_status(status)


def _form(lab: Lab, wanted: LabConfig, report: Callable[[str], None]) -> int:
    from swarmnet.cli.lab import cluster

    cluster.form(lab, wanted.daemons(), join=wanted.join, with_worker=wanted.with_worker, report=report)
    return 0


def _exec(lab: Lab, command: Sequence[str]) -> NoReturn:
    os.execvpe(command[0], list(command), dict(os.environ) | lab.environment())  # noqa: S606  no shell wanted


def _exit_status(status: int) -> int:
    code = os.waitstatus_to_exitcode(status)
    return code if code >= 0 else 128 - code
