"""The choice of backends, and detection of the balancer changes that can make UDP flows stale."""

import re
from collections.abc import Iterable
from itertools import product
from random import Random

from swarmnet.core.network.datapath.balancing import (
    Balancer,
    ChangeCache,
    Flow,
    MeshPort,
    VirtualIp,
    stale_flow_test,
)
from swarmnet.core.network.nat.backend_maps import capacities

SERVICES = ("10.0.0.2", "10.0.0.3")
TARGETS = ("10.0.0.5", "10.0.0.6", "fd00::5")
FLOWS = [
    Flow(destination, number, end, 80)
    for destination, number, end in product((*SERVICES, "9.9.9.9"), (53, 54), TARGETS)
    if destination not in SERVICES or number != 53  # the mesh's port is never reached at a virtual IP
]
FLOWS += [
    Flow(destination, number, destination, number)
    for destination, number in product((*SERVICES, "9.9.9.9", "fd00::9"), (53, 54))
]


def balancer(virtuals: list[VirtualIp], ports: Iterable[MeshPort] = ()) -> Balancer:
    return Balancer(tuple(virtuals), tuple(ports))


def leaves_stale_flows(before: Balancer, after: Balancer) -> bool:
    return ChangeCache().between(before, after).leaves_stale_flows


def _random_targets(random: Random) -> tuple[str, ...]:
    return tuple(each for each in TARGETS if random.random() < 0.5)


def _random_balancer(random: Random) -> Balancer:
    return balancer(
        [VirtualIp(each, _random_targets(random)) for each in SERVICES if random.random() < 0.8],
        [
            MeshPort(protocol, 53, random.choice((80, 81)), _random_targets(random), random.random() < 0.2)
            for protocol in ("tcp", "udp")
            if random.random() < 0.5
        ],
    )


def test_flows_become_stale_only_when_leaves_stale_flows_says_so() -> None:
    random = Random(1)
    harmless = harmful = 0
    for _ in range(3_000):
        before, after = _random_balancer(random), _random_balancer(random)
        was_stale, is_stale = stale_flow_test(before, before), stale_flow_test(after, before)
        lost = [flow for flow in FLOWS if not was_stale(flow) and is_stale(flow)]
        if leaves_stale_flows(before, after):
            harmful += 1
        else:
            harmless += 1
            assert lost == []
    assert harmless > 50
    assert harmful > 50


def test_adding_a_target_leaves_no_stale_flows() -> None:
    one = balancer([VirtualIp(SERVICES[0], TARGETS[:1])])
    two = balancer([VirtualIp(SERVICES[0], TARGETS[:2])])
    none = balancer([VirtualIp(SERVICES[0], ())])
    assert [leaves_stale_flows(*pair) for pair in ((one, two), (two, one), (none, one), (one, one))] == [
        False, True, True, False
    ]  # fmt: skip


def test_each_backend_gets_its_share_to_within_one_percent() -> None:
    for count in (*range(1, 70), 513, 1025):
        ((backends, capacity),) = capacities(balancer([VirtualIp(SERVICES[0], TARGETS[:1] * count)])).items()
        undecided, first, last = 1.0, 0.0, 0.0
        for slots in map(int, re.findall(r"mod (\d+)", " ".join(backends.translations(capacity)))):
            first += undecided / slots
            last += undecided / slots * (slots >= count)
            undecided *= max(1 - count / slots, 0)
        assert undecided == 0
        assert 0.99 < last * count <= first * count < 1.01
