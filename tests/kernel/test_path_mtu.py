"""Path MTU measurement on a path that silently drops oversized packets."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from pathlib import Path

import pytest
from tests.kernel.hosts import Host, Lab

from swarmnet.worker.network.netlink import rtnetlink as rt
from swarmnet.worker.network.overlay.pathmtu import measure_path_mtu


@pytest.fixture(params=[4, 6], ids=["ipv4", "ipv6"])
def lab(tmp_path: Path, request: pytest.FixtureRequest) -> Iterator[Lab]:
    made = Lab(tmp_path, request.param)
    try:
        yield made
    finally:
        made.close()


@pytest.fixture
def pair(lab: Lab) -> tuple[Host, Host]:
    return lab.bare("w1"), lab.bare("w2")


def limit_mtu(lab: Lab, host: Host, mtu: int) -> None:
    """Lower the MTU of the host's bridge port, so that the bridge drops larger packets."""
    lab.netlink.execute(rt.set_mtu(rt.list_links(lab.netlink)[host.name].index, mtu))


@pytest.mark.parametrize("carries", [1500, 1400, 1333])
def test_path_mtu_is_the_largest_answered_packet(lab: Lab, pair: tuple[Host, Host], carries: int) -> None:
    one, two = pair
    limit_mtu(lab, two, carries)
    assert one.run(measure_path_mtu(one.address, two.address, 1500)) == carries


def test_unreachable_host_has_path_mtu_zero(lab: Lab, pair: tuple[Host, Host]) -> None:
    one, two = pair
    unused_address = two.address[:-1] + "9"
    assert one.run(measure_path_mtu(one.address, unused_address, 1500)) == 0


def test_several_paths_are_measured_concurrently(lab: Lab, pair: tuple[Host, Host]) -> None:
    one, two = pair
    three = lab.bare("w3")
    limit_mtu(lab, three, 1300)

    async def both() -> list[int]:
        return await asyncio.gather(
            *(measure_path_mtu(one.address, each.address, 1500) for each in (two, three))
        )

    assert one.run(both()) == [1500, 1300]
