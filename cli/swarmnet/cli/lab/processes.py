"""The processes of one lab host, among those of all hosts in the lab's PID namespace."""

import os
import signal
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Final, NamedTuple

from swarmnet.cli.lab.instance import COMMAND_TIMEOUT_S, Host, Instance
from swarmnet.core.errors import DeadlineExceeded
from swarmnet.host.system import libc

_POLL_S: Final = 0.01
_GONE: Final = (FileNotFoundError, ProcessLookupError)


class Process(NamedTuple):
    path: Path
    """Its directory in the lab's /proc."""
    name: str
    parent: int
    """The parent's PID, or 0 if the parent is outside the lab."""
    uts_namespace: str
    cgroups: str

    @property
    def pid(self) -> int:
        return int(self.path.name)


def on_host(lab: Instance, host: Host) -> list[Process]:
    """Return the host's processes except its init, parents first.

    Tasks and containers have namespaces of their own, so they are found by their ancestors or cgroups.
    """
    every = {each.pid: each for each in _all(lab)}
    owners = {every[pid].uts_namespace: pid for pid in (1, *(h.pid for h in lab.hosts)) if pid in every}

    def belongs(process: Process) -> bool:
        if process.uts_namespace in owners:
            return owners[process.uts_namespace] == host.pid
        in_cgroup = f"/{lab.folder.name}/{host.name}/" in process.cgroups
        return in_cgroup or (process.parent in every and belongs(every[process.parent]))

    def depth(process: Process) -> int:
        return 1 + depth(every[process.parent]) if process.parent in every else 0

    return sorted((each for each in every.values() if each.pid != host.pid and belongs(each)), key=depth)


def freeze_all(lab: Instance, host: Host) -> None:
    """Stop the host's processes, so that none can react to the end of another.

    A child of an nsenter outside the lab is spared: nsenter would stop itself too, and never reap it.
    """

    def are_frozen() -> bool:
        found = [each for each in on_host(lab, host) if each.parent]
        were_frozen = all(_thread_states(each) <= set("TtDZX") for each in found)
        for each in found:
            send(each.path, signal.SIGSTOP)
        return were_frozen

    _wait(are_frozen, COMMAND_TIMEOUT_S)


def kill_all(lab: Instance, host: Host) -> None:
    """Kill the host's processes after `freeze_all`, and wait until they have ended."""
    while found := on_host(lab, host):
        # Those that still run go first. Then children, because the kernel resumes an orphaned process group.
        found.reverse()
        for each in sorted(found, key=lambda process: bool(process.parent)):
            send(each.path, signal.SIGKILL)
        if not _wait_for_end(found, COMMAND_TIMEOUT_S):
            raise DeadlineExceeded(f"a process has survived SIGKILL for {COMMAND_TIMEOUT_S:.0f} s")


def terminate(processes: Sequence[Process], timeout_s: float) -> None:
    """End processes as systemd does: with SIGTERM, and with SIGKILL after `timeout_s`."""
    for each in processes:
        send(each.path, signal.SIGTERM)
        send(each.path, signal.SIGCONT)
    if not _wait_for_end(processes, timeout_s):
        for each in processes:
            send(each.path, signal.SIGKILL)


def send(process: Path, number: signal.Signals) -> None:
    """Signal a process through its /proc directory, because its PID is valid only inside the lab."""
    with suppress(*_GONE):
        descriptor = os.open(process, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
        try:
            libc.pidfd_send_signal(descriptor, number)
        finally:
            os.close(descriptor)


def _all(lab: Instance) -> Iterator[Process]:
    for path in Path(f"{lab.root()}/proc").iterdir():
        if path.name.isdecimal():
            with suppress(*_GONE, PermissionError):  # the last: reaped while its link is read
                name, _, rest = (path / "stat").read_text(errors="replace").partition("(")[2].rpartition(")")
                namespace, cgroups = os.readlink(path / "ns/uts"), (path / "cgroup").read_text()
                yield Process(path, name, int(rest.split()[1]), namespace, cgroups)


def _thread_states(process: Process) -> set[str]:
    states = set()
    with suppress(*_GONE):
        for thread in (process.path / "task").iterdir():
            with suppress(*_GONE):
                states.add((thread / "stat").read_text(errors="replace").rpartition(")")[2].split()[0])
    return states


def _wait_for_end(processes: Sequence[Process], timeout_s: float) -> bool:
    return _wait(lambda: all(_thread_states(each) <= set("ZX") for each in processes), timeout_s)


def _wait(is_done: Callable[[], bool], timeout_s: float) -> bool:
    deadline = time.monotonic() + timeout_s
    while not (done := is_done()) and time.monotonic() < deadline:
        time.sleep(_POLL_S)
    return done
