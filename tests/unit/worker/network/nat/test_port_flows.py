"""Walks for published ports, beside changes of their rules."""

from types import SimpleNamespace

import pytest

from swarmnet.core.network.datapath.balancing import Flow
from swarmnet.core.network.datapath.steered import Steered
from swarmnet.core.network.nat.published_ports import PortForward
from swarmnet.worker.network.nat.port_flows import PortFlows, Targets
from swarmnet.worker.network.netlink import conntrack

OLD, NEW, NEXT = "172.18.0.2", "172.18.0.3", "172.18.0.4"


def targets(dns, syslog=OLD):
    forwards = PortForward("udp", 53, dns, 53), PortForward("udp", 514, syslog, 514)
    return Targets(forwards, (), frozenset(), "192.0.2.1", Steered())


@pytest.mark.parametrize(
    ("during", "is_moved", "left"),
    [
        (lambda _: None, True, set()),
        (lambda flows: flows.hold(targets(NEW, NEXT)), True, {514}),
        (lambda flows: flows.follow(targets(NEW, NEXT)), True, {514}),
        (lambda flows: flows.hold(targets(NEXT)), False, {53}),
        (lambda flows: flows.follow(targets(NEXT)), True, {53}),
        (PortFlows.doubt_all, True, {53, 514}),
    ],
    ids=["nothing", "other port held", "other port changed", "held", "changed", "rules missing"],
)
def test_walk_settles_only_the_ports_that_did_not_change_during_it(monkeypatch, during, is_moved, left):
    jobs, judged = [], []
    flows = PortFlows(SimpleNamespace(submit=lambda _, job: jobs.append(job)), ())
    monkeypatch.setattr(conntrack, "delete_udp_flows", lambda *_, **__: None)
    flows.follow(targets(OLD))
    jobs.pop()()
    flows.follow(targets(NEW))
    awaited = flows.ledger.generation

    def walk(is_stale, _, direction=conntrack.ORIGINAL):
        if direction == conntrack.ORIGINAL:
            during(flows)
            judged.append(is_stale(Flow("127.0.0.1", 53, OLD, 53)))

    monkeypatch.setattr(conntrack, "delete_udp_flows", walk)
    jobs.pop()()
    assert judged == [is_moved]
    assert {each.number for each in flows.unfinished()} == left
    assert flows.retry(awaited) is (53 in left)


def test_inherited_ports_wait_for_the_first_rules(monkeypatch):
    walked, former = [], PortForward("udp", 69, OLD, 69)
    monkeypatch.setattr(conntrack, "delete_udp_flows", lambda _, ports, **__: walked.append(ports))
    jobs = []
    flows = PortFlows(SimpleNamespace(submit=lambda _, job: jobs.append(job)), [former])
    for prepare in (lambda: None, lambda: flows.hold(targets(NEW))):
        prepare()
        assert flows.retry()
        jobs.pop()()
    assert not walked
    flows.follow(targets(NEW))
    jobs.pop()()
    assert (walked[0], flows.unfinished()) == ({53, 69, 514}, frozenset())
