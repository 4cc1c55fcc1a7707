"""A task's links have carrier by the time the task is reported as connected."""

import pytest
from structlog.testing import capture_logs
from tests.kernel.hosts import Lab, task_id
from tests.kernel.test_egress import with_egress
from tests.kernel.test_neighbour_quota import with_ipv6
from tests.support.timeouts import TIMEOUT_S

from swarmnet.core.network.datapath.desired import sandbox_name
from swarmnet.core.network.datapath.egress import EGRESS
from swarmnet.worker.network.netlink import rtnetlink as rt
from swarmnet.worker.network.overlay import carrier
from swarmnet.worker.network.overlay.links import Links


def not_running(netlink) -> set[str]:
    """Return the links without IFF_RUNNING. Use a dump: querying one link would update its state."""
    request = rt._numbered(0)
    described = map(bytes, netlink.dump(request.type, request.body))
    return {rt._link(each).name for each in described if not each[rt._FLAGS][0] & rt._RUNNING}


def test_links_are_running_even_when_the_kernel_defers_carrier_events(
    lab: Lab, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The kernel handles carrier changes only once a second for a veth that has the same index as its peer.

    Unused links are created first, so that each task's egress interface gets the index of its bridge port.
    """
    build, seen = Links.build_sandbox, []

    def build_and_check(links: Links, name: str, interfaces) -> None:
        links._namespaces.create(name)
        for index in range(2, max(each.index for each in rt.list_links(links._underlay).values())):
            links._namespaces.netlink(name).execute(rt.new_bridge(f"unused{index}", 1500))
        build(links, name, interfaces)
        own = links._namespaces.netlink(name)
        waiting = {link for each in interfaces for link in not_running(links.socket_at(each.network))}
        waiting |= not_running(own)
        egress = rt.find_link(own, "eth1")
        seen.append((egress.index == egress.peer, waiting & {name, EGRESS, "eth0", "eth1"}))

    monkeypatch.setattr(carrier, "_LONGEST_S", TIMEOUT_S)
    monkeypatch.setattr(Links, "build_sandbox", build_and_check)
    host = lab.host("w1")
    assert host.apply(with_ipv6(with_egress(host, slots=3))).sandboxes == {}
    assert seen == [(True, set())] * 3


def test_link_state_is_polled_until_running(lab: Lab, monkeypatch: pytest.MonkeyPatch) -> None:
    polled: list[str] = []

    def running_on_third_poll(netlink, name: str) -> bool:
        polled.append(name)
        return polled[-3:] == [name] * 3

    monkeypatch.setattr(carrier, "_LONGEST_S", TIMEOUT_S)
    monkeypatch.setattr(rt, "is_running", running_on_third_poll)
    host = lab.host("w1")
    assert host.apply(with_ipv6(with_egress(host, slots=1))).sandboxes == {}
    port = sandbox_name(task_id(host))
    assert polled[::3] == [port, port, EGRESS, "eth0", "eth1"]


def test_link_that_stays_down_is_logged(lab: Lab, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(carrier, "_LONGEST_S", 0.0)
    monkeypatch.setattr(rt, "is_running", lambda netlink, name: name != "eth1")
    host = lab.host("w1")
    with capture_logs() as logs:
        assert host.apply(with_ipv6(with_egress(host, slots=1))).sandboxes == {}
    assert [each["link"] for each in logs if "slow to come up" in each["event"]] == ["eth1"]
