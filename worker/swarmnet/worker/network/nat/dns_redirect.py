"""The redirect of a sandbox's DNS queries from port 53 to the resolver's port, without NAT.

An eBPF program on the loopback interface rewrites the ports. NAT would turn on connection tracking for all of
the sandbox's traffic. Loopback packets have no checksum yet, so none needs updating.
"""

import socket
from contextlib import closing
from functools import cache
from typing import Final

from swarmnet.core.limits import RESOLVER_ADDRESS, RESOLVER_PORT
from swarmnet.core.network.datapath.ebpf import (
    BEGIN,
    BYTE,
    EQUAL,
    EXIT,
    FRAME,
    GO_TO,
    HALF,
    OTHER,
    PUT_HALF,
    RESULT,
    SET,
    WORD,
    Step,
    assemble,
    require_bytes,
)
from swarmnet.host.system import bpf
from swarmnet.worker.network.netlink.netlink import NETLINK_ROUTE, Netlink, string, text, u32
from swarmnet.worker.network.overlay.classifiers import FD, NAME, Direction, attach, filters, programs

_NAME: Final = "mark-e3b0c44298fc1c14"
"""The name that the program has had in every release."""
_LOOPBACK: Final = 1
"""The index of the loopback interface in every network namespace."""
_TYPE, _VERSION, _PROTOCOL, _SOURCE, _TO, _SOURCE_PORT, _TO_PORT = 12, 14, 23, 26, 30, 34, 36
_IPV4, _NO_OPTIONS, _TCP, _UDP = socket.htons(0x0800), 0x45, 6, 17
_ADDRESS: Final = int.from_bytes(socket.inet_aton(RESOLVER_ADDRESS), "little")
_DNS_PORT, _RESOLVER_PORT = socket.htons(53), socket.htons(RESOLVER_PORT)

_PROGRAM: Final = assemble(
    (
        *BEGIN,
        *require_bytes(_TO_PORT + 2),
        Step(HALF, RESULT, FRAME, _TYPE),
        Step(OTHER, RESULT, 0, "pass", _IPV4),
        Step(BYTE, RESULT, FRAME, _VERSION),
        Step(OTHER, RESULT, 0, "pass", _NO_OPTIONS),
        Step(BYTE, RESULT, FRAME, _PROTOCOL),
        Step(EQUAL, RESULT, 0, "ports", _TCP),
        Step(OTHER, RESULT, 0, "pass", _UDP),
        "ports",
        Step(WORD, RESULT, FRAME, _TO),
        Step(OTHER, RESULT, 0, "answer", _ADDRESS),
        Step(HALF, RESULT, FRAME, _TO_PORT),
        Step(OTHER, RESULT, 0, "pass", _DNS_PORT),
        Step(PUT_HALF, FRAME, 0, _TO_PORT, _RESOLVER_PORT),
        Step(GO_TO, at="pass"),
        "answer",
        Step(WORD, RESULT, FRAME, _SOURCE),
        Step(OTHER, RESULT, 0, "pass", _ADDRESS),
        Step(HALF, RESULT, FRAME, _SOURCE_PORT),
        Step(OTHER, RESULT, 0, "pass", _RESOLVER_PORT),
        Step(PUT_HALF, FRAME, 0, _SOURCE_PORT, _DNS_PORT),
        "pass",
        Step(SET, RESULT, value=-1),
        Step(EXIT),
    )
)


def install(*, adopted: bool) -> None:
    """Attach the DNS redirect's BPF program to loopback in the calling thread's namespace.

    It replaces the program there, unless that belongs to the creator of an `adopted` namespace.
    Raise OSError if the kernel rejects the program.
    """
    with closing(Netlink(NETLINK_ROUTE)) as netlink:
        if not is_installed(netlink):
            place = netlink, _LOOPBACK, Direction.IN
            is_foreign = adopted and any(string(each, NAME) != _NAME for each in filters(*place))
            replaced = 0 if is_foreign else min(programs(*place), default=0)
            attach(netlink, _LOOPBACK, Direction.IN, u32(FD, _loaded()) + text(NAME, _NAME), replaced)


def is_installed(netlink: Netlink) -> bool:
    """Report whether the namespace of a routing socket has the DNS redirect's BPF program."""
    return any(each == bpf.tag(_PROGRAM) for each in programs(netlink, _LOOPBACK, Direction.IN).values())


@cache
def _loaded() -> int:
    """Load the DNS redirect's BPF program and return its descriptor, which all namespaces share."""
    return bpf.load(_PROGRAM)
