"""Discovery of the host paths that tasks must not see: swarmnet's keys, state and sockets.

The directories of other daemons, such as a manager on the same host, are read from their command lines.
"""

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

_DEFAULT_DIRECTORIES: Final = (Path("/var/lib/swarmnet"), Path("/run/swarmnet"))
_DAEMONS: Final = frozenset(
    {"swarmnet-manager", "swarmnet-worker", "swarmnet.manager.main", "swarmnet.worker.main"}
)
_SOCKETS: Final = ("/manager.sock\n", "/worker.sock\n")
_LISTENS: Final = " 00010000 "
"""The flags of a listening socket in /proc/net/unix."""
_DOCKER_API_SOCKETS: Final = "docker*.sock"
"""The sockets of `swarmnet docker-api`, which operators may mount into tasks such as dashboards and proxies.
"""
_DOCKER_SOCKET: Final = "/docker.sock"
"""The socket that many public stack files mount for tools that inspect the swarm."""
_KERNEL_FILE_SYSTEMS: Final = ("proc", "sysfs")
_PER_TASK: Final = ("proc", "sys", "dev")
"""Top-level directories that each task mounts for itself, in addition to SCRATCH."""
_REFRESH_S: Final = 60.0
_ESCAPED: Final = re.compile(r"\\([0-7]{3})")
_MAX_LEADING_ARGUMENTS: Final = 8
"""How many leading arguments may hold the daemon's name, which follows an interpreter and its options."""


def directories(own: Iterable[Path]) -> tuple[Path, ...]:
    """Return every existing path to the private directories of swarmnet's daemons and to those in `own`.

    Bind mounts of these directories are included, and directories nested in another result are not.
    """
    named = {_resolved(each) for each in (*_DEFAULT_DIRECTORIES, *own, *_daemon_directories())}
    found = named | set(_all_paths([each for each in named if each.is_dir()]))
    return tuple(sorted(each for each in found if each.is_dir() and found.isdisjoint(each.parents)))


def sockets() -> tuple[Path, ...]:
    """Return the host's Unix sockets that a task could reach through the host's root file system.

    A host service would treat a task's root as the host's root. Sockets under /run, /tmp and /proc are left
    out because each task has its own.
    """
    with _open_socket_table() as file:
        rows = (line.rstrip("\n").split(maxsplit=7) for line in file)
        bound = {row[7] for row in rows if len(row) > 7 and row[7].startswith("/")}
    outside = (each for each in bound if each.split("/")[1] not in SCRATCH)
    found = {_resolved(each) for each in outside}
    return tuple(
        sorted(each for each in found if each.parts[1] not in {*SCRATCH, "proc"} and each.is_socket())
    )


def kernel_mounts() -> tuple[Path, ...]:
    """Return additional mounts of proc and sysfs, such as those in a chroot.

    Through such a mount, a task could reach the host's files, writable, by way of a host process with the
    same user id.
    """
    rows = (line.split(" ") for line in mount_table())
    found = {unescape_path(row[4]) for row in rows if row[row.index("-", 6) + 1] in _KERNEL_FILE_SYSTEMS}
    return tuple(sorted(each for each in found if {*each.parts[1:2]}.isdisjoint((*SCRATCH, *_PER_TASK))))


def _open_socket_table() -> TextIO:
    """Open /proc/net/unix. Socket names may contain newlines and invalid UTF-8."""
    return open("/proc/net/unix", errors="surrogateescape", newline="\n")


def _resolved(path: str | Path) -> Path:
    """Resolve symbolic links, or return `path` unchanged if a link disappears during the lookup.

    Any user can name a socket, and the name may lead through the descriptors of a process that is exiting.
    """
    try:
        return Path(os.path.realpath(path))
    except OSError:
        return Path(path)


def hidden_below(source: Path, given: str, hidden: Iterable[Path]) -> list[Path]:
    """Return the private directories inside a bind mount's source, which the mount must cover.

    If the source itself is private, raise FailedPrecondition as if it did not exist. `given` is the source as
    the service spells it.
    """
    if source.match(_DOCKER_API_SOCKETS) and source.is_socket():
        return []
    if any(source.is_relative_to(each) for each in hidden):
        raise missing_source_error(given)
    return [each for each in hidden if each.is_relative_to(source)]


def check_volume_device(device: str, hidden: Iterable[Path]) -> None:
    """Raise FailedPrecondition if a bind volume contains private directories, which it cannot cover."""
    if hidden_below(Path(device).resolve(), device, hidden):
        raise FailedPrecondition(
            f"cannot use {device} as a volume: it contains swarmnet's own directories",
            hint="Use a subdirectory, or --mount type=bind.",
        )


def missing_source_error(given: str) -> FailedPrecondition:
    served = (
        "; run `swarmnet docker-api` to serve the swarm's Docker API"
        if given.endswith(_DOCKER_SOCKET)
        else ""
    )
    return FailedPrecondition(
        f'invalid mount config for type "bind": bind source path does not exist: {given}{served}',
        hint="Create the path on this node, or use --constraint to select nodes that have it.",
    )


def _all_paths(folders: Iterable[Path]) -> tuple[Path, ...]:
    """Return all paths at which the directories are visible, including through bind mounts."""
    # one per task: would defeat the cache
    mounted = tuple(line for line in mount_table() if " - nsfs " not in line)
    return _cached_paths(tuple(sorted(folders)), mounted)


def mount_table() -> list[str]:
    """Return the lines of /proc/self/mountinfo; see proc_pid_mountinfo(5). Paths may be invalid UTF-8."""
    with open("/proc/self/mountinfo", errors="surrogateescape", newline="\n") as file:
        return file.readlines()


def unescape_path(text: str) -> Path:
    """Decode the octal escapes in a path from /proc/self/mountinfo."""
    return Path(_ESCAPED.sub(lambda found: chr(int(found[1], 8)), text))


@lru_cache(maxsize=1)
def _cached_paths(folders: Sequence[Path], mounted: Sequence[str]) -> tuple[Path, ...]:
    """Return the directories' paths under the given mounts. Cached because every task start calls this."""
    return tuple(_mounted_paths(folders, [_Mount.read(line) for line in reversed(mounted)]))


def _mounted_paths(folders: Iterable[Path], mounts: Sequence[_Mount]) -> Iterator[Path]:
    for folder in folders:
        around = [each for each in mounts if folder.is_relative_to(each.at)]
        if not around:  # the mount of this process's root is not listed, as in a chroot
            continue
        within = max(around, key=lambda each: len(each.at.parts))
        path = within.root / folder.relative_to(within.at)
        for mount in mounts:
            if mount.device == within.device and path.is_relative_to(mount.root):
                place = mount.at / path.relative_to(mount.root)
                with suppress(OSError):  # covered by another mount
                    if place.samefile(folder):
                        yield place


class _Mount(NamedTuple):
    device: str
    root: Path
    """The directory of the file system that forms the root of this mount."""
    at: Path

    @classmethod
    def read(cls, line: str) -> Self:
        _, _, device, root, at, *_ = line.split(" ")
        return cls(device, unescape_path(root), unescape_path(at))


_seen: Final[set[Path]] = set()


def _daemon_directories() -> tuple[Path, ...]:
    """Return the directories of every swarmnet daemon seen so far. A stopped daemon's keys stay on disk."""
    with _open_socket_table() as file:
        sockets = _listening(file)
    _seen.update(_cached_lock_holder_directories(sockets, int(time.monotonic() / _REFRESH_S)))
    return tuple(_seen)


def _listening(lines: Iterable[str]) -> frozenset[str]:
    """Return the inode and path of each daemon's listening socket, ignoring accepted connections."""
    listeners = (line.split(maxsplit=6) for line in lines if line.endswith(_SOCKETS) and _LISTENS in line)
    return frozenset(row[6] for row in listeners if len(row) > 6)


@lru_cache(maxsize=1)
def _cached_lock_holder_directories(_sockets: frozenset[str], _minute: int) -> tuple[Path, ...]:
    """Return the directories of the running daemons, found by the locks on their state directories.

    Reading /proc/locks blocks all file locking on the host and takes half as long as a task's start. The
    arguments are cache keys, so it is read only when a daemon's socket changes, and once a minute.
    """
    return tuple(map(_resolved, _lock_holder_directories()))


def _lock_holder_directories() -> Iterator[Path]:
    with open("/proc/locks") as file:
        pids = {line.split()[4] for line in file if " FLOCK " in line}
    for pid in pids:
        with suppress(OSError):  # the process has exited
            with open(f"/proc/{pid}/cmdline", errors="surrogateescape") as file:
                command = file.read()
            names = (
                word.rpartition("/")[2]
                for word in command.split("\0", _MAX_LEADING_ARGUMENTS)[:_MAX_LEADING_ARGUMENTS]
            )
            if not _DAEMONS.isdisjoint(names) and is_host_root_process(
                pid
            ):  # a task can forge its command line
                yield from (Path("/proc", pid, "cwd") / each for each in _directory_options(command))


def is_host_root_process(pid: str) -> bool:
    """Report whether a process runs as root in the worker's pid namespace, and therefore is not a task.

    The status file is matched as bytes and by whole lines, because a process chooses its own name.
    """
    status = Path("/proc", pid, "status").read_bytes()
    return b"\nUid:\t0\t0\t0\t0\n" in status and b"\nNSpid:\t%d\n" % int(pid) in status


class _Parser(argparse.ArgumentParser):
    """An argument parser that raises ValueError instead of exiting, for another process's command line."""

    def error(self, message: str) -> NoReturn:
        raise ValueError(message)


@lru_cache(maxsize=64)
def _directory_options(command: str) -> tuple[Path, ...]:
    """Return the directories on a daemon's NUL-separated command line, or none if it is invalid."""
    parser = _Parser(add_help=False)
    for option in ("--state-dir", "--run-dir", "--image-store"):
        parser.add_argument(option, type=Path)
    try:
        known, _ = parser.parse_known_args(command.split("\0"))
    except ValueError:
        return ()
    return tuple(each for each in vars(known).values() if each is not None)
