"""Traffic between two tasks on two hosts: our tunnel beside ones made by hand.

    python -m bench.datapath_traffic ROUNDS plain|encrypted     one JSON line: {measure: {tunnel: [values]}}

All tunnels are there at once, each between hosts of its own, and take turns of 40 ms, none twice in a row: a
machine's speed changes within a second. One thread sends and receives, so that there is nothing in it but the
way of the packets: it is the whole work of both hosts, on one CPU, that limits the throughput.
"""

from __future__ import annotations

import json
import logging
import socket
import sys
import tempfile
import time
from collections import deque
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from typing import Final

import structlog
from bench.datapath_handmade import make_tunnel
from tests.kernel.hosts import Lab, desired, task_id, task_ip

from swarmnet.core.network.datapath.layout import endpoint_mtu
from swarmnet.worker.network.overlay.namespaces import Namespaces

OURS: Final = "swarmnet"
TURN_S: Final = 0.04
_WARM_S: Final = 0.05
_PORT: Final = 7001
_STREAM: Final = bytes(1 << 18)
_TAKEN: Final = bytearray(1 << 18)
_SOCKET_BYTES: Final = 200_000
"""The same for all tunnels: where these lie in memory, and how large the kernel would make its own, is worth
up to a tenth."""
_IN_FLIGHT: Final = 32
"""Datagrams: they fit into the default receive buffer."""
_SMALL: Final = bytes(64)
_TIMEOUT_S: Final = 5.0

Flow = Callable[[float], float]
"""Runs for so many seconds, and says how fast it was."""
Place = tuple[Namespaces, str, str]
"""Of a task: where its namespace is, its name there, and its IP address."""


@contextmanager
def tunnels(lab: Lab, *, encrypted: bool) -> Iterator[dict[str, tuple[Place, Place]]]:
    """The two tasks of each."""
    one, two = lab.host("w1"), lab.host("w2")
    for host, other in ((one, two), (two, one)):
        report = host.apply(desired(host, other, encrypted=encrypted))
        assert not report.sandboxes, report
    places = {
        OURS: tuple(
            (Namespaces(path.parent), path.name, task_ip(host))
            for host in (one, two)
            for path in (host.datapath.sandbox_namespace(task_id(host)),)
        )
    }
    for shape in ("bridged", "direct"):
        hosts = (lab.bare(f"{shape[0]}1"), lab.bare(f"{shape[0]}2"))
        ends = make_tunnel(lab, hosts, shape, encrypted=encrypted)
        places[shape] = tuple((lab.namespaces, end.namespace, end.ip) for end in ends)
    yield {name: (a, b) for name, (a, b) in places.items()}


def _socket(place: Place, kind: socket.SocketKind) -> socket.socket:
    namespaces, name, ip = place
    with namespaces.entered(name):
        made = socket.socket(socket.AF_INET, kind)
    made.bind((ip, _PORT))
    made.settimeout(_TIMEOUT_S)
    for buffer in (socket.SO_SNDBUF, socket.SO_RCVBUF):
        made.setsockopt(socket.SOL_SOCKET, buffer, _SOCKET_BYTES)
    return made


def stream(ends: tuple[Place, Place], stack: ExitStack) -> Flow:
    """One TCP connection; Mbit/s that the other side took."""
    listener = stack.enter_context(_socket(ends[1], socket.SOCK_STREAM))
    listener.listen()
    sender = stack.enter_context(_socket(ends[0], socket.SOCK_STREAM))
    sender.connect((ends[1][2], _PORT))
    receiver = stack.enter_context(listener.accept()[0])
    sender.setblocking(False)
    receiver.setblocking(False)

    def run(seconds: float) -> float:
        """Until all has arrived: what is on its way takes its time from nobody else's turn."""
        sent, count, began = 0, 0, time.perf_counter()
        while (now := time.perf_counter()) < began + seconds or count < sent:
            with suppress(BlockingIOError):
                while now < began + seconds:
                    sent += sender.send(_STREAM)
            with suppress(BlockingIOError):
                while True:
                    count += receiver.recv_into(_TAKEN)
        return 8e-6 * count / (now - began)

    return run


def datagrams(ends: tuple[Place, Place], stack: ExitStack, size: int) -> tuple[Flow, Flow]:
    """UDP: Mbit/s of datagrams of that size, all of which arrive; round trips of small ones in a second."""
    one, two = (stack.enter_context(_socket(end, socket.SOCK_DGRAM)) for end in ends)
    one.connect((ends[1][2], _PORT))
    two.connect((ends[0][2], _PORT))
    data = memoryview(_STREAM)[:size]

    def throughput(seconds: float) -> float:
        count, began = 0, time.perf_counter()
        while (now := time.perf_counter()) < began + seconds:
            for _ in range(_IN_FLIGHT):
                one.send(data)
            for _ in range(_IN_FLIGHT):
                count += two.recv_into(_TAKEN)
        return 8e-6 * count / (now - began)

    def round_trips(seconds: float) -> float:
        count, began = 0, time.perf_counter()
        while (now := time.perf_counter()) < began + seconds:
            for _ in range(_IN_FLIGHT):
                one.send(_SMALL)
                two.recv_into(_TAKEN)
                two.send(_SMALL)
                one.recv_into(_TAKEN)
            count += _IN_FLIGHT
        return count / (now - began)

    return throughput, round_trips


def measure(rounds: int, *, encrypted: bool) -> dict[str, dict[str, list[float]]]:
    size = endpoint_mtu(1500, encrypted=encrypted) - 28
    with tempfile.TemporaryDirectory() as folder, ExitStack() as stack:
        lab = Lab(Path(folder))
        stack.callback(lab.close)
        flows: dict[str, dict[str, Flow]] = {"tcp": {}, "udp": {}, "round trips": {}}
        for name, ends in stack.enter_context(tunnels(lab, encrypted=encrypted)).items():
            flows["tcp"][name] = stream(ends, stack)
            flows["udp"][name], flows["round trips"][name] = datagrams(ends, stack, size)
        return {what: take_turns(of, rounds) for what, of in flows.items()}


def take_turns(flows: dict[str, Flow], rounds: int) -> dict[str, list[float]]:
    rates: dict[str, list[float]] = {name: [] for name in flows}
    for flow in flows.values():
        flow(_WARM_S)
    order = deque(flows)
    for _ in range(rounds):
        for name in order:
            rates[name].append(flows[name](TURN_S))
        order.rotate(-1)
    return rates


def main() -> None:
    structlog.configure(
        wrapper_class=structlog.make_filtering_bound_logger(logging.WARNING),
        logger_factory=structlog.PrintLoggerFactory(sys.stderr),
    )
    print(json.dumps(measure(int(sys.argv[1]), encrypted=sys.argv[2] == "encrypted")))


if __name__ == "__main__":
    main()
