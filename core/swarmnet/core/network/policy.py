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
OWN_STACK: Final = "@stack"
"""In LABEL, the source that stands for all services of the label's stack."""
_STACK_SUFFIX: Final = "_*"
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
PORTS_PATTERN: Final = (
    r"(?::(?:(?P<protocol>tcp|udp|icmp)"
    r"|(?P<first>[1-9]\d{0,4})(?:-(?P<last>[1-9]\d{0,4}))?(?:/(?P<transport>tcp|udp))?))?"
)
"""The optional `:PORTS` of a rule. See `read_ports`."""
_RULE: Final = rf"(?ai)(?P<source>@?[^:@]+){PORTS_PATTERN}(?:@(?P<network>.+))?"
CONTAINER_HINT: Final = f"In a policy, all attached containers share the name {ATTACHED}."
ADDRESS_HINT: Final = "To admit clients by address, use `--publish published=PORT,target=PORT,from=CIDR`."
_SYNTAX: Final = (
    "Write SOURCE[:PORTS][@NETWORK], e.g. api:5432, api:8000-8099/udp, api:icmp or '*:80@front'. "
    f"The source is a service, STACK{_STACK_SUFFIX}, {ANY_SERVICE} or {ATTACHED}."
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


def port_range(rule: types.AllowRule | types.EgressRule) -> tuple[int, int]:
    """Return the first and last destination port that the rule allows."""
    return (rule.first_port, rule.last_port or rule.first_port) if rule.first_port else (0, _MAX_PORT)


def covers(rule: types.AllowRule | types.EgressRule, protocol: int, port: int) -> bool:
    """Report whether the rule includes this protocol and destination port."""
    first, last = port_range(rule)
    has_protocol = protocol in _PROTOCOL_NAMES and rule.protocol in (types.RULE_PROTOCOL_ANY, protocol)
    return has_protocol and first <= port <= last


def covers_ports(rule: types.AllowRule | types.EgressRule, other: types.AllowRule | types.EgressRule) -> bool:
    """Report whether the rule includes all protocols and ports of the other."""
    return rule.protocol == types.RULE_PROTOCOL_ANY or all(
        covers(rule, other.protocol, e) for e in port_range(other)
    )


def syntax_error(text: str, hint: str) -> InvalidArgument:
    """Return the error for a rule that cannot be parsed, naming its port if that is out of range."""
    port = re.fullmatch(r"(?:\[.*\]|[^:]+):(?:\d+-)?(0+|[1-9]\d{5,})(?:[-/@].*)?", text)
    reason = f": port {port[1]} is not between 1 and {_MAX_PORT}" if port else ""
    return InvalidArgument(f"cannot parse {text!r}{reason}", hint=hint)


def stack_source(stack: str) -> str:
    """Return the source that selects all services of a stack."""
    return stack + _STACK_SUFFIX


def source_stack(source: str) -> str:
    """Return the stack that a rule's source selects, or "" for any other kind of source."""
    return source.removesuffix(_STACK_SUFFIX) if source.endswith(_STACK_SUFFIX) else ""


def selects(rule: types.AllowRule, source: str, stack: str = "") -> bool:
    """Report whether the rule applies to a source: a service's name in any case, ATTACHED or UNKNOWN.

    `stack` is the service's stack label. Its case matters, as it does in the stack commands.
    """
    if rule.source in (ANY_SERVICE, stack_source(stack)):
        return source not in (ATTACHED, UNKNOWN)
    return rule.source.lower() == source.lower()


def allowing_rule(
    rules: Iterable[types.AllowRule], source: str, protocol: int, port: int, stack: str = ""
) -> types.AllowRule | None:
    """Return the first of the destination's rules that allows a new connection, or None if it is denied."""
    return next((e for e in rules if selects(e, source, stack) and covers(e, protocol, port)), None)


def check_rule(rule: types.AllowRule) -> None:
    """Raise InvalidArgument if the rule's names, protocol or ports are invalid."""
    if rule.source == OWN_STACK:
        raise InvalidArgument(
            f"the source {OWN_STACK} works only in a stack file", hint="Name the stack, e.g. 'shop_*'."
        )
    if stack := source_stack(rule.source):
        check_name(stack, "source stack")
    elif rule.source not in (ANY_SERVICE, ATTACHED):
        if re.fullmatch(r"[\d.]+/\d+", rule.source):
            raise InvalidArgument(f"the source {rule.source} is a subnet, not a service", hint=ADDRESS_HINT)
        if "*" in rule.source:
            raise InvalidArgument(f"invalid wildcard in the source {rule.source!r}", hint=_SYNTAX)
        if rule.source.startswith("@"):
            raise InvalidArgument(f"invalid source service name {rule.source!r}", hint=CONTAINER_HINT)
        check_name(rule.source, "source service")
    if rule.network:
        check_name(rule.network, "network")
    check_ports(rule, format_rule(rule))


def check_ports(rule: types.AllowRule | types.EgressRule, text: str) -> None:
    """Raise InvalidArgument, quoting the rule's `text`, if its protocol or ports are invalid."""
    if rule.protocol not in types.RuleProtocol.values():
        raise InvalidArgument(f"rule {text} has an unknown protocol", hint="Use TCP, UDP, ICMP or ANY.")
    if not rule.first_port and not rule.last_port:
        return
    if rule.protocol not in (types.RULE_PROTOCOL_TCP, types.RULE_PROTOCOL_UDP):
        raise InvalidArgument(f"rule {text} has ports but is not for TCP or UDP", hint="Set its protocol.")
    if not 1 <= rule.first_port <= (rule.last_port or rule.first_port) <= _MAX_PORT:
        raise InvalidArgument(
            f"invalid ports in rule {text}: they are out of range or in descending order",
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
        raise syntax_error(text, ADDRESS_HINT if text.startswith("[") else _SYNTAX)
    rule = types.AllowRule(
        source=_rename(match["source"], qualify), network=_rename(match["network"] or "", qualify)
    )
    read_ports(rule, match)
    check_rule(rule)
    return rule


def read_ports(rule: types.AllowRule | types.EgressRule, match: re.Match[str]) -> None:
    """Set the rule's protocol and ports from a match of PORTS_PATTERN."""
    protocol = match["protocol"] or match["transport"] or ("tcp" if match["first"] else "")
    rule.protocol = PROTOCOLS.get(protocol.lower(), types.RULE_PROTOCOL_ANY)
    rule.first_port, rule.last_port = int(match["first"] or 0), int(match["last"] or 0)


def parse_rules(texts: Sequence[str], qualify: Callable[[str], str] = str) -> list[types.AllowRule]:
    """Parse one service's rules. Raise InvalidArgument with the position of the first invalid one."""
    check_count(len(texts))
    rules = []
    for position, text in enumerate(texts, 1):
        with at_position(position):
            rules.append(parse_rule(text, qualify))
    return rules


@contextmanager
def at_position(position: int, kind: str = "policy") -> Iterator[None]:
    """Prefix an InvalidArgument raised in the block with the position of the rule that caused it."""
    try:
        yield
    except InvalidArgument as error:
        raise InvalidArgument(f"{kind} rule {position}: {error.message}", hint=error.hint) from None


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
    never depends on which services exist. Stacks do not nest, so `shop_*` and `/shop_*` are the same.
    """

    def qualify(name: str) -> str:
        if name[0] == "/":
            return name[1:] or name
        if not stack or source_stack(name):
            return name
        return stack_source(stack) if name == OWN_STACK else f"{stack}_{name}"

    return parse_rules(text.replace(",", " ").split(), qualify)


def to_label(rules: Iterable[types.AllowRule], stack: str) -> str:
    """Format rules as the value of LABEL, for a service of this stack (empty for none)."""
    prefix = stack and f"{stack}_"

    def shorten(name: str) -> str:
        if stack and (selected := source_stack(name)):
            return OWN_STACK if selected == stack else f"/{name}"
        return name.removeprefix(prefix) if name.startswith(prefix) and name != prefix else f"/{name}"

    return ", ".join(format_rule(rule, shorten) for rule in rules)


def attached_rules(network: types.Network) -> list[types.AllowRule]:
    """Return the rules for connections to a network's attached containers, or raise InvalidArgument."""
    return from_label(network.options.get(RULES_OPTION, ""), network.labels.get(STACK_LABEL, ""))


def _rename(name: str, rename: Callable[[str], str]) -> str:
    return name if name in ("", ANY_SERVICE, ATTACHED) else rename(name)
