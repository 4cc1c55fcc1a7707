"""Unencrypted networks accept an address only from its node, and lose no packet to that."""

import errno
from dataclasses import replace
from unittest.mock import Mock

import pytest
from tests.kernel.hosts import TASK_PORT, desired, exchange, task_id, task_ip
from tests.kernel.test_live_changes import ENCRYPTED, PLAIN, PREPARED, SWITCHED, Watched, changed
from tests.kernel.test_live_changes import network as network  # noqa: PLC0414
from tests.kernel.test_path_probes import BOTH_VERSIONS, run
from tests.kernel.test_path_probes import pair as pair  # noqa: PLC0414
from tests.kernel.test_port_lock import disable_port_locking

from swarmnet.api.v1.types_pb2 import CONDITION_KIND_WRONG_SOURCE as WRONG_SOURCE
from swarmnet.core.network.datapath.desired import Peer
from swarmnet.core.network.faults.conditions import describe
from swarmnet.worker.network.paths import sockets

UNBOUND = {"binds_plain": False}


class Retired:
    """A removed node whose task still sends to `server`, from the address that `holder`'s task has now."""

    def __init__(self, server, holder):
        self.server, self.holder, self.host = server, holder, server.lab.host("gone")
        self.host.apply(replace(desired(holder, server, encrypted=False), address=self.host.address))
        with self.host.underlay_socket(9) as one, server.underlay_socket(9) as other:
            one.sendto(b"resolves the neighbour", other.getsockname())
            other.recv(100)

    def is_heard(self):
        """Report whether its datagram arrives. That of the holder must."""
        to, task = (task_ip(self.server), TASK_PORT), task_id(self.holder)
        with (
            self.server.task_socket(task_id(self.server)) as receiver,
            self.host.task_socket(task) as old,
            self.holder.task_socket(task) as new,
        ):
            old.sendto(b"old", to)
            new.sendto(b"new", to)
            return b"old" in list(iter(lambda: receiver.recv(100), b"new"))


def add_nat_rule(worker, rule):
    tool = "ip6tables" if ":" in worker.host.address else "iptables"
    worker.run(f"{tool}-legacy", *f"-w -t nat -A POSTROUTING {rule}".split())


def rewrite_new_flows(worker):
    """Make the flows that conntrack has not seen yet come from a second address, and return it."""
    source = "fd00:133::99" if ":" in worker.host.address else "10.133.0.99"
    add_nat_rule(worker, f"-p udp -j SNAT --to {source}")
    return source


def rewrite_source(worker):
    """Make a worker's packets come from another address than the one at which it receives."""
    rewrite_new_flows(worker)
    worker.sockets.keep_senders(())  # a tracked flow would keep its source


def spread_flows(sender, receiver):
    """Make the sender's tasks' frames come from a second address, and return it. Its probes keep theirs."""
    add_nat_rule(sender, "-p tcp -j MASQUERADE")  # turns on conntrack
    run(10, receiver, sender)
    return rewrite_new_flows(sender)


def converse(one, two):
    with one.host.task_socket(task_id(one.host)) as near, two.host.task_socket(task_id(two.host)) as far:
        assert exchange(near, far, task_ip(two.host)) == b"hello back"


@pytest.mark.parametrize(("version", "locks"), [(4, True), (6, True), (4, False)])
def test_retired_task_cannot_send_from_its_reassigned_address(pair, monkeypatch, version, locks):
    if not locks:
        disable_port_locking(monkeypatch)
    one, two = pair(version)
    retired = Retired(one.host, two.host)
    assert not retired.is_heard()
    one.host.restart()
    one.restart()
    assert not retired.is_heard()
    one.apply(**UNBOUND)
    assert retired.is_heard()


@BOTH_VERSIONS
def test_peer_whose_nat_sends_from_another_address_loses_nothing(pair, version):
    one, two = pair(version)
    one.apply(**UNBOUND)
    rewrite_source(two)
    one.apply(binds_plain=True)
    for second in range(30):
        converse(one, two)
        run(1, one, two)
        if second == 25:
            one.restart()


def wrong_sources(worker):
    """Return the wrong sources that the worker has ever reported."""
    return {each.subject for report in worker.reports for each in report if each.kind == WRONG_SOURCE}


@BOTH_VERSIONS
def test_frames_from_a_second_address_are_reported_until_they_stop(pair, version):
    one, two = pair(version)
    one.apply(name="web")
    source = spread_flows(two, one)
    for _ in range(12):
        two.send_to(one)
        run(1, one, two)
    (condition,) = one.reports[-1]
    advice = describe(condition, "w1", "w2")
    assert advice.message.startswith("w1 drops frames of network web from the tasks of w2")
    assert f"they come from {source}" in advice.message
    assert f"port 4789 only from {two.host.address}" in advice.fix
    assert (advice.state, source in one.notices[-1].reason) == ("problem", True)
    run(60, one, two)
    assert one.conditions == []


def test_short_burst_from_a_second_address_is_not_reported(pair):
    one, two = pair()
    spread_flows(two, one)
    for _ in range(6):
        two.send_to(one)
        run(1, one, two)
    run(15, one, two)
    assert not wrong_sources(one)


def test_peer_that_changes_its_address_is_not_reported(pair):
    one, two = pair()
    rewrite_source(two)
    for _ in range(20):
        two.send_to(one)
        run(1, one, two)
    assert not wrong_sources(one)


@pytest.mark.parametrize("was_peer", [True, False])
def test_previous_holder_of_an_address_is_reported_only_from_an_unknown_host(pair, was_peer):
    one, two = pair()
    retired, peers = Retired(one.host, two.host), one.wanted.networks[0].peers
    if was_peer:
        one.apply(peers=(*peers, Peer("gone", retired.host.number, retired.host.address)))
        one.apply(peers=peers)
    for _ in range(12):
        assert not retired.is_heard()
        run(1, one, two)
    assert wrong_sources(one) == (set() if was_peer else {retired.host.address})


def test_host_that_cannot_see_sources_stays_unbound(pair, monkeypatch):
    monkeypatch.setattr(sockets, "_open_tap", Mock(side_effect=OSError(errno.EPERM, "refused")))
    one, two = pair()
    rewrite_source(two)
    run(25, one, two)
    converse(one, two)


def test_upgrade_binds_existing_devices_without_loss(network, monkeypatch):
    Watched(monkeypatch, network.traffic)
    network.step(PLAIN | UNBOUND)
    network.hosts[0].restart()
    network.step(PLAIN)


@pytest.mark.kernel
def test_binding_changes_without_loss_while_a_network_is_encrypted(network, monkeypatch):
    Watched(monkeypatch, network.traffic)
    for fields in (PREPARED | UNBOUND, PLAIN, PREPARED, SWITCHED | UNBOUND, SWITCHED, ENCRYPTED | UNBOUND):
        network.step(fields)


@pytest.mark.kernel
def test_plain_tunnel_stays_bound_while_a_network_is_encrypted(lab):
    hosts = lab.host("w1"), lab.host("w2")
    retired = Retired(*hosts)
    for fields in (PLAIN, PREPARED, PREPARED | UNBOUND, PLAIN, PREPARED | UNBOUND, SWITCHED):
        for host, other in (hosts, hosts[::-1]):
            host.apply(changed(desired(host, other), fields))
        assert retired.is_heard() == ("binds_plain" in fields)
