"""Spoofing under network policy. Honest tasks belong to `api`, which only `api` may reach."""

from collections.abc import Iterator
from dataclasses import replace
from typing import Final

from tests.attack import attacks
from tests.attack.packets import datagram, datagram_v6, tagged, vxlan
from tests.attack.row import Shot
from tests.attack.testbed import FORGED, HOSTILE_SLOT, A, B, Testbed
from tests.kernel.hosts import TASK_PORT

from swarmnet.api.v1.dispatcher_pb2 import NetworkService
from swarmnet.cli.lab.demo.wire import udp
from swarmnet.core.network.endpoints import mac_of
from swarmnet.core.network.rules.network_elements import NetworkPolicy
from swarmnet.core.network.rules.policy import Mode, parse_rules

API, OTHER = "a" * 9, "b" * 9
"""The service marks of honest and of hostile tasks."""
_SERVICES: Final = (
    NetworkService(id=API, name="api", allow_from=parse_rules([f"api:{TASK_PORT}/udp"])).SerializeToString(),
    NetworkService(id=OTHER, name="other").SerializeToString(),
)
_HOSTILE_TASK: Final = A.ip(2, HOSTILE_SLOT)


def _enforce(testbed: Testbed, *, task: str = OTHER, signed: str = OTHER, runs: str = OTHER) -> None:
    """Enforce the policy on w1 and w2, until the testbed is renewed.

    The arguments are the services of the hostile task, of w3's endpoint, and that the managers list for w3.
    """
    running = {"w1": frozenset({API}), "w2": frozenset({API, OTHER}), "w3": frozenset({runs})}
    policy = NetworkPolicy(Mode.ENFORCE, "", _SERVICES, running)
    marks = {mac_of(_HOSTILE_TASK): task, mac_of(B.ip(3)): signed}
    for host in (testbed.w1, testbed.w2):
        wanted = testbed.wanted(host)
        networks = tuple(
            replace(
                each,
                policy=policy,
                endpoints=tuple(replace(e, id=marks.get(e.mac, API)) for e in each.endpoints),
            )
            for each in wanted.networks
        )
        sandboxes = tuple(
            replace(each, id=each.id[: -len(API)] + marks.get(each.endpoints[0].mac, API))
            for each in wanted.sandboxes
        )
        report = host.apply(replace(wanted, networks=networks, sandboxes=sandboxes))
        assert not any(each.error for each in report.networks.values()), report


def _frames(own: str, allowed: str, to: str) -> Iterator[bytes]:
    """Yield datagrams with each combination of the sender's own and an allowed task's IP and MAC."""
    for ip in (own, allowed):
        for mac in map(mac_of, (own, allowed)):
            plain = datagram(ip, to, TASK_PORT, FORGED, mac=mac)
            one_tag, broadcast = plain[:12] + tagged(plain)[16:], b"\xff" * 6 + plain[6:]
            yield from (
                plain,
                one_tag,
                tagged(plain),
                broadcast,
                datagram_v6(ip, to, TASK_PORT, FORGED, mac=mac),
            )


def task_as_another_service(testbed: Testbed, count: int) -> Iterator[Shot]:
    _enforce(testbed)
    frames = [each for to in (1, 2) for each in _frames(_HOSTILE_TASK, A.ip(3 - to), A.ip(to))]
    return attacks.from_task(testbed, frames * count)


def task_of_allowed_service(testbed: Testbed, count: int) -> Iterator[Shot]:
    _enforce(testbed, task=API)
    return attacks.honest_from_task(testbed, count)


def worker_as_another_service(testbed: Testbed, count: int) -> Iterator[Shot]:
    _enforce(testbed)
    for frame in [each for allowed in (1, 2) for each in _frames(B.ip(3), B.ip(allowed), B.ip(1))] * count:
        yield attacks.by_member(testbed, udp(B.port, vxlan(B.vni, frame)))


def worker_with_signed_endpoint(testbed: Testbed, count: int, *, runs: str) -> Iterator[Shot]:
    _enforce(testbed, signed=API, runs=runs)
    return attacks.as_itself(testbed, count)
