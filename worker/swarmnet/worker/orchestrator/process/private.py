"""Which directories on this host are swarmnet's own: keys, state and sockets, which no task may see.

Those of another daemon, as of the manager beside this worker, are known by its command line.
"""

from __future__ import annotations

import argparse
import os
import re
import time
from collections.abc import Iterable, Iterator, Sequence
from contextlib import suppress
from functools import lru_cache
from pathlib import Path
from typing import Final, NamedTuple, NoReturn, Self, TextIO

from swarmnet.core.errors import FailedPrecondition
from swarmnet.worker.orchestrator.sandbox.rootfs import SCRATCH

_USUAL: Final = (Path("/var/lib/swarmnet"), Path("/run/swarmnet"))
_DAEMONS: Final = frozenset(
    {"swarmnet-manager", "swarmnet-worker", "swarmnet.manager.main", "swarmnet.worker.main"}
)
_SOCKETS: Final = ("/manager.sock\n", "/worker.sock\n")
_LISTENS: Final = " 00010000 "
"""The flags of a socket that takes connections, in /proc/net/unix."""
_SERVED: Final = "docker*.sock"
"""The sockets of `swarmnet docker-api`, which an operator gives to tasks such as dashboards and proxies."""
_DOCKERS: Final = "/docker.sock"
"""What many public stack files mount, for tools that look at the swarm."""
_VIEWS: Final = ("proc", "sysfs")
_OWN: Final = ("proc", "sys", "dev")
"""Folders that each task has for itself, besides those for scratch."""
_LOOK_S: Final = 60.0
_ESCAPED: Final = re.compile(r"\\([0-7]{3})")
_LONGEST_START: Final = 8
"""Words of a command line up to the daemon's name: an interpreter and its options."""


def directories(own: Iterable[Path]) -> tuple[Path, ...]:
    """The private directories that are there, wherever they are mounted; none that is inside another."""
    named = {_resolved(each) for each in (*_USUAL, *own, *_of_daemons())}
    found = named | set(_elsewhere([each for each in named if each.is_dir()]))
    return tuple(sorted(each for each in found if each.is_dir() and found.isdisjoint(each.parents)))


def sockets() -> tuple[Path, ...]:
    """Where services of this host listen, which would serve root of a task as their own. A task has its own
    /run, /tmp and /proc."""
    with _bound() as file:
        rows = (line.rstrip("\n").split(maxsplit=7) for line in file)
        bound = {row[7] for row in rows if len(row) > 7 and row[7].startswith("/")}
    outside = (each for each in bound if each.split("/")[1] not in SCRATCH)
    found = {_resolved(each) for each in outside}
    return tuple(
        sorted(each for each in found if each.parts[1] not in {*SCRATCH, "proc"} and each.is_socket())
    )


def views() -> tuple[Path, ...]:
    """Where else the host's processes and devices are seen, as in a folder for chroot. There the files of a
    process that has the task's user are those of the host, and not read-only."""
    rows = (line.split(" ") for line in mount_table())
    found = {mounted_at(row[4]) for row in rows if row[row.index("-", 6) + 1] in _VIEWS}
    return tuple(sorted(each for each in found if {*each.parts[1:2]}.isdisjoint((*SCRATCH, *_OWN))))


def _bound() -> TextIO:
    """This host's sockets. Their names are no text always, and may have lines."""
    return open("/proc/net/unix", errors="surrogateescape", newline="\n")


def _resolved(path: str | Path) -> Path:
    """The path without links; as it is if one of them vanishes meanwhile. Names of sockets are anybody's, and
    may lead by the descriptors of a process that ends."""
    try:
        return Path(os.path.realpath(path))
    except OSError:
        return Path(path)


def shown(source: Path, given: str, hidden: Iterable[Path]) -> list[Path]:
    """The hidden directories that a bind mount of the source would show, and is not to. FailedPrecondition if
    it has nothing else: to a task it is not there. `given`: the source as the service has it."""
    if source.match(_SERVED) and source.is_socket():
        return []
    if any(source.is_relative_to(each) for each in hidden):
        raise no_source(given)
    return [each for each in hidden if each.is_relative_to(source)]


def no_source(given: str) -> FailedPrecondition:
    served = "; `swarmnet docker-api` serves the swarm's" if given.endswith(_DOCKERS) else ""
    return FailedPrecondition(
        f'invalid mount config for type "bind": bind source path does not exist: {given}{served}',
        hint="Make it on this node, or keep the service to nodes that have it: --constraint.",
    )


def _elsewhere(folders: Iterable[Path]) -> tuple[Path, ...]:
    """Other places where the same directories are seen, as by a bind mount."""
    mounted = tuple(line for line in mount_table() if " - nsfs " not in line)  # these are one for each task
    return _found(tuple(sorted(folders)), mounted)


def mount_table() -> list[str]:
    """What this process sees mounted, see proc_pid_mountinfo(5). Names of folders are no text always."""
    with open("/proc/self/mountinfo", errors="surrogateescape", newline="\n") as file:
        return file.readlines()


def mounted_at(text: str) -> Path:
    """A path in that table."""
    return Path(_ESCAPED.sub(lambda found: chr(int(found[1], 8)), text))


@lru_cache(maxsize=1)
def _found(folders: Sequence[Path], mounted: Sequence[str]) -> tuple[Path, ...]:
    """Each start of a task asks, and mounts seldom change."""
    return tuple(_places(folders, [_Mount.read(line) for line in reversed(mounted)]))


def _places(folders: Iterable[Path], mounts: Sequence[_Mount]) -> Iterator[Path]:
    for folder in folders:
        around = [each for each in mounts if folder.is_relative_to(each.at)]
        if not around:  # this process does not see where its root is mounted
            continue
        within = max(around, key=lambda each: len(each.at.parts))
        path = within.root / folder.relative_to(within.at)
        for mount in mounts:
            if mount.device == within.device and path.is_relative_to(mount.root):
                place = mount.at / path.relative_to(mount.root)
                with suppress(OSError):  # something else is mounted above it
                    if place.samefile(folder):
                        yield place


class _Mount(NamedTuple):
    device: str
    root: Path
    """What of the file system is mounted."""
    at: Path

    @classmethod
    def read(cls, line: str) -> Self:
        _, _, device, root, at, *_ = line.split(" ")
        return cls(device, mounted_at(root), mounted_at(at))


_seen: Final[set[Path]] = set()


def _of_daemons() -> tuple[Path, ...]:
    """The directories of all daemons that run here, and of those that did: the keys of one that is restarted
    stay."""
    with _bound() as file:
        sockets = _listening(file)
    _seen.update(_locked(sockets, int(time.monotonic() / _LOOK_S)))
    return tuple(_seen)


def _listening(lines: Iterable[str]) -> frozenset[str]:
    """The daemons' sockets by inode and path, whoever is connected to them."""
    ours = (line.split(maxsplit=6) for line in lines if line.endswith(_SOCKETS) and _LISTENS in line)
    return frozenset(row[6] for row in ours if len(row) > 6)


@lru_cache(maxsize=1)
def _locked(_sockets: frozenset[str], _minute: int) -> tuple[Path, ...]:
    """Each daemon has a lock on its state directory. To list locks the kernel stops all of the host's, which
    takes as long as half of a task's start: so only when a daemon's socket is new, and now and then."""
    return tuple(map(_resolved, _of_locks()))


def _of_locks() -> Iterator[Path]:
    with open("/proc/locks") as file:
        pids = {line.split()[4] for line in file if " FLOCK " in line}
    for pid in pids:
        with suppress(OSError):  # it has ended meanwhile
            with open(f"/proc/{pid}/cmdline", errors="surrogateescape") as file:
                command = file.read()
            names = (word.rpartition("/")[2] for word in command.split("\0", _LONGEST_START)[:_LONGEST_START])
            if not _DAEMONS.isdisjoint(names) and is_hosts_root(pid):  # a task can call itself anything
                yield from (Path("/proc", pid, "cwd") / each for each in _given(command.split("\0")))


def is_hosts_root(pid: str) -> bool:
    """Whether it runs as the host's root, and is no task: others can call themselves what they like, also
    something that is no text, or that would be a line of its own in one."""
    status = Path("/proc", pid, "status").read_bytes()
    return b"\nUid:\t0\t0\t0\t0\n" in status and b"\nNSpid:\t%d\n" % int(pid) in status


class _Parser(argparse.ArgumentParser):
    """It ends no process: what it reads is another one's."""

    def error(self, message: str) -> NoReturn:
        raise ValueError(message)


def _given(words: Sequence[str]) -> Iterator[Path]:
    """Directories as the daemon itself reads them; none from a command line that it would refuse."""
    parser = _Parser(add_help=False)
    for option in ("--state-dir", "--run-dir", "--image-store"):
        parser.add_argument(option, type=Path)
    with suppress(ValueError):
        known, _ = parser.parse_known_args(words)
        yield from (each for each in vars(known).values() if each is not None)
