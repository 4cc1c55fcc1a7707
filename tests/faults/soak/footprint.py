"""The swarm's resource usage: memory, descriptors, firewall rules, files, namespaces and more."""

import os
import re
import subprocess
from collections.abc import Iterator, Mapping
from contextlib import suppress
from pathlib import Path
from typing import Final, TypeAlias

from swarmnet.cli.lab.instance import STATE_DIR
from swarmnet.core.limits import MANAGER_PORT
from swarmnet.lab import Host, Lab

Footprint: TypeAlias = Mapping[tuple[str, str], int]
"""Usage by (host, resource)."""

TOLERANCE: Final = 0.05
_RULES: Final = r"iptables-legacy-save; ip6tables-legacy-save; nft list ruleset | sed '/ dynamic/,/^\t}/d'"
"""Omits the elements of dynamic sets, which the kernel keeps for as long as their flows."""
_LINKS: Final = (
    "ip -o link; ip -o -4 route show table all; ip -o -6 route show table all; ip -o neigh show nud permanent"
)
_MAX_COMMAND_LENGTH: Final = 150
THREADS: Final = "threads"
UDP_SOCKETS: Final = "UDP sockets"
POOLS: Final = {THREADS: 8, UDP_SOCKETS: 32}
"""The pools that fill on demand and never shrink: a daemon's threads, and a worker's sockets for DNS."""
PROCESSES: Final = "processes"
DESCRIPTORS: Final = "descriptors"
FILES: Final = "files and folders"
_MADE_AT_FIRST_USE: Final = ("paths.json", "open-egress.json")
"""Records that a worker rewrites and never removes. The seed decides in which cycle it first needs them."""
SURPLUS: Final = "surplus connections to managers"
"""A worker needs one connection for its session, and a follower needs one to the leader."""
MEMORY: Final = "memory"
STATE: Final = "state on disk"


def measure(lab: Lab) -> Footprint:
    """Count the objects of every host and of the whole lab. Must be called inside the lab."""
    hosts = (*lab.of_kind("manager"), *lab.of_kind("worker"))
    counts = {(host.name, resource): count for host in hosts for resource, count in _of_host(lab, host)}
    return counts | {("lab", resource): count for resource, count in _of_lab()}


def sizes_kib(lab: Lab, servers: Mapping[str, int]) -> Footprint:
    """Measure the managers' disk usage, and the memory of two daemons and the `servers` (PIDs by name).

    Those daemons are the last manager and the last worker, which are never killed (Setup.spared).
    """
    managers = lab.of_kind("manager")
    processes = {each.name: daemon_of(lab, each) for each in (managers[-1], lab.of_kind("worker")[-1])}
    processes |= {name: Path(f"/proc/{pid}") for name, pid in servers.items()}
    sizes = {(name, MEMORY): _resident(process) >> 10 for name, process in processes.items()}
    return sizes | {(each.name, STATE): sum(map(_size, _files_of(lab, each))) >> 10 for each in managers}


def _of_host(lab: Lab, host: Host) -> Iterator[tuple[str, int]]:
    daemon = daemon_of(lab, host)
    peers = _api_peers(lab, host)
    descriptors = list((daemon / "fd").iterdir())
    yield UDP_SOCKETS, (udp := sum(map(_is_udp_socket, descriptors)))
    yield DESCRIPTORS, len(descriptors) - udp - len(peers) - _own_connections(daemon)
    outgoing = sum(peer.endswith(f":{MANAGER_PORT}") for peer in peers)
    yield SURPLUS, max(0, outgoing - 1)
    yield THREADS, len(os.listdir(daemon / "task"))
    yield "firewall rules", _lines(lab, host, _RULES)
    yield "links, routes and neighbours", _lines(lab, host, _LINKS)
    yield "mounts", len(Path("/proc", str(host.pid), "mountinfo").read_text().splitlines())
    yield FILES, len(counted_files(lab, host))


def counted_files(lab: Lab, host: Host) -> list[Path]:
    """Return the host's files and folders whose number must not grow."""
    records = {lab.run_dir(host.name) / each for each in _MADE_AT_FIRST_USE}
    # A worker keeps the flows of its last 256 former networks, one file for each.
    return sorted(e for e in _files_of(lab, host) if e not in records and e.parent.name != "flows")


def _files_of(lab: Lab, host: Host) -> list[Path]:
    return [*_files(lab.run_dir(host.name)), *_files(Path(f"/proc/{host.pid}/root{STATE_DIR}"))]


def _is_udp_socket(descriptor: Path) -> bool:
    try:
        return os.getxattr(descriptor, "system.sockprotoname").startswith(b"UDP")
    except OSError:
        return False


def daemon_of(lab: Lab, host: Host) -> Path:
    return Path("/proc", (lab.folder / "pids" / host.name).read_text().strip())


def _of_lab() -> Iterator[tuple[str, int]]:
    namespaces: set[str] = set()
    processes = zombies = 0
    for process in Path("/proc").iterdir():
        if not process.name.isdigit():
            continue
        with suppress(OSError):
            state = (process / "stat").read_text().rpartition(")")[2].split()[0]
            processes += 1
            zombies += state == "Z"
            namespaces.update(
                os.readlink(process / "ns" / kind) for kind in ("net", "mnt", "uts", "pid", "ipc")
            )
    yield "namespaces of processes", len(namespaces)
    yield PROCESSES, processes
    yield "zombie processes", zombies


def _api_peers(lab: Lab, host: Host) -> list[str]:
    """Return the peer addresses of the host's connections to or from a manager's API port.

    Their distribution is random: workers and clients pick any manager, and followers forward to the leader.
    """
    ports = f"( sport = :{MANAGER_PORT} or dport = :{MANAGER_PORT} )"
    result = lab.run(host.name, ["ss", "--tcp", "--numeric", "--no-header", "state", "established", ports])
    return [line.split()[3] for line in result.stdout.splitlines()]


def _own_connections(daemon: Path) -> int:
    """Count this process's connections to the daemon, which the explorer opens when it first needs them."""
    own = set()
    for descriptor in Path("/proc/self/fd").iterdir():
        with suppress(OSError):
            own.add(os.readlink(descriptor))
    sockets = subprocess.check_output(["ss", "--unix", "--numeric", "--processes", "--no-header"], text=True)
    peers = re.findall(rf"(\d+) +users:.*pid={daemon.name},", sockets)
    return sum(f"socket:[{inode}]" in own for inode in peers)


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
    """Return the PID and command line of every process in the lab."""
    processes = []
    for cmdline in Path("/proc").glob("[0-9]*/cmdline"):
        with suppress(OSError):
            processes.append(
                f"{cmdline.parent.name} {cmdline.read_text().replace(chr(0), ' ')[:_MAX_COMMAND_LENGTH]}"
            )
    return "\n".join(processes)


def connections(lab: Lab, host: str) -> str:
    """Return the host's TCP sockets as `ss` lists them."""
    return lab.run(host, ["ss", "--tcp", "--all", "--numeric", "--processes"]).stdout


def grown(before: Footprint, after: Footprint) -> Footprint:
    """Return the resources that grew by more than the tolerance. For small counts, any increase does."""
    return {
        (host, resource): now
        for (host, resource), now in after.items()
        if now > before.get((host, resource), 0) * (1 + TOLERANCE) + POOLS.get(resource, 0)
    }
