"""What the swarm takes of its hosts: memory, descriptors, firewall rules, files, namespaces and the rest."""

from __future__ import annotations

import os
from collections.abc import Iterator, Mapping
from contextlib import suppress
from pathlib import Path
from typing import Final, TypeAlias

from swarmnet.cli.lab.instance import HOSTS, Host, Lab
from swarmnet.core.limits import MANAGER_PORT

Footprint: TypeAlias = Mapping[tuple[str, str], int]
"""By host and what."""

BEARABLE: Final = 0.05
_RULES: Final = "iptables-legacy-save; ip6tables-legacy-save; nft list ruleset"
_LINKS: Final = (
    "ip -o link; ip -o -4 route show table all; ip -o -6 route show table all; ip -o neigh show nud permanent"
)
_SHOWN: Final = 150
_MIB: Final = 1 << 20
THREADS: Final = "threads"
POOL: Final = 8
"""Threads that a daemon starts when it has use for them, and keeps: as many as its pool has."""
PROCESSES: Final = "processes"
DESCRIPTORS: Final = "descriptors"
SURPLUS: Final = "connections too many to a manager"
"""A worker needs one for its session, a follower one to the leader."""
MEMORY: Final = "memory, MiB"
STATE: Final = "state on disk, MiB"


def taken(lab: Lab) -> Footprint:
    """Of every host, and of the lab as a whole. Inside the lab only.

    The memory is that of the last manager and the last worker, which are never killed (faults.py): a daemon's
    memory grows for some ten minutes after its start, while its tables fill.
    """
    footprint: dict[tuple[str, str], int] = {}
    for hosts in (lab.of_kind("manager"), lab.of_kind("worker")):
        for host in hosts:
            footprint.update({(host.name, what): count for what, count in _of_host(lab, host)})
        footprint[hosts[-1].name, MEMORY] = _resident(_daemon(lab, hosts[-1])) // _MIB
    footprint.update({("lab", what): count for what, count in _of_lab()})
    return footprint


def _of_host(lab: Lab, host: Host) -> Iterator[tuple[str, int]]:
    daemon = _daemon(lab, host)
    calls = _calls(lab, host)
    yield DESCRIPTORS, len(os.listdir(daemon / "fd")) - len(calls)
    made = sum(peer.endswith(f":{MANAGER_PORT}") for peer in calls)
    yield SURPLUS, max(0, made - 1)
    yield THREADS, len(os.listdir(daemon / "task"))
    yield "firewall rules", _lines(lab, host, _RULES)
    yield "links, routes and neighbours", _lines(lab, host, _LINKS)
    yield "mounts", len(Path("/proc", str(host.pid), "mountinfo").read_text().splitlines())
    files = list(_files(HOSTS / host.name))
    yield "files and folders", len(files)
    if host.kind == "manager":
        yield STATE, sum(_size(each) for each in files) // _MIB


def _daemon(lab: Lab, host: Host) -> Path:
    return Path("/proc", (lab.folder / "pids" / host.name).read_text().strip())


def _of_lab() -> Iterator[tuple[str, int]]:
    namespaces: set[str] = set()
    processes = dead = 0
    for process in Path("/proc").iterdir():
        if not process.name.isdigit():
            continue
        with suppress(OSError):
            state = (process / "stat").read_text().rpartition(")")[2].split()[0]
            processes += 1
            dead += state == "Z"
            namespaces.update(
                os.readlink(process / "ns" / kind) for kind in ("net", "mnt", "uts", "pid", "ipc")
            )
    yield "namespaces of processes", len(namespaces)
    yield PROCESSES, processes
    yield "processes that nobody reaped", dead


def _calls(lab: Lab, host: Host) -> list[str]:
    """The other ends of connections to managers' API. Which manager has how many is chance: workers and
    clients go to any, and all but the leader pass them on."""
    ports = f"( sport = :{MANAGER_PORT} or dport = :{MANAGER_PORT} )"
    shown = lab.run(host.name, ["ss", "--tcp", "--numeric", "--no-header", "state", "established", ports])
    return [line.split()[3] for line in shown.stdout.splitlines()]


def _resident(process: Path) -> int:
    lines = (process / "status").read_text().splitlines()
    return next(int(line.split()[1]) << 10 for line in lines if line.startswith("VmRSS"))


def _lines(lab: Lab, host: Host, script: str) -> int:
    return len(lab.run(host.name, ["sh", "-c", script]).stdout.splitlines())


def _files(folder: Path) -> Iterator[Path]:
    for at, folders, files in os.walk(folder):
        yield from (Path(at, name) for name in (*folders, *files))


def _size(file: Path) -> int:
    try:
        return file.lstat().st_blocks * 512
    except OSError:
        return 0


def running() -> str:
    """Every process of the lab, as it was started."""
    processes = []
    for cmdline in Path("/proc").glob("[0-9]*/cmdline"):
        with suppress(OSError):
            processes.append(f"{cmdline.parent.name} {cmdline.read_text().replace(chr(0), ' ')[:_SHOWN]}")
    return "\n".join(processes)


def connections(lab: Lab, host: str) -> str:
    """With whom the host's daemon talks."""
    return lab.run(host, ["ss", "--tcp", "--all", "--numeric", "--processes"]).stdout


def grown(before: Footprint, after: Footprint) -> Footprint:
    """What is more than it was, beyond what is borne; one more of a few is more."""
    return {
        (host, what): now
        for (host, what), now in after.items()
        if now > before.get((host, what), 0) * (1 + BEARABLE) + (POOL if what == THREADS else 0)
    }
