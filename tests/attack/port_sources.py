"""Clients of a published port with sources. w2 forwards the port to network a's task on w1."""

from dataclasses import replace
from functools import partial
from typing import Final

from tests.attack.packets import UDP, ip_packet
from tests.attack.row import Shot
from tests.attack.testbed import FORGED, A, Testbed
from tests.kernel.hosts import TASK_PORT

from swarmnet.cli.lab.demo.wire import udp
from swarmnet.core.network.datapath.balancing import HostPort, MeshPort

_PUBLISHED: Final = 8080


def _publish(testbed: Testbed, source: str) -> None:
    wanted = testbed.wanted(testbed.w2)
    mesh = MeshPort("udp", _PUBLISHED, TASK_PORT, (A.ip(1),))
    port = HostPort("udp", _PUBLISHED, _PUBLISHED, allow_from=(source,))
    sandboxes = (replace(e, ports=(mesh,), host_ports=(port,)) if e.egress else e for e in wanted.sandboxes)
    report = testbed.w2.apply(replace(wanted, sandboxes=tuple(sandboxes)))
    assert (report.sandboxes, report.unpublished) == ({}, {})


def from_host(testbed: Testbed, count: int, *, listed: bool = False) -> list[Shot]:
    _publish(testbed, testbed.attacker.address if listed else testbed.unused_address)
    packet = ip_packet(testbed.attacker.address, testbed.w2.address, UDP, udp(_PUBLISHED, FORGED))
    return [partial(testbed.put, testbed.attacker, testbed.w2, packet)] * count


def from_removed_host(testbed: Testbed, count: int) -> list[Shot]:
    (open_flow,) = from_host(testbed, 1, listed=True)
    with testbed.watched() as seen:
        open_flow()
    assert seen.alien
    return from_host(testbed, count)
