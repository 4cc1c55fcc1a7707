"""When a task is said to be connected, its links pass packets."""

from __future__ import annotations

import pytest
from structlog.testing import capture_logs
from tests.kernel.hosts import Lab, task_id
from tests.kernel.test_egress import with_way_out
from tests.kernel.test_strangers import with_ipv6
from tests.timeouts import TIMEOUT_S

from swarmnet.core.network.datapath.desired import sandbox_name
from swarmnet.core.network.datapath.egress import EGRESS
from swarmnet.worker.network.netlink import rtnetlink as rt
from swarmnet.worker.network.overlay import carrier
from swarmnet.worker.network.overlay.links import Links


def not_running(netlink) -> set[str]:
    """By a list of all links: to ask for one would hurry the kernel."""
    described = rt._dump(netlink, rt.GET_LINK, rt._link_message())
    return {each.get_attr("IFLA_IFNAME") for each in described if not each["flags"] & rt._RUNNING}


def test_also_those_that_the_kernel_would_see_to_later(lab: Lab, monkeypatch: pytest.MonkeyPatch) -> None:
    """It does so once a second for a veth that has the index of its other end. Links of no use come before
    each task's, so that its way out has the index of its port."""
    build, seen = Links.build_sandbox, []

    def build_and_look(links: Links, name: str, interfaces) -> None:
        links._namespaces.create(name)
        for index in range(2, max(each.index for each in rt.list_links(links._underlay).values())):
            links._namespaces.netlink(name).execute(rt.new_bridge(f"unused{index}", 1500))
        build(links, name, interfaces)
        own = links._namespaces.netlink(name)
        waiting = {link for each in interfaces for link in not_running(links._at(each.network))}
        waiting |= not_running(own)
        way_out = rt.find_link(own, "eth1")
        seen.append((way_out.index == way_out.peer, waiting & {name, EGRESS, "eth0", "eth1"}))

    monkeypatch.setattr(carrier, "_LONGEST_S", TIMEOUT_S)
    monkeypatch.setattr(Links, "build_sandbox", build_and_look)
    host = lab.host("w1")
    assert host.apply(with_ipv6(with_way_out(host, slots=3))).sandboxes == {}
    assert seen == [(True, set())] * 3


def test_a_kernel_that_is_not_hurried_is_asked_again(lab: Lab, monkeypatch: pytest.MonkeyPatch) -> None:
    asked: list[str] = []

    def at_the_third_time(netlink, name: str) -> bool:
        asked.append(name)
        return asked[-3:] == [name] * 3

    monkeypatch.setattr(carrier, "_LONGEST_S", TIMEOUT_S)
    monkeypatch.setattr(rt, "is_running", at_the_third_time)
    host = lab.host("w1")
    assert host.apply(with_ipv6(with_way_out(host, slots=1))).sandboxes == {}
    port = sandbox_name(task_id(host))
    assert asked[::3] == [port, port, EGRESS, "eth0", "eth1"]


def test_a_link_that_does_not_come_up_is_named(lab: Lab, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(carrier, "_LONGEST_S", 0.0)
    monkeypatch.setattr(rt, "is_running", lambda netlink, name: name != "eth1")
    host = lab.host("w1")
    with capture_logs() as logs:
        assert host.apply(with_ipv6(with_way_out(host, slots=1))).sandboxes == {}
    assert [each["link"] for each in logs if "slow to come up" in each["event"]] == ["eth1"]
