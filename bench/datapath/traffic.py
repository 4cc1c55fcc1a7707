"""Traffic between two tasks, for benchmarks that compare setups which exist at the same time.

The setups take turns of 40 ms, because a machine's speed varies within a second. A single thread sends and
receives, so the throughput is limited only by the packet processing of both hosts on one CPU.
"""

import socket
import time
from collections import deque
from collections.abc import Callable
from contextlib import ExitStack, suppress
from typing import Final

from tests.kernel.hosts import Host, task_id, task_ip

from swarmnet.worker.network.overlay.namespaces import Namespaces

TURN_S: Final = 0.04
_WARM_S: Final = 0.05
_PORT: Final = 7001
_PAYLOAD: Final = bytes(1 << 18)
_RECEIVE_BUFFER: Final = bytearray(1 << 18)
_SOCKET_BYTES: Final = 200_000
"""The socket buffer size. All tunnels share it and the buffers above, because the buffers' memory addresses
and the kernel's autotuning change the result by up to 10%.
"""
_IN_FLIGHT: Final = 32
"""The number of datagrams per burst. They fit into the default receive buffer."""
_SMALL: Final = bytes(64)
_TIMEOUT_S: Final = 5.0

Flow = Callable[[float], float]
"""A function that sends traffic for the given seconds and returns the rate."""
Location = tuple[Namespaces, str, str]
"""A task's location: its namespace directory, its namespace name and its IP address."""


def location(host: Host, slot: int = 1) -> Location:
    path = host.datapath.sandbox_namespace(task_id(host, slot))
    return Namespaces(path.parent), path.name, task_ip(host, slot)


def _socket(location: Location, kind: socket.SocketKind) -> socket.socket:
    namespaces, name, ip = location
    with namespaces.entered(name):
        sock = socket.socket(socket.AF_INET, kind)
    sock.bind((ip, _PORT))
    sock.settimeout(_TIMEOUT_S)
    for buffer in (socket.SO_SNDBUF, socket.SO_RCVBUF):
        sock.setsockopt(socket.SOL_SOCKET, buffer, _SOCKET_BYTES)
    return sock


def stream(ends: tuple[Location, Location], stack: ExitStack) -> Flow:
    """Open a TCP connection, and return a flow that measures the received Mbit/s."""
    listener = stack.enter_context(_socket(ends[1], socket.SOCK_STREAM))
    listener.listen()
    sender = stack.enter_context(_socket(ends[0], socket.SOCK_STREAM))
    sender.connect((ends[1][2], _PORT))
    receiver = stack.enter_context(listener.accept()[0])
    sender.setblocking(False)
    receiver.setblocking(False)

    def run(seconds: float) -> float:
        """Send, then drain the connection, so that data in flight does not slow the next turn."""
        sent, count, began = 0, 0, time.perf_counter()
        while (now := time.perf_counter()) < began + seconds or count < sent:
            with suppress(BlockingIOError):
                while now < began + seconds:
                    sent += sender.send(_PAYLOAD)
            with suppress(BlockingIOError):
                while True:
                    count += receiver.recv_into(_RECEIVE_BUFFER)
        return 8e-6 * count / (now - began)

    return run


def datagrams(ends: tuple[Location, Location], stack: ExitStack, size: int) -> tuple[Flow, Flow]:
    """Return two UDP flows: lossless Mbit/s with datagrams of `size`, and small round trips per second."""
    one, two = (stack.enter_context(_socket(end, socket.SOCK_DGRAM)) for end in ends)
    one.connect((ends[1][2], _PORT))
    two.connect((ends[0][2], _PORT))
    data = memoryview(_PAYLOAD)[:size]

    def throughput(seconds: float) -> float:
        count, began = 0, time.perf_counter()
        while (now := time.perf_counter()) < began + seconds:
            for _ in range(_IN_FLIGHT):
                one.send(data)
            for _ in range(_IN_FLIGHT):
                count += two.recv_into(_RECEIVE_BUFFER)
        return 8e-6 * count / (now - began)

    def round_trips(seconds: float) -> float:
        count, began = 0, time.perf_counter()
        while (now := time.perf_counter()) < began + seconds:
            for _ in range(_IN_FLIGHT):
                one.send(_SMALL)
                two.recv_into(_RECEIVE_BUFFER)
                two.send(_SMALL)
                one.recv_into(_RECEIVE_BUFFER)
            count += _IN_FLIGHT
        return count / (now - began)

    return throughput, round_trips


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
