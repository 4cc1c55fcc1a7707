"""The SAs and policies of an encrypted network. An upgraded worker adopts them by these exact values."""

from dataclasses import replace
from hashlib import sha256
from unittest.mock import Mock

import pytest
from tests.support.permissive import ignore
from tests.unit.datapath_cases import SELF, desired, network, peer

from swarmnet.core.network.datapath import xfrm
from swarmnet.core.network.datapath.desired import Fallback
from swarmnet.core.network.datapath.xfrm import Action, Direction, KeySource, Policy, SaCache
from swarmnet.core.network.keys.derivation import Derivation, esp_key, spi
from swarmnet.core.network.keys.epochs import epochs
from swarmnet.core.network.keys.pair_key import PairKey
from swarmnet.core.secret import SecretBytes

OWN_BOOT, OWN_EPOCH, PEER_BOOT, PEER_EPOCH = (PairKey(SecretBytes(bytes([n]) * 32)) for n in range(1, 5))
NET, HOST, PEER = network(7), desired(), peer(2)


def with_peer(lane_indices=(), **fields):
    return replace(NET, lanes=lane_indices, peers=(replace(PEER, **fields),))


@pytest.mark.parametrize(("address", "any_"), [("10.133.0.1", "0.0.0.0"), ("fd00::1", "::")])
def test_guards_and_their_shortcut_require_esp_in_the_underlays_family(address, any_):
    host = replace(HOST, address=address)
    assert xfrm.guards(host, NET) == (
        Policy(Direction.OUT, any_, any_, 20007, Action.BLOCK, 2000),
        Policy(Direction.IN, any_, any_, 20007, Action.ESP, 1000, reqid=7),
    )
    shortcut = Policy(Direction.IN, any_, any_, 0x4000, Action.ESP, 999)
    assert [xfrm.shortcuts(replace(host, networks=(NET,) * count)) for count in (4, 5)] == [[], [shortcut]]
    assert xfrm.DECRYPTED_MARK == 0x1074


def test_only_lanes_that_reach_the_peer_take_precedence_over_its_policy():
    ordinary = Policy(Direction.OUT, HOST.address, PEER.address, 20007, Action.ESP, 1000, 7, spi(7, 1, 1))
    lane = replace(ordinary, priority=999, spi=spi(9, 1, 1), lane=1, lanes=2)
    assert xfrm.policies(HOST, with_peer((8, 9), lanes=0b10)) == [*xfrm.guards(HOST, NET), ordinary, lane]


def test_each_direction_transport_and_lane_has_its_own_key_and_spi():
    sas = SaCache(pause=ignore).of(HOST, with_peer((8, 9), fallback=Fallback.READY))
    assert len({sa.spi for sa in sas}) == len({sa.key.reveal() for sa in sas}) == len(sas) == 8
    assert {(sa.scope, sa.epoch) for sa in sas} == {(NET.id, 1)}
    assert [sa.id for sa in sas[:2]] == [
        each(HOST, NET, PEER, 1) for each in (xfrm.inbound_id, xfrm.outbound_id)
    ]
    assert sas[0].fingerprint == sha256(b"swarmnet/1 fingerprint" + sas[0].key.reveal()).hexdigest()[:32]


@pytest.mark.parametrize(("own", "peers"), [(False, False), (True, False), (False, True)])
def test_esp_in_udp_follows_the_peers_ports_except_in_lanes(own, peers):
    net = with_peer((8,), encap=peers, fallback=Fallback.READY, seen_port=11, target_port=12)
    native = [] if own or peers else [(None, False, 0)] * 2
    found = [
        (sa.lane, sa.encap, sa.peer_port) for sa in SaCache(pause=ignore).of(replace(HOST, encap=own), net)
    ]
    assert found == [*native, (None, True, 11), (None, True, 12), (0, True, 0), (0, True, 0)]


@pytest.mark.parametrize(
    ("missing", "source", "secret"),
    [
        ("", KeySource.EPOCH_PAIR_KEY, PEER_EPOCH.secret_with(OWN_EPOCH.public)),
        ("peer's epoch key", KeySource.EPOCH_PAIR_KEY, PEER_BOOT.secret_with(OWN_EPOCH.public)),
        ("own epoch key", KeySource.BOOT_KEY, PEER_EPOCH.secret_with(OWN_BOOT.public)),
        *((each, KeySource.SHARED, None) for each in ("own boot key", "peer's boot key", "derivation")),
    ],
)
def test_keys_depend_on_the_shortest_lived_pair_keys_of_both_nodes(missing, source, secret):
    epoch = replace(
        NET.epochs.current,
        secret=replace(
            NET.epochs.current.secret,
            derivation=Derivation.EPOCH if missing == "derivation" else Derivation.PAIRS,
        ),
        own_pair_key=None if missing == "own epoch key" else OWN_EPOCH,
        pair_keys={} if missing == "peer's epoch key" else {PEER.node_index: PEER_EPOCH.public},
    )
    host = replace(HOST, pair_key=None if missing == "own boot key" else OWN_BOOT)
    net = with_peer(pair_key=b"" if missing == "peer's boot key" else PEER_BOOT.public)
    inbound, outbound = SaCache(pause=ignore).of(host, replace(net, epochs=epochs(NET.id, [epoch])))
    assert (inbound.key, inbound.key_source) == (esp_key(epoch.secret, PEER.node_id, SELF, secret), source)
    assert (outbound.key, outbound.key_source) == (esp_key(epoch.secret, SELF, PEER.node_id, secret), source)


@pytest.mark.parametrize(("lanes", "pauses"), [((), 2), ((8,), 17)])
def test_deriving_many_keys_lets_other_threads_run(lanes, pauses):
    SaCache(pause := Mock()).of(HOST, replace(network(peers=tuple(range(2, 19))), lanes=lanes))
    assert pause.call_count == pauses
