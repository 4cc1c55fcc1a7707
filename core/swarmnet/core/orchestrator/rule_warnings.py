"""Warnings about rules that are valid, but probably do not mean what their author intended."""

import re
from collections.abc import Callable, Iterator, Sequence
from typing import Final, TypeAlias

from swarmnet.api.v1 import control_pb2 as control
from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.ids import STACK_LABEL
from swarmnet.core.network.rules import egress_policy, policy
from swarmnet.core.network.rules.rule_repairs import listed
from swarmnet.core.network.rules.rule_urls import WELL_KNOWN_PORTS
from swarmnet.core.network.rules.shared_domains import is_shared

Exists: TypeAlias = Callable[[str], bool | None]
"""A function that reports whether a service of some name exists, or returns None if it cannot tell."""
_EVERYTHING: Final = ("any", "all", "anywhere", "everyone", "everything", "internet", "world", "true")
_NOTHING: Final = ("none", "nothing", "nobody", "deny", "null", "false")


def service_warnings(spec: types.ServiceSpec, exists: Exists) -> list[str]:
    """Return the warnings about a service's allow-to and allow-from rules, which must be valid."""
    stack = spec.labels.get(STACK_LABEL, "")
    warnings = []
    if spec.allow_to and spec.egress_policy == policy.Mode.OFF:
        warnings.append(
            f"the allow-to rules of service {spec.name} restrict nothing, because its egress policy is off"
        )
    before = None
    for rule in spec.allow_to:
        if slip := _egress_slip(rule, before) or _service_slip(rule, stack, exists):
            warnings.append(
                f"the allow-to rule {egress_policy.format_rule(rule)} of service {spec.name} {slip}"
            )
        else:
            before = rule
    warnings += _source_warnings(
        spec.allow_from, f"service {spec.name}", stack, lambda name: name == spec.name or exists(name)
    )
    return list(dict.fromkeys(warnings))


def network_warnings(
    network: types.Network | control.CreateNetworkRequest, exists: Exists = lambda _: None
) -> list[str]:
    """Return the warnings about a network's rules. Raise InvalidArgument if they are invalid."""
    stack = network.labels.get(STACK_LABEL, "")
    rules = policy.from_label(network.options.get(policy.RULES_OPTION, ""), stack)
    warnings = list(_source_warnings(rules, f"network {network.name}", stack, exists))
    if policy.LABEL in network.labels:
        warnings.append(
            f"label {policy.LABEL} has no effect on network {network.name}. "
            f"Set the driver option {policy.RULES_OPTION}, or put the label on a service."
        )
    return list(dict.fromkeys(warnings))


def _egress_slip(rule: types.EgressRule, before: types.EgressRule | None) -> str:
    """Describe a destination that is a stray word, a useless address or too wide, or return ""."""
    name, ports = rule.destination, _ports(rule)
    if (network := egress_policy.network_of(name)) is not None:
        if network.num_addresses == 1 and network[0].is_unspecified:
            every = f"{name}/0{ports}" if network.version == 4 else f"[::/0]{ports}"
            return f"allows only that one address. For any address, write {listed([every])}."
        if name.endswith(".0.0"):
            subnet = f"{name}/{8 if name.endswith('.0.0.0') else 16}{ports}"
            return f"allows only that one address. For a subnet, add its prefix length, e.g. {subnet}."
        return ""
    if name.startswith("*.") and is_shared(name[2:]):
        return (
            "may allow anyone's server, because it overlaps a domain that unrelated owners share. "
            "Unless one owner has all of these names, list those that the service needs."
        )
    if name == "localhost":
        return "has no effect: localhost is the task itself. For its host, use --host-add NAME:host-gateway."
    if name in _EVERYTHING:
        advice = f"For any address, write {listed([f'0.0.0.0/0{ports}', f'[::/0]{ports}'])}."
    elif name in _NOTHING:
        advice = "To allow nothing, set the egress policy to enforce and give no rule."
    elif name in tuple(policy.Mode):
        advice = f"For the mode, use --egress-policy {name} or the label {egress_policy.MODE_LABEL}."
    elif name in policy.PROTOCOLS or (name in ("http", "https") and not ports):
        head = (
            egress_policy.format_rule(types.EgressRule(destination=before.destination)) if before else "HOST"
        )
        advice = _join_advice(head, before, name, rule)
    else:
        return ""
    return f"allows a host called {name}. {advice}"


def _service_slip(rule: types.EgressRule, stack: str, exists: Exists) -> str:
    """Describe a destination that is a service's name, or return ""."""
    name = rule.destination.removeprefix("tasks.")
    if "." in name or ":" in name or not ((stack and exists(f"{stack}_{name}")) or exists(name)):
        return ""
    return (
        f"does not reach service {name}: allow-to rules are for hosts outside the swarm's networks. "
        f"Put both services on one network and, if it has a policy, give {name} an allow-from rule."
    )


def _source_warnings(
    rules: Sequence[types.AllowRule], owner: str, stack: str, exists: Exists
) -> Iterator[str]:
    prefix, before = stack and f"{stack}_", None
    for rule in rules:
        source, advice = rule.source, ""
        if source not in (policy.ANY_SERVICE, policy.ATTACHED) and not policy.source_stack(source):
            found = exists(source)
            advice = "" if found else _source_advice(rule, before, prefix)
            if advice or found is False:
                missing = f"a rule of {owner} names service {source}, which does not exist yet"
                yield f"{missing}. {advice}" if advice else missing
        if not advice:
            before = rule


def _source_advice(rule: types.AllowRule, before: types.AllowRule | None, prefix: str) -> str:
    """Return the correction for a source that is a stray word, a port or an address, or ""."""
    word = rule.source.removeprefix(prefix).lower()
    head = before.source.removeprefix(prefix) if before else "SOURCE"
    if egress_policy.network_of(word):
        return policy.ADDRESS_HINT
    if word in _EVERYTHING:
        return f"For any service, write {listed([policy.ANY_SERVICE + _ports(rule)])}."
    if word in _NOTHING:
        return "To admit nobody, give no rule."
    if word in ("attached", "stack"):
        return f"For the keyword, write {listed([f'@{word}{_ports(rule)}'])}."
    if word in policy.PROTOCOLS:
        return _join_advice(head, before, word, rule)
    if re.fullmatch(r"\d{1,5}(-\d{1,5})?", word) and not rule.protocol:
        return f"Each port needs its own rule: write {listed([f'{head}:{word}'])}."
    return ""


def _join_advice(
    head: str,
    before: types.AllowRule | types.EgressRule | None,
    word: str,
    rule: types.AllowRule | types.EgressRule,
) -> str:
    """Return the correction for a protocol that was separated from the rule `before` it."""
    ported = rule if rule.first_port or before is None else before
    ports = policy.format_ports(types.RULE_PROTOCOL_ANY, ported.first_port, ported.last_port)
    tail = WELL_KNOWN_PORTS.get(word) or (word if word == "icmp" else f"{ports}{word}")
    return f"For the protocol, write {listed([f'{head}:{tail}'])}."


def _ports(rule: types.AllowRule | types.EgressRule) -> str:
    ports = policy.format_ports(rule.protocol, rule.first_port, rule.last_port).removesuffix("/tcp")
    return ports and f":{ports}"
