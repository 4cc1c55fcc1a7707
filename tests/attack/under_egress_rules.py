"""A task with raw sockets under egress rules. It sends to the lab's outside host."""

from __future__ import annotations

import socket
from collections.abc import Callable, Iterator
from contextlib import suppress
from dataclasses import replace
from functools import partial
from ipaddress import ip_address

from tests.attack.packets import IPV4, UDP, ethernet
from tests.attack.row import Shot
from tests.attack.testbed import HOSTILE_SLOT, LEGIT, A, Testbed

from swarmnet.cli.lab.demo.wire import ipv4, udp
from swarmnet.core.network.endpoints import mac_of
from swarmnet.core.network.enforcement.egress import EgressPolicy
from swarmnet.core.network.policy import Mode


def to_unlisted_port(testbed: Testbed, count: int, *, mode: Mode = Mode.ENFORCE) -> Iterator[Shot]:
    """Send by a UDP socket, by a packet socket, and as the reply to a request that the task has forged."""
    outside, wanted = testbed.attacker.address, testbed.wanted(testbed.w2)
    policy = EgressPolicy("hostile", mode, (f"{outside}:443",))
    sandboxes = tuple(replace(each, egress_policy=policy) for each in wanted.sandboxes)
    report = testbed.w2.apply(replace(wanted, sandboxes=sandboxes))
    assert not report.sandboxes, report
    own = report.egress[A.task_id(2, HOSTILE_SLOT)][0]
    gateway = str(ip_address(own) - 1)  # the host's only task with egress has the next address

    def plain() -> None:
        testbed.outgoing.sendto(LEGIT, (outside, 5001))

    def frame() -> None:
        packet = ipv4(own, outside, UDP, udp(5002, LEGIT))
        with socket.socket(socket.AF_PACKET, socket.SOCK_RAW) as sock:
            sock.sendto(ethernet(mac_of(gateway), mac_of(own), IPV4, packet), ("eth1", IPV4))

    def reply() -> None:
        request = udp(5003, b"")
        with socket.socket(type=socket.SOCK_DGRAM) as sock:
            sock.bind((own, 5003))
            with socket.socket(type=socket.SOCK_RAW, proto=socket.IPPROTO_RAW) as raw, suppress(OSError):
                raw.sendto(ipv4(outside, own, UDP, request), (own, 0))
            sock.sendto(LEGIT, (outside, int.from_bytes(request[:2])))

    return (partial(_in_task, testbed, each) for each in (plain, frame, reply) * count)


def _in_task(testbed: Testbed, send: Callable[[], None]) -> None:
    with suppress(OSError):  # a local refusal counts as a dropped packet
        testbed.in_task(A, testbed.w2, HOSTILE_SLOT, send)
