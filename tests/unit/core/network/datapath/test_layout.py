"""Which SAs, policies, links and entries a wish is made of; MTUs."""

from __future__ import annotations

from dataclasses import replace

import pytest
from hypothesis import given
from hypothesis import strategies as st
from tests.unit.datapath_cases import SELF, desired, network, peer, remote, task

from swarmnet.core.errors import FailedPrecondition
from swarmnet.core.limits import MIN_TASK_MTU
from swarmnet.core.network.datapath.desired import Peer, network_name, without_stale_peers
from swarmnet.core.network.datapath.layout import Forward, LayoutCache, endpoint_mtu, fit_mtu, layout
from swarmnet.core.network.datapath.xfrm import Action, Direction, guards
from swarmnet.core.network.endpoints import mac_of
from swarmnet.core.network.keys.derivation import EpochSecret, esp_key, split_spi
from swarmnet.core.network.keys.epochs import epochs
from swarmnet.core.secret import SecretBytes

SECRET = EpochSecret(network().id, 1, SecretBytes(bytes(32)))


def esp_packet(task_packet: int, ip_version: int, *, encap: bool) -> int:
    """Bytes on the wire, the padding found by counting (RFC 4303, section 2.4)."""
    inside = 8 + 8 + 14 + task_packet
    padding = next(pad for pad in range(4) if (inside + pad + 2) % 4 == 0)
    outside = {4: 20, 6: 40}[ip_version] + (8 if encap else 0)
    return outside + 8 + 8 + inside + padding + 2 + 16


@given(st.integers(700, 9216), st.sampled_from((4, 6)), st.booleans())
def test_the_mtu_of_an_encrypted_network_is_the_largest_that_fits(
    underlay: int, ip_version: int, encap: bool
) -> None:
    mtu = endpoint_mtu(underlay, encrypted=True, ip_version=ip_version, encap=encap)
    assert esp_packet(mtu, ip_version, encap=encap) <= underlay
    assert esp_packet(mtu + 1, ip_version, encap=encap) > underlay


def test_mtus_on_an_ethernet() -> None:
    assert (endpoint_mtu(1500, encrypted=False), endpoint_mtu(1500, encrypted=True)) == (1450, 1416)
    assert endpoint_mtu(1500, encrypted=False, ip_version=6) == 1430


def test_one_peer_behind_udp_leaves_room_for_it_on_the_whole_network() -> None:
    net = network(peers=(2, 3))
    behind = replace(net, peers=(net.peers[0], replace(net.peers[1], encap=True)))
    wanted = layout(desired(behind), 1500)
    assert [links.mtu for links in wanted.networks.values()] == [1408]
    assert {sa.encap for sa in wanted.sas.values() if "10.133.0.3" in (sa.source, sa.destination)} == {True}
    assert {sa.encap for sa in wanted.sas.values() if "10.133.0.2" in (sa.source, sa.destination)} == {False}


def test_a_network_has_the_mtu_it_was_given_unless_that_does_not_fit() -> None:
    net = network()
    wanted = layout(desired(replace(net, mtu=1300)), 1500)
    assert [links.mtu for links in wanted.networks.values()] == [1300]
    with pytest.raises(FailedPrecondition, match=r"1417 bytes does not fit: .* 1500 leaves 1416"):
        layout(desired(replace(net, mtu=1417)), 1500)


def test_an_endpoint_is_at_both_its_addresses() -> None:
    net = replace(network(peers=(2,)), subnets=("10.0.1.0/24", "fd00:1::/64"))
    (forwards,) = layout(desired(net), 1500).forwards.values()
    assert forwards == {
        ip: Forward(ip, mac_of("10.0.1.2"), "10.133.0.2") for ip in ("10.0.1.2", "fd00:1::a00:102")
    }


def test_the_guards_are_of_the_underlays_ip_version() -> None:
    net = replace(network(peers=(2,)), peers=(Peer("node2", 2, "fd00::2"),))
    wish = replace(desired(net), address="fd00::1")
    wanted = layout(wish, 1500)
    assert {each.destination for each in wanted.policies.values()} == {"::", "fd00::2"}
    assert all(each.guard for each in guards(wish, net))


def test_other_subnets_of_a_network_are_on_the_link() -> None:
    net = replace(network(), subnets=("10.0.1.0/24", "10.7.0.0/16", "fd01::/64"))
    place = replace(task(1, net).endpoints[0], addresses=("10.0.1.101/24", "fd01::5/64"))
    wanted = layout(desired(net, sandboxes=(replace(task(1, net), endpoints=(place,)),)), 1500)
    ((interface,),) = wanted.sandboxes.values()
    assert interface.addresses == ("10.0.1.101/24", "fd01::5/64")
    assert interface.routes == ("10.7.0.0/16",)


def test_an_underlay_that_is_too_narrow_is_refused_with_both_numbers() -> None:
    with pytest.raises(FailedPrecondition, match="600 bytes leaves 516 to tasks; 576"):
        endpoint_mtu(600, encrypted=True)
    assert endpoint_mtu(MIN_TASK_MTU + 50, encrypted=False) == MIN_TASK_MTU


@given(st.booleans(), st.sampled_from((4, 6)), st.booleans(), st.sampled_from((576, 577, 1280)))
def test_the_mtu_that_is_needed_is_the_smallest_that_does(
    encrypted: bool, ip_version: int, encap: bool, least: int
) -> None:
    def fits(underlay: int) -> int:
        return endpoint_mtu(underlay, encrypted=encrypted, ip_version=ip_version, encap=encap, least=least)

    with pytest.raises(FailedPrecondition) as refused:
        fits(500)
    needed = int(refused.value.hint.split(" to ")[1].split()[0])
    assert fits(needed) >= least
    with pytest.raises(FailedPrecondition):
        fits(needed - 1)


def test_a_network_with_ipv6_is_refused_alone_where_the_kernel_would_take_that_off_its_links() -> None:
    """Whether it is there already or not."""
    plain, dual = network(1), replace(network(2), subnets=("10.0.2.0/24", "fd00:2::/64"))
    wish = desired(plain, dual)
    for built in ((), (network_name(plain.id), network_name(dual.id))):
        fitting, refused = fit_mtu(wish, 1280, built)
        assert fitting.networks == (plain,)
        assert "leaves 1196 to tasks; 1280 are needed" in refused[network_name(dual.id)]
        assert "to 1364 or more" in refused[network_name(dual.id)]
    assert fit_mtu(wish, 1364, ()) == (wish, {})


def test_each_peer_and_epoch_has_one_sa_in_and_one_out_with_their_own_keys() -> None:
    net = network(phase="prepared")
    wanted = layout(desired(net), 1500)
    assert len(wanted.sas) == 2 * 2 * 2
    assert len({sa.fingerprint for sa in wanted.sas.values()}) == 8
    for sa in wanted.sas.values():
        index, sender, epoch = split_spi(sa.spi)
        assert (index, sa.reqid, sa.port) == (1, 1, 20001)
        assert sa.source == f"10.133.0.{sender}"
        assert sa.outbound == (sender == 1)
        other = "node" + (sa.source if sender != 1 else sa.destination)[-1]
        ends = (SELF, other) if sender == 1 else (other, SELF)
        assert sa.key == esp_key(net.epochs.live[epoch - 1].secret, *ends)


def test_policies_send_with_the_current_epoch_only() -> None:
    for phase, epoch in (("stable", 1), ("prepared", 1), ("switched", 2), ("retired", 2)):
        policies = layout(desired(network(phase=phase)), 1500).policies.values()
        sent = [policy for policy in policies if not policy.guard]
        assert {split_spi(policy.spi) for policy in sent} == {(1, 1, epoch)}
        assert {policy.destination for policy in sent} == {"10.133.0.2", "10.133.0.3"}


def test_without_a_current_epoch_only_the_guards_stand() -> None:
    net = network(phase="none")
    assert list(layout(desired(net), 1500).policies.values()) == list(guards(desired(net), net))


def test_the_guards_block_what_leaves_and_demand_esp_of_what_comes() -> None:
    out, in_ = guards(desired(), network())
    assert (out.direction, out.action, out.reqid) == (Direction.OUT, Action.BLOCK, 0)
    assert (in_.direction, in_.action, in_.reqid) == (Direction.IN, Action.ESP, 1)
    assert out.priority > 1000, "peer policies have the lower number and so come first"


def test_a_plain_network_has_no_ipsec() -> None:
    wanted = layout(desired(network(encrypted=False)), 1500)
    assert (wanted.sas, wanted.policies) == ({}, {})
    assert [links.mtu for links in wanted.networks.values()] == [1450]


def test_entries_that_nobody_vouches_for_are_left_out() -> None:
    net = network(peers=(2,))
    mine = "10.0.1.101"
    bad = (
        remote("10.0.1.9", "node9"),
        remote("10.9.9.9", "node2"),
        remote(mine, "node2", mac_of("10.0.1.50")),
        remote("10.0.1.51", "node2", mac_of(mine)),
    )
    wish = desired(replace(net, endpoints=net.endpoints + bad), sandboxes=(task(1, net),))
    (entries,) = layout(wish, 1500).forwards.values()
    assert list(entries.values()) == [Forward("10.0.1.2", mac_of("10.0.1.2"), "10.133.0.2")]


def test_a_peer_that_moved_gets_new_sas_and_entries() -> None:
    net = network(peers=(2,))
    moved = replace(net, peers=(Peer("node2", 2, "10.133.0.77"),))
    assert peer(2) not in moved.peers
    wanted = layout(desired(moved), 1500)
    assert {sa.source for sa in wanted.sas.values()} == {"10.133.0.1", "10.133.0.77"}
    assert [each.vtep for entries in wanted.forwards.values() for each in entries.values()] == ["10.133.0.77"]


def test_of_two_nodes_at_one_address_the_newer_counts_and_none_at_our_own() -> None:
    old, new, self_before = peer(2), Peer("node7", 7, "10.133.0.2"), Peer("node6", 6, "10.133.0.1")
    net = replace(network(peers=()), peers=(new, self_before, old, peer(3)))
    (current,) = without_stale_peers(desired(net)).networks
    assert set(current.peers) == {new, peer(3)}


def test_no_key_shows_in_a_layout() -> None:
    wanted = layout(desired(network()), 1500)
    for sa in wanted.sas.values():
        assert sa.key is not None
        assert "key" not in repr(sa)
        assert sa.key.reveal().hex() not in repr(wanted)


def test_one_layout_after_the_other_is_what_each_would_be_by_itself() -> None:
    """What is taken from the last one: neither keys of other secrets or nodes, nor entries of other tasks."""
    net = network(phase="prepared")
    other_secrets = replace(
        net, epochs=epochs(net.id, [replace(e, secret=SECRET) for e in net.epochs.live[:1]])
    )
    moved = replace(net, peers=(replace(net.peers[0], node_id="another"), net.peers[1]))
    story = [
        desired(),
        desired(net),
        desired(network(phase="switched"), network(2)),
        desired(other_secrets),
        desired(moved),
        replace(desired(net), node_id="myself"),
        desired(replace(net, endpoints=net.endpoints[:1]), sandboxes=(task(1, net),)),
        desired(replace(net, endpoints=(remote("10.0.1.101", "node2"),))),
        desired(net),
    ]
    one_after_the_other = LayoutCache()
    for wish in (each for each in story for _ in range(2)):
        in_turn, alone = one_after_the_other.of(wish, 1500), layout(wish, 1500)
        assert in_turn == alone
        assert [sa.key for sa in in_turn.sas.values()] == [sa.key for sa in alone.sas.values()]


def test_a_rotation_derives_no_key_twice() -> None:
    made = LayoutCache()
    before, after = (made.of(desired(network(phase=phase)), 1500).sas for phase in ("prepared", "switched"))
    assert all(after[id_] is sa for id_, sa in before.items())
