"""When an unencrypted network binds addresses to their nodes."""

from dataclasses import replace
from unittest.mock import Mock

import pytest

from swarmnet.api.v1.dispatcher_pb2 import Assignment
from swarmnet.core.network.datapath.desired import Desired, DesiredNetwork, Peer, PlainTunnel
from swarmnet.core.network.datapath.layout import layout
from swarmnet.core.network.keys.epochs import Epochs
from swarmnet.core.network.paths.sources import Sources
from swarmnet.worker.common.assignment import split_assignment
from swarmnet.worker.network.desired_state import DesiredNetworks

W2, W3 = Peer("w2", 2, "192.0.2.2"), Peer("w3", 3, "192.0.2.3")


def network(id_, *peers):
    return DesiredNetwork(id_, 1, 4097, 4789, False, (), peers, Epochs(id_, ()), policy=Mock())


def sources_of(*networks, behind_nat=False):
    sources = Sources({}, (), behind_nat=behind_nat)
    sources.set_networks(networks)
    return sources


def bound_after(sources, seconds, *heard):
    for _ in range(2 * seconds):
        sources.tick(heard)
    return sources.bound


@pytest.mark.parametrize("encrypted", [False, True])
def test_devices_are_bound_in_swarm_mode(encrypted):
    networks = [{"network": {"meta": {"id": "a"}, "index": 1, "encrypted": encrypted}}]
    assigned, _ = split_assignment(Assignment(networks=networks))
    wanted = DesiredNetworks().of(assigned, {}, {"a": ()}, {"a": Mock(virtuals=())})
    assert layout(Desired("w1", 1, "192.0.2.1", wanted), 1500).networks["sn-a"].bound


def test_network_is_bound_once_each_peer_is_heard_or_has_stayed_silent():
    sources = sources_of(network("a", W2), network("b", W2, W3))
    assert sources.bound == set()
    assert bound_after(sources, 20, (W2, True)) == {"a"}
    assert bound_after(sources, 1) == {"a", "b"}


@pytest.mark.parametrize(("own", "peers"), [(False, False), (True, False), (False, True)])
def test_new_peer_unbinds_a_network_only_behind_nat_and_until_its_first_probe(own, peers):
    sources, peer = sources_of(network("a"), behind_nat=own), replace(W2, translated=peers)
    sources.set_networks([network("new", peer), network("a", peer)])
    assert ("a" in sources.bound) == (not own and not peers)
    assert "a" in bound_after(sources, 1, (peer, True))


def test_network_without_a_policy_never_drops_the_frames_of_a_new_peer_behind_undeclared_nat():
    sources = sources_of(replace(network("a"), policy=None))
    sources.set_networks([replace(network("a", W2), policy=None)])
    assert sources.bound == set()
    assert bound_after(sources, 1, (W2, True)) == {"a"}


def test_network_without_a_policy_is_never_bound_across_nat():
    home = replace(W2, translated=True)
    sources = sources_of(*(replace(each, policy=None) for each in (network("a", home), network("b", W3))))
    assert bound_after(sources, 30, (home, True), (W3, True)) == {"b"}


def test_rewritten_source_unbinds_the_peers_networks_until_a_minute_after_its_last_use():
    sources = sources_of(network("a", W2), network("b", W3))
    assert bound_after(sources, 90, (W2, False), (W2, True), (W3, True)) == {"b"}
    assert bound_after(sources, 59, (W2, True)) == {"b"}
    assert bound_after(sources, 1, (W2, True)) == {"a", "b"}


def test_rewritten_source_is_remembered_while_its_peer_is_away_or_silent():
    sources = sources_of(network("a", W2))
    sources.tick([(W2, False)])
    sources.set_networks([network("a")])
    assert (sources.bound, sources.needs_probes) == ({"a"}, False)
    sources.set_networks([network("a", W2)])
    assert bound_after(sources, 90) == set()


def test_sources_are_watched_only_for_plain_tunnels_that_may_be_bound():
    encrypted = replace(network("a", W2), encrypted=True)
    assert not sources_of(encrypted, replace(network("b", W2), binds_plain=False)).needs_probes
    assert sources_of(replace(encrypted, plain=PlainTunnel(4789, sends=False))).needs_probes
