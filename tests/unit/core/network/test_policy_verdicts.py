"""The verdicts of network policy, against which the kernel tests compare the real rules."""

import pytest

from swarmnet.core.errors import InvalidArgument
from swarmnet.core.network.rules import policy
from swarmnet.core.network.rules.policy import parse_rule

TCP, UDP, ICMP = (policy.PROTOCOLS[each] for each in ("tcp", "udp", "icmp"))
STACKS = {"Api": "", "shop_web": "shop", "shop_fake": "", "@attached": "", "@unknown": ""}
PORTS = [(TCP, 79), (TCP, 80), (TCP, 81), (TCP, 82), (UDP, 80), (ICMP, 0)]


@pytest.mark.parametrize(
    ("rule", "allowed"),
    [
        ("aPI", ["Api"]),
        ("shop_*", ["shop_web"]),
        ("*", ["Api", "shop_web", "shop_fake"]),
        ("@attached", ["@attached"]),
    ],
)
def test_rule_allows_only_its_sources(rule, allowed):
    rules = [parse_rule(rule)]
    assert [
        name for name, stack in STACKS.items() if policy.allowing_rule(rules, name, TCP, 80, stack)
    ] == allowed


@pytest.mark.parametrize(
    ("rule", "allowed"), [("a", PORTS), ("a:tcp", PORTS[:4]), ("a:80", PORTS[1:2]), ("a:80-81", PORTS[1:3])]
)
def test_rule_allows_only_its_ports_and_no_unknown_protocol(rule, allowed):
    assert [
        each for each in [*PORTS, (99, 80)] if policy.allowing_rule([parse_rule(rule)], "a", *each)
    ] == allowed


def test_rule_covers_itself_and_narrower_rules():
    rules = policy.parse_rules(["a", "a:tcp", "a:80-81", "a:80"])
    for at, rule in enumerate(rules):
        assert [each for each in rules if policy.covers_ports(rule, each)] == rules[at:]


def test_rule_that_names_a_network_applies_only_there():
    rules = policy.parse_rules(["a", "a@front", "a@back"])
    assert policy.rules_on(rules, "front") == rules[:2]


def test_unknown_mode_does_not_switch_the_policy_off():
    with pytest.raises(InvalidArgument):
        policy.mode_of({"policy": "enforced"})
