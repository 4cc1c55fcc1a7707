"""SA lifetimes: the kernel reports the soft limit, and a recreated SA never repeats a sequence number."""

import threading
from collections.abc import Iterator
from pathlib import Path

import pytest
from tests.kernel.hosts import (
    CURRENT,
    NETWORK,
    PREPARED,
    SWITCHED,
    TASK_PORT,
    Host,
    Lab,
    desired,
    exchange,
    silent,
    task_id,
    task_ip,
)
from tests.support.timeouts import TIMEOUT_S

from swarmnet.core.network.datapath.desired import Desired
from swarmnet.core.network.keys.epochs import Epoch
from swarmnet.worker.network.ipsec import xfrm
from swarmnet.worker.network.report import NetworkReport

pytestmark = pytest.mark.kernel
LIMIT_PACKETS = 50


@pytest.fixture
def hosts(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[tuple[Host, Host]]:
    """Two hosts whose SAs reach their soft limit after a few packets."""
    monkeypatch.setattr(xfrm, "ESP_SOFT_LIMIT_PACKETS", LIMIT_PACKETS)
    lab = Lab(tmp_path)
    try:
        yield lab.host("w1"), lab.host("w2")
    finally:
        lab.close()


def reports(one: Host, two: Host, live: tuple[Epoch, ...]) -> list[NetworkReport]:
    return [a.apply(desired(a, b, live=live)).networks[NETWORK] for a, b in ((one, two), (two, one))]


def test_soft_limit_is_reported_and_cleared_by_rotation(hosts: tuple[Host, Host]) -> None:
    one, two = hosts
    on_soft_limit = threading.Event()
    one.datapath.on_soft_limit = on_soft_limit.set
    assert not any(each.exhausted for each in reports(one, two, CURRENT))
    with one.task_socket(task_id(one)) as a, two.task_socket(task_id(two)) as b:
        for _ in range(LIMIT_PACKETS - 1):
            exchange(a, b, task_ip(two))
        assert not on_soft_limit.is_set()
        assert not any(each.exhausted for each in reports(one, two, CURRENT))
        for _ in range(3):
            exchange(a, b, task_ip(two))
        assert on_soft_limit.wait(TIMEOUT_S), "no notification from the kernel"
        assert all(each.exhausted for each in reports(one, two, CURRENT))
        assert exchange(a, b, task_ip(two)) == b"hello back"  # traffic does not wait for a manager
        assert all(each.exhausted for each in reports(one, two, PREPARED))
        assert not any(each.exhausted for each in reports(one, two, SWITCHED))
        assert exchange(a, b, task_ip(two)) == b"hello back"


def empty_state(host: Host) -> Desired:
    return Desired(host.name, host.number, host.address)


def test_rejoining_in_the_same_epoch_continues_sequence_numbers_and_rejects_replays(
    hosts: tuple[Host, Host],
) -> None:
    """The last task leaves and another starts: the SAs are new, but their sequence numbers continue."""
    one, two = hosts
    reports(one, two, CURRENT)
    with (
        one.lab.capture(two) as frames,
        one.task_socket(task_id(one)) as a,
        two.task_socket(task_id(two)) as b,
    ):
        for _ in range(5):
            exchange(a, b, task_ip(two))
    for host in hosts:
        host.apply(empty_state(host))
    assert not any(each.exhausted for each in reports(one, two, CURRENT))
    with one.task_socket(task_id(one)) as a, two.task_socket(task_id(two)) as b:
        captured = [frame for frame in frames if frame[23] == 50 and frame[29] == one.number]
        assert len(captured) == 5
        for frame in captured:
            one.lab.replay(frame, two)
        assert silent(b)
        assert exchange(a, b, task_ip(two)) == b"hello back"
        assert [use.count.sent > 1 << 20 for use in outbound(one, two)] == [True]


def outbound(one: Host, two: Host) -> list[xfrm.SaUse]:
    netlink = one.xfrm()
    try:
        return [use for sa, use in xfrm.list_sas(netlink) if sa.destination == two.address]
    finally:
        netlink.close()


def test_no_sequence_number_is_reused_after_a_flush(hosts: tuple[Host, Host]) -> None:
    """The SA's last sequence number is unknown, so nothing is delivered until the requested rotation."""
    one, two = hosts
    reports(one, two, CURRENT)
    with one.task_socket(task_id(one)) as a, two.task_socket(task_id(two)) as b:
        exchange(a, b, task_ip(two))
        netlink = one.xfrm()
        netlink.execute(*(xfrm.delete_sa(sa) for sa, _ in xfrm.list_sas(netlink)))
        netlink.close()
        assert one.run(one.datapath.reconcile()).networks[NETWORK].exhausted
        a.sendto(b"lost", (task_ip(two), TASK_PORT))
        assert silent(b)
        (use,) = outbound(one, two)
        assert use.count.sent > 1 << 62
        for live in (PREPARED, SWITCHED):
            reports(one, two, live)
        assert exchange(a, b, task_ip(two)) == b"hello back"
