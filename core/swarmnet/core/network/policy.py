"""Network policy: modes, the text form of rules, and the verdict that the kernel must give a connection.

The mode belongs to a network. The rules belong to the destination service, so they are deployed, rolled back
and removed with it. Rules only allow, so their order does not matter.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from enum import StrEnum
from typing import Final

from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.errors import InvalidArgument
from swarmnet.core.ids import STACK_LABEL, check_name

OPTION: Final = "policy"
"""The network option that holds the mode."""
RULES_OPTION: Final = "allow-from"
"""The network option that holds the rules for connections to its attached containers, written like LABEL.

They share one identity, because a rule for a name would apply to any worker that claims the name.
"""
NODE_FEATURE: Final = "network-policy"
"""The feature that a worker reports if its kernel can enforce policy."""
NODE_NEEDS: Final = "The node needs libnftables, and a kernel with the bridge family of nftables."
LABEL: Final = "swarmnet.allow-from"
"""The service label that holds the rules in stack files and in the Docker API."""
ANY_SERVICE: Final = "*"
ATTACHED: Final = "@attached"
UNKNOWN: Final = "@unknown"
"""The name, in flows, of an address without a known endpoint. No rule matches it."""
MAX_RULES: Final = 1024
"""The most allow-from rules that one service may have."""
PROTOCOLS: Final = {
    "tcp": types.RULE_PROTOCOL_TCP,
    "udp": types.RULE_PROTOCOL_UDP,
    "icmp": types.RULE_PROTOCOL_ICMP,
}
_PROTOCOL_NAMES: Final = {value: name for name, value in PROTOCOLS.items()}
_MAX_PORT: Final = 65535
_RULE: Final = (
    r"(?ai)(?P<source>@?[^:@]+)"
    r"(?::(?:(?P<protocol>tcp|udp|icmp)"
    r"|(?P<first>[1-9]\d{0,4})(?:-(?P<last>[1-9]\d{0,4}))?(?:/(?P<transport>tcp|udp))?))?"
    r"(?:@(?P<network>.+))?"
)
_SYNTAX: Final = (
    "Write SOURCE[:PORTS][@NETWORK], e.g. api:5432, api:8000-8099/udp, api:icmp or '*:80@front'. "
    f"The source is a service, {ANY_SERVICE} or {ATTACHED}."
)


class Mode(StrEnum):
    """What a network does with connections that no rule allows: ignore, report or drop them."""

    OFF = "off"
    LEARN = "learn"
    ENFORCE = "enforce"


def mode_of(options: Mapping[str, str]) -> Mode:
    """Return the policy mode in a network's options. Raise InvalidArgument for an unknown one."""
    try:
        return Mode(options.get(OPTION, Mode.OFF))
    except ValueError:
        raise InvalidArgument(
            f"option {OPTION} cannot be {options[OPTION]!r}", hint=f"Use one of: {', '.join(Mode)}."
        ) from None


def rules_on(rules: Iterable[types.AllowRule], network_name: str) -> list[types.AllowRule]:
    """Return those of a service's rules that apply on the network."""
    return [rule for rule in rules if rule.network in ("", network_name)]


def port_range(rule: types.AllowRule) -> tuple[int, int]:
    """Return the first and last destination port that the rule allows."""
    return (rule.first_port, rule.last_port or rule.first_port) if rule.first_port else (0, _MAX_PORT)


def selects(rule: types.AllowRule, source: str) -> bool:
    """Report whether the rule applies to a source: a service's name in any case, ATTACHED or UNKNOWN."""
    if rule.source == ANY_SERVICE:
        return source not in (ATTACHED, UNKNOWN)
    return rule.source.lower() == source.lower()


def allowing_rule(
    rules: Iterable[types.AllowRule], source: str, protocol: int, port: int
) -> types.AllowRule | None:
    """Return the first of the destination's rules that allows a new connection, or None if it is denied."""
    for rule in rules if protocol in _PROTOCOL_NAMES else ():
        first, last = port_range(rule)
        has_protocol = rule.protocol in (types.RULE_PROTOCOL_ANY, protocol)
        if selects(rule, source) and has_protocol and first <= port <= last:
            return rule
    return None


def check_rule(rule: types.AllowRule) -> None:
    """Raise InvalidArgument if the rule's names, protocol or ports are invalid."""
    if rule.source not in (ANY_SERVICE, ATTACHED):
        check_name(rule.source, "source service")
    if rule.network:
        check_name(rule.network, "network")
    if rule.protocol not in types.RuleProtocol.values():
        raise InvalidArgument(f"the rule for {rule.source} has an unknown protocol", hint=_SYNTAX)
    if not rule.first_port and not rule.last_port:
        return
    if rule.protocol not in (types.RULE_PROTOCOL_TCP, types.RULE_PROTOCOL_UDP):
        raise InvalidArgument(
            f"the rule for {rule.source} has ports but is not for TCP or UDP", hint="Set its protocol."
        )
    if not 1 <= rule.first_port <= (rule.last_port or rule.first_port) <= _MAX_PORT:
        raise InvalidArgument(
            f"invalid ports in rule {format_rule(rule)}: they are out of range or in descending order",
            hint=f"Use 1 to {_MAX_PORT}, the lower port first.",
        )


def check_count(count: int) -> None:
    """Raise InvalidArgument if `count` exceeds the limit on one service's policy rules."""
    if count > MAX_RULES:
        raise InvalidArgument(
            f"{count} policy rules are above the limit of {MAX_RULES} for one service",
            hint=f"Use port ranges, or the source {ANY_SERVICE}.",
        )


def parse_rule(text: str, qualify: Callable[[str], str] = str) -> types.AllowRule:
    """Parse SOURCE[:PORTS][@NETWORK], or raise InvalidArgument. `qualify` maps service and network names."""
    if (match := re.fullmatch(_RULE, text)) is None:
        raise InvalidArgument(f"cannot parse {text!r}", hint=_SYNTAX)
    protocol = match["protocol"] or match["transport"] or ("tcp" if match["first"] else "")
    rule = types.AllowRule(
        source=_rename(match["source"], qualify),
        protocol=PROTOCOLS.get(protocol.lower(), types.RULE_PROTOCOL_ANY),
        first_port=int(match["first"] or 0),
        last_port=int(match["last"] or 0),
        network=_rename(match["network"] or "", qualify),
    )
    check_rule(rule)
    return rule


def parse_rules(texts: Sequence[str], qualify: Callable[[str], str] = str) -> list[types.AllowRule]:
    """Parse one service's rules. Raise InvalidArgument with the position of the first invalid one."""
    check_count(len(texts))
    rules = []
    for position, text in enumerate(texts, 1):
        with at_position(position):
            rules.append(parse_rule(text, qualify))
    return rules


@contextmanager
def at_position(position: int) -> Iterator[None]:
    """Prefix an InvalidArgument raised in the block with the position of the rule that caused it."""
    try:
        yield
    except InvalidArgument as error:
        raise InvalidArgument(f"policy rule {position}: {error.message}", hint=error.hint) from None


def format_ports(protocol: types.RuleProtocol.ValueType, first: int, last: int = 0) -> str:
    """Format a protocol and its ports, e.g. `80-89/tcp` or `icmp`. RULE_PROTOCOL_ANY gives ""."""
    ports = f"{first}-{last}/" if last else f"{first}/" if first else ""
    return ports + _PROTOCOL_NAMES.get(protocol, "")


def format_rule(rule: types.AllowRule, shorten: Callable[[str], str] = str) -> str:
    """Format a rule as `parse_rule` reads it, passing its service and network names through `shorten`."""
    ports = format_ports(rule.protocol, rule.first_port, rule.last_port).removesuffix("/tcp")
    network = _rename(rule.network, shorten)
    return _rename(rule.source, shorten) + (ports and f":{ports}") + (network and f"@{network}")


def from_label(text: str, stack: str) -> list[types.AllowRule]:
    """Parse the value of LABEL: rules separated by commas or white space.

    In a stack, `api` names the stack's own service or network, and `/api` one outside it. A name's meaning
    never depends on which services exist.
    """
    prefix, words = stack and f"{stack}_", text.replace(",", " ").split()
    return parse_rules(words, lambda name: name[1:] or name if name[0] == "/" else prefix + name)


def to_label(rules: Iterable[types.AllowRule], stack: str) -> str:
    """Format rules as the value of LABEL, for a service of this stack (empty for none)."""
    prefix = stack and f"{stack}_"

    def shorten(name: str) -> str:
        return name.removeprefix(prefix) if name.startswith(prefix) and name != prefix else f"/{name}"

    return ", ".join(format_rule(rule, shorten) for rule in rules)


def attached_rules(network: types.Network) -> list[types.AllowRule]:
    """Return the rules for connections to a network's attached containers, or raise InvalidArgument."""
    return from_label(network.options.get(RULES_OPTION, ""), network.labels.get(STACK_LABEL, ""))


def _rename(name: str, rename: Callable[[str], str]) -> str:
    return name if name in ("", ANY_SERVICE, ATTACHED) else rename(name)
