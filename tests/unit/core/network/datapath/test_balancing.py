"""When flows of UDP have to be looked at: only where one can lead to a wrong place."""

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
TASKS = ("10.0.0.5", "10.0.0.6", "fd00::5")
FLOWS = [
    Flow(asked, number, end, 80) for asked, number, end in product((*SERVICES, "9.9.9.9"), (53, 54), TASKS)
]
FLOWS += [
    Flow(asked, number, asked, number)
    for asked, number in product((*SERVICES, "9.9.9.9", "fd00::9"), (53, 54))
]


def _some(random: Random) -> tuple[str, ...]:
    return tuple(each for each in TASKS if random.random() < 0.5)


def _made_up(random: Random) -> Balancer:
    return balancer(
        [VirtualIp(each, _some(random)) for each in SERVICES if random.random() < 0.8],
        [
            MeshPort(protocol, 53, random.choice((80, 81)), _some(random))
            for protocol in ("tcp", "udp")
            if random.random() < 0.5
        ],
    )


def test_a_flow_has_a_stale_target_only_by_a_change_that_turns_flows_away() -> None:
    random = Random(1)
    quiet = turned = 0
    for _ in range(3_000):
        before, after = _made_up(random), _made_up(random)
        was, is_ = stale_flow_test(before), stale_flow_test(after)
        lost = [flow for flow in FLOWS if not was(flow) and is_(flow)]
        if leaves_stale_flows(before, after):
            turned += 1
        else:
            quiet += 1
            assert lost == []
    assert quiet > 50
    assert turned > 50


def test_one_more_task_turns_nobody_away() -> None:
    one = balancer([VirtualIp(SERVICES[0], TASKS[:1])])
    two = balancer([VirtualIp(SERVICES[0], TASKS[:2])])
    none = balancer([VirtualIp(SERVICES[0], ())])
    assert [leaves_stale_flows(*pair) for pair in ((one, two), (two, one), (none, one), (one, one))] == [
        False, True, True, False
    ]  # fmt: skip
