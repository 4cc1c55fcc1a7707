"""Path MTU monitoring: when paths are measured, and which changes are reported."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Iterable
from itertools import cycle

import pytest
from tests.timeouts import TIMEOUT_S
from tests.unit.datapath_cases import desired, network

from swarmnet.api.v1 import dispatcher_pb2 as dispatcher
from swarmnet.core.limits import MIN_TASK_MTU
from swarmnet.worker.network import path_monitor as paths_module
from swarmnet.worker.network.path_monitor import PathMtuMonitor, describe_path_change

WIDE = 1500


@pytest.mark.parametrize(
    ("before", "found", "expected"),
    [
        (0, 0, ""),
        (0, WIDE, ""),
        (WIDE, WIDE, ""),
        (1400, 1400, ""),
        (1400, 0, ""),
        (0, 1400, "with --opt mtu=1316 or less"),
        (WIDE, 1300, "with --opt mtu=1216 or less"),
        (1400, 1300, "of 1300 they do"),
        (1400, WIDE, "packets of 1500 bytes reach 192.0.2.1 again"),
        (0, MIN_TASK_MTU, "too narrow for any network"),
    ],
)
def test_only_changes_are_reported(before: int, found: int, expected: str) -> None:
    message = describe_path_change(before, found, WIDE, "192.0.2.1", encap=False)
    assert (bool(message), expected in message) == (bool(expected), True)


def test_suggested_mtu_depends_on_the_encapsulation() -> None:
    six = describe_path_change(0, 1400, WIDE, "2001:db8::1", encap=False)
    in_udp = describe_path_change(0, 1400, WIDE, "192.0.2.1", encap=True)
    assert ("mtu=1296" in six, "mtu=1308" in in_udp) == (True, True)


class Bench:
    def __init__(self) -> None:
        self.mtu: int | None = WIDE
        self.path_mtus: dict[str, int] = {}
        self.measured: asyncio.Queue[tuple[str, str, int]] = asyncio.Queue()
        self.notices: asyncio.Queue[dispatcher.NodeNotice] = asyncio.Queue()
        self.broken = False
        self.paths = PathMtuMonitor(self, self.measure, self.notify)

    def notify(self, notices: Iterable[dispatcher.NodeNotice]) -> None:
        for notice in notices:
            self.notices.put_nowait(notice)

    async def underlay_mtu(self, address: str) -> int | None:
        return self.mtu

    async def measure(self, source: str, destination: str, largest: int) -> int:
        self.measured.put_nowait((source, destination, largest))
        if self.broken:
            raise PermissionError("no raw sockets")
        return self.path_mtus.get(destination, largest)

    async def next_measured(self) -> str:
        async with asyncio.timeout(TIMEOUT_S):
            return (await self.measured.get())[1]


@pytest.fixture
async def bench() -> AsyncIterator[Bench]:
    made = Bench()
    running = asyncio.create_task(made.paths.run())
    yield made
    running.cancel()
    await asyncio.gather(running, return_exceptions=True)


async def test_new_peer_is_measured_once(bench: Bench) -> None:
    bench.path_mtus["10.133.0.3"] = 1400
    bench.paths.update(desired(network(1, peers=(2, 3))))
    assert {await bench.next_measured(), await bench.next_measured()} == {"10.133.0.2", "10.133.0.3"}
    async with asyncio.timeout(TIMEOUT_S):
        notices = await bench.notices.get()
    assert (notices.action, notices.peer_node_id) == ("path", "node3")
    assert "packets of 1500 bytes do not reach 10.133.0.3, of 1400 they do" in notices.reason
    bench.paths.update(desired(network(1, peers=(2, 3)), network(2, peers=(3, 4))))
    assert await bench.next_measured() == "10.133.0.4"
    assert bench.measured.empty()


async def test_all_peers_are_remeasured_and_changes_reported(
    bench: Bench, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(paths_module, "RECHECK_S", 0.01)
    bench.paths.update(desired(network(1, peers=(2,))))
    await bench.next_measured()
    bench.path_mtus["10.133.0.2"] = 1400
    async with asyncio.timeout(TIMEOUT_S):
        assert "do not reach" in (await bench.notices.get()).reason
        bench.path_mtus.clear()
        assert "again" in (await bench.notices.get()).reason


async def test_new_peers_do_not_postpone_remeasurement(bench: Bench, monkeypatch: pytest.MonkeyPatch) -> None:
    """A busy swarm always has a new peer."""
    monkeypatch.setattr(paths_module, "RECHECK_S", 0.01)
    bench.paths.update(desired(network(1, peers=(2,))))
    await bench.next_measured()
    async with asyncio.timeout(TIMEOUT_S):
        for newest in cycle(range(3, 200)):
            bench.paths.update(desired(network(1, peers=(2, newest))))
            if await bench.next_measured() == "10.133.0.2":
                return


async def test_failed_measurement_is_retried_with_the_next_peer(bench: Bench) -> None:
    bench.broken = True
    bench.paths.update(desired(network(1, peers=(2,))))
    await bench.next_measured()
    bench.broken = False
    bench.paths.update(desired(network(1, peers=(2, 3))))
    assert {await bench.next_measured(), await bench.next_measured()} == {"10.133.0.2", "10.133.0.3"}


async def test_former_peer_is_forgotten(bench: Bench) -> None:
    for peers, measured in (((2,), 2), ((2, 3), 3), ((3, 4), 4), ((2, 3, 4), 2)):
        bench.paths.update(desired(network(1, peers=peers)))
        assert await bench.next_measured() == f"10.133.0.{measured}"
