"""The advice for a blocked path when a worker is behind NAT."""

import pytest

from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.network.faults.conditions import current, describe

ESP, UDP, GOSSIP = (
    (types.TRANSPORT_ESP, 0),
    (types.TRANSPORT_ESP_IN_UDP, 4500),
    (types.TRANSPORT_GOSSIP, 7946),
)
CLOUD = {"data_path_address": "198.51.100.1"}
HIDDEN = {"data_path_address": "192.168.1.2", "nat_address": "203.0.113.7"}
PUBLIC = {"data_path_address": "203.0.113.7", "nat_address": "203.0.113.7", "data_path_translated": True}


def node(name, fields, *lost):
    made = types.Node(meta={"id": f"id-{name}"}, hostname=name, state=types.NODE_STATE_READY, **fields)
    for transport, port in lost:
        made.capabilities.conditions.add(
            peer_address="198.51.100.1",
            kind=types.CONDITION_KIND_BLOCKED,
            peer_node_id="id-sender",
            transport=transport,
            port=port,
        )
    return made


def advice(receiver, sender, *lost, others=()):
    nodes = [node("receiver", receiver, *lost), node("sender", sender), *others]
    return [describe(*each, others=nodes[0].capabilities.conditions) for each in current(nodes)]


@pytest.mark.parametrize(("ends", "name"), [((HIDDEN, CLOUD), "receiver"), ((CLOUD, HIDDEN), "sender")])
@pytest.mark.parametrize("lost", [(ESP, UDP), (ESP, UDP, GOSSIP)])
def test_a_private_address_behind_nat_is_named_from_both_ends(ends, name, lost):
    found = advice(*ends, *lost)
    assert len(found) == len(lost)
    for each in found:
        assert f"{name} is behind NAT at 203.0.113.7" in each.message
        assert f"on {name} with `--advertise-addr 203.0.113.7`" in each.fix
        assert "docs/underlay.md#wireguard" in each.fix
        assert (each.state, "firewall" in each.fix) == ("problem", False)


def test_a_missing_forward_is_named():
    fixes = [
        each.fix.partition(" on that router to receiver")[0]
        for each in advice(PUBLIC, CLOUD, ESP, UDP, GOSSIP)
    ]
    assert fixes == ["Forward UDP port 4500", "Forward UDP port 4500", "Forward TCP and UDP port 7946"]


def test_a_router_drops_esp_if_the_fallback_is_off():
    assert "without `--data-path-encap none`" in advice(CLOUD, PUBLIC, ESP)[0].fix


def test_a_second_worker_behind_one_address_is_reported_as_unsupported():
    (found,) = advice(CLOUD, HIDDEN, GOSSIP, others=[node("first", PUBLIC)])
    assert found.fix.startswith("first and sender share the address 203.0.113.7")
    assert "not supported" in found.fix
    assert "docs/underlay.md#wireguard" in found.fix


@pytest.mark.parametrize(
    ("receiver", "sender", "lost"),
    [
        pytest.param(CLOUD, CLOUD, (ESP, UDP, GOSSIP), id="no NAT"),
        pytest.param(HIDDEN, HIDDEN, (ESP, UDP, GOSSIP), id="behind the same router"),
        pytest.param(HIDDEN, HIDDEN | {"nat_address": "203.0.113.8"}, (ESP, UDP), id="private gossip works"),
        pytest.param(
            CLOUD, HIDDEN | {"capabilities": {"routes": ["198.51.100.0/24"]}}, (ESP, UDP), id="routed"
        ),
        pytest.param(CLOUD, PUBLIC, (ESP, UDP), id="the receiver has no router"),
    ],
)
def test_nat_is_not_blamed_where_it_cannot_be_the_cause(receiver, sender, lost):
    found = advice(receiver, sender, *lost)
    assert [("NAT" in each.message, "firewalls" in each.fix) for each in found] == [(False, True)] * len(lost)


MOVED = PUBLIC | {"nat_address": "203.0.113.8"}
REMEDY = "`--advertise-addr 203.0.113.8 --follow-public-addr`"


@pytest.mark.parametrize(("ends", "name"), [((MOVED, CLOUD), "receiver"), ((CLOUD, MOVED), "sender")])
def test_a_new_public_address_is_named_from_both_ends(ends, name):
    found = advice(*ends, ESP, UDP, GOSSIP)
    assert [f"{name} reaches the managers from 203.0.113.8" in each.message for each in found] == [True] * 3
    assert all(f"on {name} with {REMEDY}" in each.fix for each in found)


@pytest.mark.parametrize(("lost", "state"), [((), "ok"), ((UDP,), "problem")])
def test_a_worker_alone_names_its_new_address_which_is_a_problem_only_with_a_dead_path(lost, state):
    own = node("w1", {}, *lost).capabilities.conditions
    own.add(kind=types.CONDITION_KIND_PUBLIC_ADDRESS_DIFFERS, subject="203.0.113.8")
    found = [describe(each, "this host", others=own) for each in own]
    assert {(each.state, REMEDY in each.fix) for each in found} == {(state, True)}
