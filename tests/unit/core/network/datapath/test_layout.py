"""The SAs, policies, links, forwarding entries and MTUs that a desired state is laid out as."""

from dataclasses import replace

import pytest
from hypothesis import given
from hypothesis import strategies as st
from tests.unit.datapath_cases import SELF, desired, network, peer, remote, task

from swarmnet.core.errors import FailedPrecondition
from swarmnet.core.limits import MIN_TASK_MTU
from swarmnet.core.network.datapath.desired import Peer, without_stale_peers
from swarmnet.core.network.datapath.layout import Forward, LayoutCache, layout
from swarmnet.core.network.datapath.mtu import Framing
from swarmnet.core.network.datapath.xfrm import Action, Direction, guards
from swarmnet.core.network.endpoints import mac_of
from swarmnet.core.network.keys.derivation import EpochSecret, esp_key, split_spi
from swarmnet.core.network.keys.epochs import epochs
from swarmnet.core.secret import SecretBytes

SECRET = EpochSecret(network().id, 1, SecretBytes(bytes(32)))


def esp_packet(inner_packet: int, ip_version: int, *, encap: bool) -> int:
    """Return the size of the ESP packet on the wire, with its padding (RFC 4303, section 2.4)."""
    inside = 8 + 8 + 14 + inner_packet
    padding = next(pad for pad in range(4) if (inside + pad + 2) % 4 == 0)
    outside = {4: 20, 6: 40}[ip_version] + (8 if encap else 0)
    return outside + 8 + 8 + inside + padding + 2 + 16


@given(st.integers(700, 9216), st.sampled_from((4, 6)), st.booleans())
def test_the_mtu_of_an_encrypted_network_is_the_largest_that_fits(
    underlay: int, ip_version: int, encap: bool
) -> None:
    mtu = Framing(encrypted=True, ip_version=ip_version, encap=encap).require_mtu(underlay)
    assert esp_packet(mtu, ip_version, encap=encap) <= underlay
    assert esp_packet(mtu + 1, ip_version, encap=encap) > underlay


def test_mtus_on_ethernet() -> None:
    assert (Framing(4, encrypted=False).require_mtu(1500), Framing(4, encrypted=True).require_mtu(1500)) == (
        1450,
        1416,
    )
    assert Framing(encrypted=False, ip_version=6).require_mtu(1500) == 1430


def test_one_peer_with_esp_in_udp_lowers_the_network_mtu() -> None:
    net = network(peers=(2, 3))
    behind = replace(net, peers=(net.peers[0], replace(net.peers[1], encap=True)))
    wanted = layout(desired(behind), 1500)
    assert [links.mtu for links in wanted.networks.values()] == [1408]
    assert {sa.encap for sa in wanted.sas.values() if "10.133.0.3" in (sa.source, sa.destination)} == {True}
    assert {sa.encap for sa in wanted.sas.values() if "10.133.0.2" in (sa.source, sa.destination)} == {False}


def test_configured_mtu_is_used_unless_it_does_not_fit() -> None:
    net = network()
    wanted = layout(desired(replace(net, mtu=1300)), 1500)
    assert [links.mtu for links in wanted.networks.values()] == [1300]
    wanted = layout(desired(replace(net, mtu=1417)), 1500)
    assert [links.mtu for links in wanted.networks.values()] == [1416]


def test_dual_stack_endpoint_has_entries_for_both_addresses() -> None:
    net = replace(network(peers=(2,)), subnets=("10.0.1.0/24", "fd00:1::/64"))
    (forwards,) = layout(desired(net), 1500).forwards.values()
    assert forwards == {
        ip: Forward(ip, mac_of("10.0.1.2"), "10.133.0.2") for ip in ("10.0.1.2", "fd00:1::a00:102")
    }


def test_guards_use_the_underlay_ip_version() -> None:
    net = replace(network(peers=(2,)), peers=(Peer("node2", 2, "fd00::2"),))
    state = replace(desired(net), address="fd00::1")
    wanted = layout(state, 1500)
    assert {each.destination for each in wanted.policies.values()} == {"::", "fd00::2"}
    assert all(each.guard for each in guards(state, net))


def test_other_subnets_of_a_network_are_on_the_link() -> None:
    net = replace(network(), subnets=("10.0.1.0/24", "10.7.0.0/16", "fd01::/64"))
    endpoint = replace(task(1, net).endpoints[0], addresses=("10.0.1.101/24", "fd01::5/64"))
    wanted = layout(desired(net, sandboxes=(replace(task(1, net), endpoints=(endpoint,)),)), 1500)
    ((interface,),) = wanted.sandboxes.values()
    assert interface.addresses == ("10.0.1.101/24", "fd01::5/64")
    assert interface.routes == ("10.7.0.0/16",)


def test_too_small_underlay_mtu_is_rejected_with_both_sizes() -> None:
    with pytest.raises(FailedPrecondition, match="600 bytes leaves 516 for containers, which need 576"):
        Framing(4, encrypted=True).require_mtu(600)
    assert Framing(4, encrypted=False).require_mtu(MIN_TASK_MTU + 50) == MIN_TASK_MTU


@given(st.booleans(), st.sampled_from((4, 6)), st.booleans(), st.sampled_from((576, 577, 1280)))
def test_hint_names_the_smallest_sufficient_underlay_mtu(
    encrypted: bool, ip_version: int, encap: bool, least: int
) -> None:
    def fits(underlay: int) -> int:
        return Framing(encrypted=encrypted, ip_version=ip_version, encap=encap, least=least).require_mtu(
            underlay
        )

    with pytest.raises(FailedPrecondition) as refused:
        fits(500)
    needed = int(refused.value.hint.split(" to ")[1].split()[0])
    assert fits(needed) >= least
    with pytest.raises(FailedPrecondition):
        fits(needed - 1)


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


def test_only_guards_exist_without_a_current_epoch() -> None:
    net = network(phase="none")
    assert list(layout(desired(net), 1500).policies.values()) == list(guards(desired(net), net))


def test_guards_block_outbound_and_require_esp_inbound() -> None:
    out, in_ = guards(desired(), network())
    assert (out.direction, out.action, out.reqid) == (Direction.OUT, Action.BLOCK, 0)
    assert (in_.direction, in_.action, in_.reqid) == (Direction.IN, Action.ESP, 1)
    assert out.priority > 1000, "peer policies have the lower number and so come first"


def test_a_plain_network_has_no_ipsec() -> None:
    wanted = layout(desired(network(encrypted=False)), 1500)
    assert (wanted.sas, wanted.policies) == ({}, {})
    assert [links.mtu for links in wanted.networks.values()] == [1450]


def test_invalid_remote_endpoints_get_no_forwarding_entry() -> None:
    net = network(peers=(2,))
    mine = "10.0.1.101"
    bad = (
        remote("10.0.1.9", "node9"),
        remote("10.9.9.9", "node2"),
        remote(mine, "node2", mac_of("10.0.1.50")),
        remote("10.0.1.51", "node2", mac_of(mine)),
    )
    state = desired(replace(net, endpoints=net.endpoints + bad), sandboxes=(task(1, net),))
    (entries,) = layout(state, 1500).forwards.values()
    assert list(entries.values()) == [Forward("10.0.1.2", mac_of("10.0.1.2"), "10.133.0.2")]


def test_a_peer_that_moved_gets_new_sas_and_entries() -> None:
    net = network(peers=(2,))
    moved = replace(net, peers=(Peer("node2", 2, "10.133.0.77"),))
    assert peer(2) not in moved.peers
    wanted = layout(desired(moved), 1500)
    assert {sa.source for sa in wanted.sas.values()} == {"10.133.0.1", "10.133.0.77"}
    assert [each.vtep for entries in wanted.forwards.values() for each in entries.values()] == ["10.133.0.77"]


def test_only_newest_peer_at_an_address_is_kept_and_none_at_the_local_one() -> None:
    old, new, self_before = peer(2), Peer("node7", 7, "10.133.0.2"), Peer("node6", 6, "10.133.0.1")
    net = replace(network(peers=()), peers=(new, self_before, old, peer(3)))
    (current,) = without_stale_peers(desired(net)).networks
    assert set(current.peers) == {new, peer(3)}


def test_layout_repr_contains_no_key() -> None:
    wanted = layout(desired(network()), 1500)
    for sa in wanted.sas.values():
        assert sa.key is not None
        assert "key" not in repr(sa)
        assert sa.key.reveal().hex() not in repr(wanted)


def test_cached_layouts_equal_fresh_ones() -> None:
    """The cache must not reuse keys of other secrets or nodes, or entries of other endpoints."""
    net = network(phase="prepared")
    other_secrets = replace(
        net, epochs=epochs(net.id, [replace(e, secret=SECRET) for e in net.epochs.live[:1]])
    )
    moved = replace(net, peers=(replace(net.peers[0], node_id="another"), net.peers[1]))
    states = [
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
    cache = LayoutCache()
    for state in (each for each in states for _ in range(2)):
        cached, fresh = cache.of(state, 1500), layout(state, 1500)
        assert cached == fresh
        assert [sa.key for sa in cached.sas.values()] == [sa.key for sa in fresh.sas.values()]


def test_a_rotation_derives_no_key_twice() -> None:
    made = LayoutCache()
    before, after = (made.of(desired(network(phase=phase)), 1500).sas for phase in ("prepared", "switched"))
    assert all(after[id_] is sa for id_, sa in before.items())
