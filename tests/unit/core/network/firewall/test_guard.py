"""The firewall guard's rules, spelled out so that `make golden` cannot weaken them."""

from dataclasses import replace

from swarmnet.core.network.firewall import guard
from swarmnet.core.network.firewall.model import MANGLE, Chain, Rule, RuleSet


def rule(hook, action, **matches):
    return Rule(Chain(hook, priority=MANGLE), action, protocol="udp", port=range(20000, 24096), **matches)


def test_plaintext_vxlan_is_dropped_in_both_directions_on_all_encrypted_ports():
    rules = (
        rule("output", "drop", vxlan=True, ipsec="none"),
        rule("output", "drop", vxlan=True, non_root=True),
        rule("input", "drop", vxlan=True, ipsec="none"),
    )
    assert RuleSet("swarmnet", rules, keep_table=True) == guard.GUARD


def test_fallback_drops_all_plaintext_on_those_ports():
    rules = tuple(rule(hook, "drop", ipsec="none", only="iptables") for hook in ("input", "output"))
    assert RuleSet("swarmnet", rules) == guard.PORT_GUARD


def test_offload_also_drops_the_packet_whose_nonce_would_repeat():
    wrap = Rule(Chain("output", priority=MANGLE), "drop", protocol="esp", esp_sequence=2**32 - 1)
    assert replace(guard.GUARD, rules=(*guard.GUARD.rules, wrap)) == guard.OFFLOAD_GUARD


def test_only_transport_mode_ipsec_is_let_through_the_hosts_firewall():
    rules = rule("input", "accept", ipsec="transport"), rule("output", "accept", ipsec="transport", last=True)
    assert RuleSet("swarmnet-arrivals", rules, on_demand=True) == guard.ACCEPT_IPSEC
