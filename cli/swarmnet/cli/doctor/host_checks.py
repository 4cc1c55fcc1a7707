"""What a host needs for swarmnet, each thing tried and not read off a version."""

from __future__ import annotations

import ctypes
import errno
import os
import shutil
import socket
import subprocess
from collections.abc import Callable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import Final, NamedTuple

from swarmnet.api.v1 import local_pb2
from swarmnet.cli.connection.channels import refusal
from swarmnet.cli.connection.daemons import Kind, find_daemon, running_daemons
from swarmnet.cli.connection.endpoint import Endpoint
from swarmnet.cli.doctor import other_firewalls, programs
from swarmnet.cli.doctor.findings import Finding, State, judge
from swarmnet.cli.doctor.quorum import mebibytes
from swarmnet.cli.lab.kernel import has_esp
from swarmnet.core import limits
from swarmnet.core.errors import FailedPrecondition, SwarmnetError
from swarmnet.core.network.datapath.layout import endpoint_mtu
from swarmnet.host import disk, libc

_ETHERNET_MTU: Final = 1500
_SLOW_DISK_S: Final = 0.01
"""The most that a write may take, as a median: managers sync once or more for every change."""
_TIME_ERROR: Final = 5
"""adjtimex(2): the clock is not synchronized."""
_TIMEX_BYTES: Final = 256
_CAPABILITIES: Final = {"CAP_NET_ADMIN": 12, "CAP_NET_RAW": 13, "CAP_SYS_ADMIN": 21}
"""The capabilities' bits (capability.h)."""
_SYS_MOUNT_SETATTR: Final = 442
"""The number of mount_setattr(2), which Linux has since 5.12."""


class _Feature(NamedTuple):
    what: str
    argv: str
    modules: str


_FEATURES: Final = (
    _Feature("VXLAN", "ip link add sn0 type vxlan id 1 dstport 4789 dev lo", "vxlan"),
    _Feature("bridges", "ip link add sn0 type bridge", "bridge"),
    _Feature("veth pairs", "ip link add sn0 type veth peer name sn1", "veth"),
    _Feature("filters of packets", "tc qdisc add dev lo ingress", "sch_ingress cls_bpf"),
)


_FIREWALLS: Final = {
    "nft": "nft add table inet sn0",
    "iptables-legacy": "iptables-legacy -w -N sn0",
    "iptables": "iptables -w -N sn0",
}

_TIMES_OF_FLOWS: Final = "nft add table inet sn0 { ct timeout sn1 { protocol udp ; } ; }"
"""Tries whether flows can have times of their own."""


_ENGINES: Final = ("/run/docker.sock", "/var/run/docker.sock")


class _Port(NamedTuple):
    daemon: str
    number: int
    kind: socket.SocketKind

    def __str__(self) -> str:
        return f"{self.number}/{'tcp' if self.kind is socket.SOCK_STREAM else 'udp'}"


_PORTS: Final = (
    _Port("manager", limits.MANAGER_PORT, socket.SOCK_STREAM),
    _Port("manager", limits.BOOTSTRAP_PORT, socket.SOCK_STREAM),
    _Port("manager", limits.RAFT_PORT, socket.SOCK_STREAM),
    _Port("worker", limits.GOSSIP_PORT, socket.SOCK_STREAM),
    _Port("worker", limits.GOSSIP_PORT, socket.SOCK_DGRAM),
)


def host_findings(run_dir: str, state_dir: str) -> Iterator[Finding]:
    """The findings in the order in which one mends them."""
    running = running_daemons(run_dir)
    names = " and ".join(f"swarmnet-{kind}" for kind in running)
    yield judge(
        "daemons",
        f"{names} run here" if len(running) > 1 else f"{names} runs here",
        "" if running else "none runs here",
        "Start swarmnet-worker, swarmnet-manager, or both: `systemctl enable --now swarmnet-worker`.",
        "warning",
    )
    infos: dict[Kind, local_pb2.LocalInfo] = {}
    yield from _troubles(run_dir, running, infos)
    if os.geteuid():
        fix = "Run `swarmnet doctor` as root."
        yield Finding("kernel", "only root can try it, and see the daemons", "warning", fix)
    else:
        yield _capabilities()
        yield _programs()
        if not programs.missing():  # the kernel is tried with them
            yield from _kernel(_works)
            yield _firewall(_works)
            yield from _silence(_works)
            yield from other_firewalls.findings(_firewalled_host(running, infos))
    yield from _old_kernel(running)
    yield _ports(running)
    yield _mtu(_underlay(), running)
    yield _clock()
    yield _disk(state_dir)
    yield _engine()


def _troubles(
    run_dir: str, running: Sequence[Kind], infos: dict[Kind, local_pb2.LocalInfo]
) -> Iterator[Finding]:
    """Yield the errors that the daemons report, and add their answers to `infos`."""
    for kind in running:
        try:
            said = find_daemon(run_dir, kind).call(lambda local: local.GetInfo, local_pb2.GetInfoRequest())
        except SwarmnetError as error:
            yield Finding(kind, error.message, "problem", error.hint)
            continue
        infos[kind] = said
        if said.error:
            fix = f"`swarmnet monitor --{kind}` here tells more."
            yield Finding(kind, said.error, "problem", fix)


def _firewalled_host(
    running: Sequence[Kind], infos: Mapping[Kind, local_pb2.LocalInfo]
) -> other_firewalls.Host:
    active = [kind for kind, info in infos.items() if info.state == "active"]
    encap = _Port("worker", limits.ESP_IN_UDP_PORT, socket.SOCK_DGRAM)
    version = 6 if any(":" in info.advertised for info in infos.values()) else 4
    return other_firewalls.Host(
        running,
        moved=[str(port) for port in _PORTS if port.daemon in active and _is_free(port, version)],
        encap="worker" in active and not _is_free(encap, version),
        ip_version=version,
    )


def _capabilities() -> Finding:
    status = Path("/proc/self/status").read_text()
    have = int(status.partition("CapEff:")[2].split()[0], 16)
    lacking = [name for name, bit in _CAPABILITIES.items() if not have >> bit & 1]
    fix = "Give them to the container, or to the unit: CapabilityBoundingSet=."
    return judge(
        "capabilities", "all that a worker needs", f"not here: {', '.join(lacking)}" if lacking else "", fix
    )


def _programs() -> Finding:
    lacking = programs.missing()
    wrong = f"not installed: {', '.join(lacking)}; the kernel could not be tried" if lacking else ""
    return judge("programs", "all that a worker needs", wrong, programs.remedy(lacking))


def _firewall(works: Callable[[str], bool]) -> Finding:
    """Tries the kernel, which may take no rules of a program that is there: user-mode-linux has no
    nf_tables."""
    there = [name for name in _FIREWALLS if shutil.which(name)]
    taken = any(works(_FIREWALLS[name]) for name in there)
    if not there:
        wrong, fix = "neither nft nor iptables is installed", "apt-get install iptables"
    elif "iptables" not in there:
        wrong, fix = "this kernel takes no rules of nft", "apt-get install iptables; or modprobe nf_tables"
    else:
        wrong, fix = "this kernel takes no rules", "modprobe -a nf_tables ip_tables iptable_filter"
    return judge("firewall", "its rules are taken", "" if taken else f"{wrong}: no network works", fix)


def _silence(works: Callable[[str], bool]) -> Iterator[Finding]:
    """A hint if silent UDP is forgotten as soon as the kernel does it by itself."""
    if not works(_TIMES_OF_FLOWS):
        wrong = "answers through published ports are lost after half a minute of silence, or two"
        fix = "apt-get install nftables; the kernel needs nf_tables and CONFIG_NF_CONNTRACK_TIMEOUT."
        yield Finding("UDP", wrong, fix=fix)


def _works(argv: str) -> bool:
    """Whether the command succeeds in a network namespace of its own, which ends with it."""
    ran = subprocess.run(["unshare", "--net", *argv.split()], capture_output=True, check=False)
    return ran.returncode == 0


def _kernel(works: Callable[[str], bool]) -> Iterator[Finding]:
    missing = [each for each in _FEATURES if not works(each.argv)]
    modules = " ".join(each.modules for each in missing)
    wrong = f"it has no {', no '.join(each.what for each in missing)}: no network works" if missing else ""
    yield judge("kernel", "VXLAN, bridges, veth pairs and filters work", wrong, f"modprobe -a {modules}")
    esp = "" if has_esp() else "no AES-256-GCM ESP: tasks of encrypted networks are not placed here"
    fix = "modprobe -a xfrm_user esp4 esp6 gcm seqiv; or run a kernel that has them."
    yield judge("ESP", "AES-256-GCM ESP works", esp, fix)


def _old_kernel(running: Sequence[str]) -> Iterator[Finding]:
    """A finding if the kernel lacks mount_setattr(2), by which tasks' mounts are made. The call here changes
    nothing. Where an engine can run them as containers, it is no more than a warning."""
    if running and "worker" not in running:  # managers run no tasks
        return
    try:
        libc.check(libc.libc.syscall(_SYS_MOUNT_SETATTR, -1, b"", 0, None, 0), "mount_setattr")
    except OSError as error:
        if error.errno == errno.ENOSYS:
            fix = "Run Linux 5.12 or later; or tasks as containers: swarmnet-worker --docker-host."
            wrong = "this kernel is too old for tasks that are processes"
            yield Finding("tasks", wrong, "warning" if _engine_path() else "problem", fix)


def _ports(running: Sequence[str]) -> Finding:
    """Whether each port is free, or its daemon runs here and has it."""
    taken = [
        f"{port} (swarmnet-{port.daemon})"
        for port in _PORTS
        if port.daemon not in running and not _is_free(port)
    ]
    fix = "`ss -lntup` tells who has them; the daemons' --help how to use others."
    return judge("ports", "none is taken by others", f"taken: {', '.join(taken)}" if taken else "", fix)


def _is_free(port: _Port, version: int = 4) -> bool:
    with socket.socket(socket.AF_INET6 if version == 6 else socket.AF_INET, port.kind) as probe:
        probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, port.kind is socket.SOCK_STREAM)
        try:
            probe.bind(("", port.number))
        except OSError:
            return False
    return True


def _underlay() -> tuple[str, int]:
    """The link of the default route and its MTU; empty without one."""
    for line in Path("/proc/net/route").read_text().splitlines()[1:]:
        link, destination, *_ = line.split()
        if destination == "00000000":
            return link, int(Path(f"/sys/class/net/{link}/mtu").read_text())
    return "", 0


def _mtu(underlay: tuple[str, int], running: Sequence[str]) -> Finding:
    link, mtu = underlay
    if not link and running:
        return Finding("MTU", "no default route: that of the links to the other hosts counts")
    if not link:
        fix = "Name this host's address: --advertise-addr."
        return Finding("MTU", "no default route: daemons do not find their address", "warning", fix)
    try:
        tasks = f"{link} carries {mtu} bytes, tasks of encrypted networks {endpoint_mtu(mtu, encrypted=True)}"
    except FailedPrecondition as error:
        return Finding("MTU", error.message, "problem", error.hint)
    fix = f"ip link set {link} mtu {_ETHERNET_MTU}, if all between the hosts carries that."
    return judge("MTU", tasks, tasks if mtu < _ETHERNET_MTU else "", fix, "warning")


def _clock() -> Finding:
    synchronized = ctypes.CDLL(None).adjtimex(ctypes.create_string_buffer(_TIMEX_BYTES)) != _TIME_ERROR
    wrong = "" if synchronized else "nobody keeps it right"
    fix = "Run a time service: apt-get install chrony."
    return judge("clock", "it is synchronized", wrong, fix, "warning")


def _disk(state_dir: str) -> Finding:
    """How fast and how full the disk is on which managers keep their journal, or would."""
    folder = Path(state_dir)
    while not folder.exists():
        folder = folder.parent
    try:
        took_s, room = disk.sync_s(folder), disk.room(folder)
    except OSError as error:
        full = error.errno in (errno.ENOSPC, errno.EDQUOT)
        fix = "Make room: managers take no changes, workers no tasks." if full else "Run this as root."
        state: State = "problem" if full else "warning"
        return Finding("disk", f"{folder} cannot be written: {error.strerror}", state, fix)
    free = f"{mebibytes(room.free_bytes)} free"
    if room.is_low:
        wrong = f"nearly full: {free} at {folder}, and {mebibytes(room.low_bytes)} should be"
        fix = "Make room: without any, managers take no changes, workers no tasks."
        return Finding("disk", wrong, "warning", fix)
    message = f"a write to {folder} is safe within {took_s * 1000:.1f} ms; {free}"
    fix = "Managers wait for it at every change: give them a faster disk."
    return judge("disk", message, message if took_s > _SLOW_DISK_S else "", fix, "warning")


def _engine_path() -> str:
    """The socket of an engine that answers; empty if none does."""
    return next((path for path in _ENGINES if not refusal(Endpoint(path=path))), "")


def _engine() -> Finding:
    if path := _engine_path():
        return Finding(
            "engine", f"Docker answers: swarmnet-worker --docker-host unix://{path} runs its images"
        )
    return Finding("engine", "no Docker engine: tasks run as processes, on images of the worker's store")
