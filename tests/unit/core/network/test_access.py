"""The decision of what a sandbox may reach. No test here opens a connection."""

import pytest

from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.network.access import Decision, Reason, access_of, closed_store
from swarmnet.core.network.addressing.networks import OPEN_EGRESS
from swarmnet.core.network.datapath.desired import StoreServer
from swarmnet.core.network.rules.egress_policy import parse_rule
from swarmnet.core.network.rules.policy import Mode

VXLAN_PORT = 4800
PLAIN = types.Network(meta={"id": "plain"})
INTERNAL = types.Network(meta={"id": "internal"}, internal=True)
INGRESS = types.Network(meta={"id": "ingress"}, ingress=True)
OPEN = types.Network(meta={"id": "open"}, options={OPEN_EGRESS: "true"})


@pytest.mark.parametrize(
    ("networks", "named", "has_egress"),
    [
        ([], (), True),
        ([INGRESS], (), True),
        ([INTERNAL, PLAIN], ("internal", "plain"), True),
        ([INTERNAL, INGRESS], ("internal",), False),
        ([None], (), False),
    ],
)
def test_sandbox_with_only_internal_or_lost_networks_has_no_way_out(networks, named, has_egress):
    access = access_of(networks)
    assert (access.networks, access.forwards_dns, access.is_open) == (named, has_egress, False)
    assert access.to_outside(parse_rule("192.0.2.1:443"), VXLAN_PORT).passes == has_egress
    assert access.serves(types.PublishedPort(mode=types.PUBLISH_MODE_HOST)) == has_egress
    assert access.serves(types.PublishedPort())


@pytest.mark.parametrize(
    ("wanted", "closed_on"),
    [
        ("192.0.2.1:4789/udp", [PLAIN, OPEN]),
        ("192.0.2.1:4800/udp", [PLAIN, OPEN]),
        ("192.0.2.1:4789", []),
        ("192.0.2.1:53/udp", []),
        ("example.com:2377", [PLAIN]),
        ("example.com:2377-2400", []),
        ("[fe80::1]:80", [PLAIN]),
        ("192.0.0.192:80", [PLAIN]),
        ("192.0.0.192/31:80", []),
        ("[fd00:ec2::/31]:80", []),
        ("[fd00:a9fe:a9fe::/127]:80", []),
    ],
)
def test_destination_is_closed_only_if_the_firewall_closes_all_of_it(wanted, closed_on):
    decisions = (
        (each, access_of([each]).to_outside(parse_rule(wanted), VXLAN_PORT)) for each in (PLAIN, OPEN)
    )
    assert [each for each, decision in decisions if decision.reason is Reason.CLOSED] == closed_on


@pytest.mark.parametrize(
    ("mode", "otherwise"), [(Mode.LEARN, Reason.LEARNING), (Mode.ENFORCE, Reason.NO_RULE)]
)
@pytest.mark.parametrize(
    ("text", "wanted", "allows"),
    [
        ("192.0.2.0/24:443", "192.0.2.1:443", True),
        ("192.0.2.0/24:443", "192.0.2.1:80", False),
        ("192.0.2.0/24:443", "example.com:443", False),
        ("0.0.0.0/0:443", "example.com:443", True),
        ("[::/0]:443", "example.com:443", True),
        ("[::/0]:443", "192.0.2.1:443", False),
    ],
)
def test_enforced_policy_passes_only_what_a_rule_allows(mode, otherwise, text, wanted, allows):
    rule = parse_rule(text)
    decision = access_of([PLAIN], mode, [rule]).to_outside(parse_rule(wanted), VXLAN_PORT)
    assert decision == (Decision(Reason.RULE, rule) if allows else Decision(otherwise))
    assert decision.passes == (allows or mode is Mode.LEARN)


THIS_HOST = ["", "192.0.2.11", "2001:db8::11"]


@pytest.mark.parametrize(
    ("server", "closed"),
    [
        ("192.0.2.1", ["192.0.2.1"]),
        ("2001:DB8:0::1", ["2001:db8::1"]),
        ("::ffff:192.0.2.1", ["192.0.2.1"]),
        ("fe80::1%eth0", []),
        *((each, THIS_HOST) for each in ("127.0.1.1", "::1", "::", "192.0.2.11", "2001:db8::11")),
    ],
)
def test_store_is_closed_at_its_address_or_on_all_of_this_host(server, closed):
    own = ["127.0.0.1", "::1", "192.0.2.11", "2001:db8::11"]
    assert closed_store([StoreServer(server, 2379)], own) == tuple((each, 2379) for each in closed)
