"""Benchmark of path probes: their CPU cost to a worker that shares both kinds of network with every peer.

    python -m bench.probes [--peers 200]

The worker's prober, sockets and VXLAN devices are real, and another thread plays the peers. The worker also
pays for the delivery of its packets to the peers' socket, in place of theirs to its own. The second network
is probed as an encrypted one but has no SAs, so that any kernel will do: the cipher's cost is not included.
The peers report traffic, so the worker probes at the rate of busy paths.
"""

import asyncio
import socket
import sys
import tempfile
import time
from contextlib import closing, suppress
from dataclasses import replace
from ipaddress import IPv4Address
from pathlib import Path
from typing import Final

import structlog
from bench.report import Report, new_parser, parse, reporting
from tests.kernel.hosts import PLAIN_PORT, VNI, Host, Lab, desired

from swarmnet.core.network.datapath.desired import Peer
from swarmnet.core.network.gossip.members import Rumor, State
from swarmnet.core.network.paths import path as paths
from swarmnet.core.network.paths import probe as wire
from swarmnet.core.network.paths.lanes import Offer
from swarmnet.host.aio.cancellation import cancel_and_wait
from swarmnet.worker.network.netlink import rtnetlink as rt
from swarmnet.worker.network.paths.prober import Prober
from swarmnet.worker.network.paths.sockets import ProbeSockets

_HEADER_BYTES: Final = len(wire.headers(VNI, 1))
_SO_RCVBUFFORCE: Final = 33
_MAX_PEERS: Final = 250


class Peers:
    """The far ends of all tunnels, which share one socket."""

    def __init__(self, sock: socket.socket, worker: Host, peers: tuple[Peer, ...]) -> None:
        self._socket, self._to = sock, (worker.address, PLAIN_PORT)
        self.received = 0
        self._ends = {}
        for peer in peers:
            for encrypted in (False, True):
                path = paths.Path(
                    encrypted=encrypted,
                    may_fall_back=False,
                    ipv6=False,
                    seed=peer.node_index,
                    offer=Offer.READY,
                    behind_nat=False,
                )
                head = wire.headers(VNI + encrypted, peer.node_index)
                head += wire.tag(None, peer.node_id, worker.name, encrypted=encrypted)
                self._ends[wire.tag(None, worker.name, peer.node_id, encrypted=encrypted)] = path, head

    def run(self, seconds: float) -> None:
        for _ in range(max(round(seconds / paths.TICK_S), 1)):
            time.sleep(paths.TICK_S)
            with suppress(BlockingIOError):
                while probe := wire.decode(payload := self._socket.recv(100)[_HEADER_BYTES:]):
                    self._ends[payload[: wire.TAG_BYTES]][0].receive(probe)
                    self.received += 1
            for path, head in self._ends.values():
                path.note_traffic()
                for probe in path.tick(1500, alive=True):
                    self._socket.sendto((head + wire.encode(probe)).ljust(probe.size - 28), self._to)

    def all_heard(self) -> bool:
        return all(path.peer_mtu and not path.blocked for path, _ in self._ends.values())


def start_prober(report: Report, worker: Host, peers: tuple[Peer, ...]) -> asyncio.Task[None]:
    wanted = desired(worker, encrypted=False)
    first = replace(wanted.networks[0], peers=peers)
    second = replace(first, id="second", index=2, vni=VNI + 1)
    applied = worker.apply(replace(wanted, networks=(first, second)))
    prober = Prober(
        ProbeSockets(worker.datapath.network_namespace),
        worker.datapath.underlay_mtu,
        worker.lab.directory / "paths.json",
        may_fall_back=True,
        gossip_port=7946,
        wake=lambda: report.fail("a healthy path changed its state"),
        report=lambda _: report.fail("a healthy path has a condition"),
        notify=lambda _: None,
        behind_nat=False,
    )
    members = [Rumor(each.node_id, "", 1, State.ALIVE) for each in peers]
    wanted = replace(wanted, networks=(first, replace(second, encrypted=True)))
    prober.adjust(wanted, frozenset())
    prober.applied(wanted, applied, lambda: members)
    return worker.here(lambda: asyncio.create_task(prober.run()))


def measure(report: Report, lab: Lab, count: int) -> None:
    worker, others = lab.host("w1"), lab.bare("others")
    peers = tuple(Peer(f"peer{n}", n + 2, str(IPv4Address(others.address) + n + 1)) for n in range(count))
    netlink = lab.namespaces.netlink(others.name)
    netlink.execute(*[rt.new_address(rt.index_of(netlink, "eth0"), f"{each.address}/24") for each in peers])
    shares, rates = [], []
    with others.udp() as sock:
        sock.setsockopt(socket.SOL_SOCKET, _SO_RCVBUFFORCE, 1 << 24)
        sock.setblocking(False)
        sock.bind(("", PLAIN_PORT))
        far, job = Peers(sock, worker, peers), start_prober(report, worker, peers)
        far.run(3)
        for _ in range(3):
            began, cpu, far.received = time.monotonic(), worker.here(time.thread_time), 0
            far.run(report.wait_s(12))
            seconds = time.monotonic() - began
            shares.append(100 * (worker.here(time.thread_time) - cpu) / seconds)
            rates.append(far.received / seconds)
        worker.run(cancel_and_wait(job))
    if not far.all_heard():
        report.fail("some peers received no probes")
    report.figure(f"CPU for probing {count} peers", "% of a core", shares, 1)
    report.figure(f"probes sent to {count} peers", "packets/s", rates)


def main() -> None:
    parser = new_parser(__doc__)
    parser.add_argument("--peers", type=int, default=200)
    options = parse(parser, peers=3)
    if not 1 <= options.peers <= _MAX_PEERS:
        parser.error(f"--peers must be from 1 to {_MAX_PEERS}")
    structlog.configure(logger_factory=structlog.PrintLoggerFactory(sys.stderr))
    with (
        reporting("probes", smoke=options.smoke) as report,
        tempfile.TemporaryDirectory() as folder,
        closing(Lab(Path(folder))) as lab,
    ):
        measure(report, lab, options.peers)


if __name__ == "__main__":
    main()
