"""Recognition of the iptables rules of release 0.1.0, which were not tagged with their rule set's name."""

from collections.abc import Iterable

from swarmnet.core.network.firewall import iptables
from swarmnet.core.network.firewall.model import Chain, RuleSet


def untagged_rules(rule_set: RuleSet, version: int, listed: Iterable[str]) -> set[str]:
    """Return those of the `listed` iptables rules that are release 0.1.0's untagged form of `rule_set`."""
    rules = (*rule_set.rules_for("iptables"), *rule_set.replaces)
    built_in = (each for each in rules if each.chain.hook and not isinstance(each.action, Chain))
    known = {each.text for each in iptables.render(built_in, version)}
    is_egress = rule_set.name == "swarmnet-egress"
    return {
        each
        for each in listed
        if each in known or (is_egress and each.endswith("--comment sn-egress -j DROP"))
    }
