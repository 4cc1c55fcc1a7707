"""Detection of the balancer changes that can make UDP flows stale."""

from __future__ import annotations

from itertools import product
from random import Random

from swarmnet.core.network.datapath.balancing import (
    Balancer,
    Flow,
    MeshPort,
    VirtualIp,
    balancer,
    leaves_stale_flows,
    stale_flow_test,
)

SERVICES = ("10.0.0.2", "10.0.0.3")
TARGETS = ("10.0.0.5", "10.0.0.6", "fd00::5")
FLOWS = [
    Flow(destination, number, end, 80)
    for destination, number, end in product((*SERVICES, "9.9.9.9"), (53, 54), TARGETS)
]
FLOWS += [
    Flow(destination, number, destination, number)
    for destination, number in product((*SERVICES, "9.9.9.9", "fd00::9"), (53, 54))
]


def _random_targets(random: Random) -> tuple[str, ...]:
    return tuple(each for each in TARGETS if random.random() < 0.5)


def _random_balancer(random: Random) -> Balancer:
    return balancer(
        [VirtualIp(each, _random_targets(random)) for each in SERVICES if random.random() < 0.8],
        [
            MeshPort(protocol, 53, random.choice((80, 81)), _random_targets(random))
            for protocol in ("tcp", "udp")
            if random.random() < 0.5
        ],
    )


def test_flows_become_stale_only_when_leaves_stale_flows_says_so() -> None:
    random = Random(1)
    harmless = harmful = 0
    for _ in range(3_000):
        before, after = _random_balancer(random), _random_balancer(random)
        was_stale, is_stale = stale_flow_test(before), stale_flow_test(after)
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
