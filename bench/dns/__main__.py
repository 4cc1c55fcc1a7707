"""Benchmark of the embedded DNS server beside dnsmasq: CPU for each kind of query, and a flood's effect.

    python -m bench.dns [--queries 2000] [--runs 7]

Runs in its own network namespace. The server has the worker's allocator and thread settings, and 1,000
services. Queries are sent one at a time, to both servers in turns. Forwarded names differ each time, so
dnsmasq's cache does not answer them, and the server remembers and saves each for a later egress rule. A timer
on the server's event loop stands for the worker's heartbeats.
"""

import asyncio
import os
import random
import socket
import struct
import subprocess
import sys
import time
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import contextmanager
from ipaddress import IPv4Address
from itertools import count, cycle
from pathlib import Path
from statistics import quantiles
from tempfile import TemporaryDirectory
from typing import Final, NamedTuple

import structlog
from bench.report import Report, Target, new_parser, parse, reporting
from tests.support.permissive import ignore

from swarmnet.core.network.datapath.desired import sandbox_name
from swarmnet.core.network.dns.messages import AAAA, A, encode_name
from swarmnet.core.network.dns.names import EndpointGroup, View, Zone
from swarmnet.core.network.endpoints import Endpoint
from swarmnet.host.runtime.memory import wiping_environment
from swarmnet.host.runtime.switch_interval import set_switch_interval
from swarmnet.host.system.libc import check, libc
from swarmnet.worker.network.dns.early_answers import Sockets
from swarmnet.worker.network.dns.host_config import HostFiles
from swarmnet.worker.network.dns.resolver import Resolvers
from swarmnet.worker.network.firewall.namespace_tables import NamespaceTables
from swarmnet.worker.network.netlink.scanner import Scanner
from swarmnet.worker.network.overlay.namespaces import Namespaces
from swarmnet.worker.network.policy.archive import FlowArchive
from swarmnet.worker.network.policy.egress import EgressEnforcer

TASK, OTHER_TASK, DNSMASQ, UPSTREAM = (f"127.0.0.{n}" for n in range(11, 15))
MODULE: Final = (sys.executable, "-m", "bench.dns")
SERVICES: Final = {"web": 12, "large": 100} | {f"s{n}": 1 for n in range(998)}
CPU_TARGET: Final = Target(1.5, of="ratio")
DELAY_TARGET_MS: Final = 5.0
_TICK_S: Final = 0.002
_CLONE_NEWNET: Final = 0x40000000
_PTR: Final = 12
_UNIQUE: Final = count()


class Kind(NamedTuple):
    """A kind of query, and the number of records in its answer."""

    name: Callable[[], str]
    records: int
    type: int = A
    cookie: bool = False
    tcp: bool = False
    unique: bool = False
    """True to vary the EDNS buffer size, so that no cached response fits, as after a change of the zone."""
    settle_s: float = 0.0
    """The time in which the server finishes the work that it defers."""

    def encode(self) -> bytes:
        size = random.randrange(1232, 4096) if self.unique else 1232
        edns = struct.pack("!BHHIHHH", 0, 41, size, 0, 12, 10, 8) + os.urandom(8) if self.cookie else b""
        header = os.urandom(2) + struct.pack("!5H", 0x100, 1, 0, 0, self.cookie)
        message = header + encode_name(self.name()) + struct.pack("!HH", self.type, 1) + edns
        return len(message).to_bytes(2, "big") + message if self.tcp else message


KINDS: Final = {
    "a service": Kind(lambda: "web", 1),
    "one of 1,000 services": Kind(cycle(SERVICES).__next__, 1),
    "a question not asked before": Kind(lambda: f"s{next(_UNIQUE) % 998}", 1, cookie=True, unique=True),
    "an EDNS cookie": Kind(lambda: "web", 1, cookie=True),
    "random case": Kind(lambda: "".join(random.choice((c, c.upper())) for c in "tasks.web"), 12),
    "no record of the type": Kind(lambda: "web", 0, AAAA),
    "12 tasks": Kind(lambda: "tasks.web", 12),
    "a task's hostname": Kind(lambda: "web-1", 1),
    "a reverse lookup": Kind(lambda: "3.0.0.10.in-addr.arpa", 1, _PTR),
    "a service over TCP": Kind(lambda: "web", 1, tcp=True),
    "100 tasks over TCP": Kind(lambda: "tasks.large", 100, tcp=True),
    "a forwarded name": Kind(lambda: f"n{next(_UNIQUE)}.outside.test", 1, settle_s=0.4),
}


def make_zone() -> Zone:
    zone, addresses = Zone("net", ("10.0.0.0/16",)), (IPv4Address("10.0.0.2") + n for n in count())
    for name, tasks in SERVICES.items():
        group = EndpointGroup(mark := name.zfill(9), name, virtual=(next(addresses),))
        endpoints = (
            Endpoint("", f"{n}{mark}", next(addresses), "", "", names=(f"{name}-{n + 1}",))
            for n in range(tasks)
        )
        zone.update(mark, group, tuple(endpoints), ())
    return zone


def hosts_lines(zone: Zone) -> Iterator[str]:
    """Yield the zone's names for dnsmasq."""
    for members in zone.members.values():
        assert members.group is not None
        yield f"{members.group.virtual[0]} {members.group.name}\n"
        yield from (f"{each.ip} {each.names[0]} tasks.{members.group.name}\n" for each in members.confirmed)


async def serve(folder: Path) -> None:
    """Serve two tasks. For each number on standard input, print the lateness of that many timers."""

    async def listen(address: str, _: object) -> Sockets:
        udp, tcp = socket.socket(type=socket.SOCK_DGRAM), socket.create_server((address, 53))
        udp.bind((address, 53))
        for each in (udp, tcp):
            each.setblocking(False)
        return udp, tcp

    set_switch_interval()
    structlog.configure(logger_factory=structlog.ReturnLoggerFactory())
    tables, archive = (
        NamespaceTables(Namespaces(folder / "netns"), on_repair=ignore),
        FlowArchive(folder / "flows"),
    )
    egress = EgressEnforcer(tables, folder / "egress", archive, ThreadPoolExecutor(1), Scanner())

    def admit(sandbox_id: str, name: str, addresses: list[bytes]) -> Future[None] | None:
        return egress.on_answer(sandbox_name(sandbox_id), name, addresses)

    resolvers = Resolvers(listen, HostFiles(folder / "none"), folder / "names.json", admit, capture=ignore)
    await resolvers.serve(
        dict.fromkeys((TASK, OTHER_TASK), View("me", (), (make_zone(),), True, (UPSTREAM,)))
    )
    print(flush=True)
    while line := await asyncio.to_thread(sys.stdin.readline):
        late = []
        for _ in range(int(line)):
            due = time.perf_counter() + _TICK_S
            await asyncio.sleep(_TICK_S)
            late.append(time.perf_counter() - due)
        print(*late, flush=True)


def flood() -> None:
    """Send queries of all UDP kinds as fast as possible, for a minute at most."""
    queries = [kind.encode() for _ in range(500) for kind in KINDS.values() if not kind.tcp]
    end, sock = time.monotonic() + 60, socket.socket(type=socket.SOCK_DGRAM)
    os.setsid()  # like a task, it must not share the server's scheduling group
    os.nice(19)  # the sender's own CPU use is not the subject
    print(flush=True)
    while time.monotonic() < end:
        for each in queries:
            sock.sendto(each, (TASK, 53))


@contextmanager
def running(*argv: str, env: dict[str, str] | None = None) -> Iterator[subprocess.Popen[str]]:
    """Run a process, which is ready once it has printed a line."""
    pipe = subprocess.PIPE
    with subprocess.Popen(
        argv, env=env, stdin=pipe, stdout=pipe, stderr=subprocess.STDOUT, text=True
    ) as process:
        try:
            assert process.stdout is not None
            process.stdout.readline()
            yield process
        finally:
            process.kill()


def dnsmasq(address: str, *options: str) -> Sequence[str]:
    """Return dnsmasq's command. With --no-daemon it serves TCP without forking, so all its CPU is counted."""
    isolated = "--no-daemon", "--conf-file=/dev/null", "--no-resolv", "--no-hosts", "--bind-interfaces"
    return "/usr/sbin/dnsmasq", *isolated, f"--listen-address={address}", *options


def ask(address: str, kind: Kind, queries: Sequence[bytes]) -> None:
    """Send the queries one at a time, 50 on each socket, and check the answers."""
    for start in range(0, len(queries), 50):
        with socket.socket(type=socket.SOCK_STREAM if kind.tcp else socket.SOCK_DGRAM) as sock:
            sock.settimeout(10)
            sock.connect((address, 53))
            for each in queries[start : start + 50]:
                sock.send(each)
                flags, _, records = struct.unpack_from("!3H", sock.recv(4096), 4 if kind.tcp else 2)
                assert (flags & 15, records) == (0, kind.records), (address, each, flags, records)


def cpu_us(pid: int, address: str, kind: Kind, number: int) -> float:
    queries, clock = [kind.encode() for _ in range(number)], ~pid << 3 | 2  # clock_getcpuclockid(3)
    before = time.clock_gettime(clock)
    ask(address, kind, queries)
    time.sleep(kind.settle_s)
    return (time.clock_gettime(clock) - before) / number * 1e6


def delays_ms(server: subprocess.Popen[str], number: int) -> list[float]:
    """Return the 99th percentiles of the event loop's lateness and of the other task's query time."""
    assert server.stdin is not None
    assert server.stdout is not None
    print(number, file=server.stdin, flush=True)
    kind, times = KINDS["a service"], []
    for _ in range(number):
        started = time.perf_counter()
        ask(OTHER_TASK, kind, [kind.encode()])
        times.append(time.perf_counter() - started)
        time.sleep(_TICK_S)
    late = list(map(float, server.stdout.readline().split()))
    return [quantiles(each, n=100, method="inclusive")[-1] * 1000 for each in (late, times)]


def measure(report: Report, folder: Path, queries: int, runs: int) -> None:
    subprocess.run(["ip", "link", "set", "lo", "up"], check=True)
    (folder / "hosts").write_text("".join(hosts_lines(make_zone())))
    with (
        running(*dnsmasq(UPSTREAM, "--address=/test/192.0.2.1")),
        running(
            *dnsmasq(DNSMASQ, f"--addn-hosts={folder}/hosts", "--local=//", f"--server={UPSTREAM}")
        ) as peer,
        running(*MODULE, "serve", str(folder), env=wiping_environment(os.environ)) as server,
    ):
        servers = (server.pid, TASK), (peer.pid, DNSMASQ)
        for case, kind in KINDS.items():
            ours, theirs = zip(
                *([cpu_us(*each, kind, queries) for each in servers] for _ in range(runs)), strict=True
            )
            report.figure(
                f"CPU for {case}",
                "us",
                ours,
                None if kind.unique else CPU_TARGET,
                peer=theirs,
                peer_name="dnsmasq",
                in_turns=True,
            )
        quiet = [delays_ms(server, queries // 10) for _ in range(runs)]
        with running(*MODULE, "flood"):
            flooded = [delays_ms(server, queries // 10) for _ in range(runs)]
    for at, case in enumerate(("event loop delay", "another task's query")):
        during, before = ([each[at] for each in series] for series in (flooded, quiet))
        report.figure(
            f"{case} during a flood, p99", "ms", during, DELAY_TARGET_MS, peer=before, peer_name="no flood"
        )


def main() -> None:
    match sys.argv[1:]:
        case ["serve", folder]:
            return asyncio.run(serve(Path(folder)))
        case ["flood"]:
            return flood()
    parser = new_parser(__doc__)
    parser.add_argument("--queries", type=int, default=2000)
    parser.add_argument("--runs", type=int, default=7)
    options = parse(parser, queries=20, runs=1)
    check(libc.unshare(_CLONE_NEWNET), "unshare")
    with reporting("dns", smoke=options.smoke) as report, TemporaryDirectory() as folder:
        return measure(report, Path(folder), options.queries, options.runs)


if __name__ == "__main__":
    main()
