"""Egress policy: the text form of rules, and the verdict for a connection that leaves the overlay networks.

Both the mode and the rules belong to the source service. Rules only allow, so their order does not matter.
"""

import re
from collections.abc import Iterable, Sequence
from ipaddress import IPv4Network, IPv6Network, ip_network
from typing import Final

from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.errors import InvalidArgument
from swarmnet.core.network.rules import policy, rule_repairs, rule_urls
from swarmnet.core.network.rules.policy import Mode

LABEL: Final = "swarmnet.allow-to"
"""The service label that holds the rules in stack files and in the Docker API."""
MODE_LABEL: Final = "swarmnet.egress-policy"
_WILDCARD: Final = "*."
_MAX_NAME_LENGTH: Final = 253
# The last label starts with a letter, so that a mistyped address is not taken for a name.
_NAME: Final = r"(?ai)(?:\w[\w-]{0,62}\.)*[a-z][\w-]{0,62}"
_RULE: Final = rf"(?ai)(?:\[(?P<ipv6>[^\]:]*:[^\]]*)\]|(?P<other>[^:]+)){policy.PORTS_PATTERN}"
_SYNTAX: Final = (
    "Write DESTINATION[:PORTS], e.g. example.com:443, '*.example.com', 10.0.0.0/8:53/udp or "
    "'[fd00::/8]:443'. An IPv6 address needs brackets. For any address, use 0.0.0.0/0 and '[::/0]'."
)


def parse_mode(text: str) -> Mode:
    """Return the mode of this name, or raise InvalidArgument."""
    try:
        return Mode(text)
    except ValueError:
        raise InvalidArgument(
            f"the egress policy cannot be {rule_urls.quoted(text)}", hint=policy.mode_hint(text)
        ) from None


def network_of(destination: str) -> IPv4Network | IPv6Network | None:
    """Return the addresses that a destination stands for, or None if it is not an address or a CIDR."""
    if not re.fullmatch(r"(?ai)[\da-f:.]+(?:/\d+)?", destination):  # no zone, no netmask
        return None
    try:
        return ip_network(destination, strict=False)
    except ValueError:
        return None


def is_name(text: str) -> bool:
    """Report whether `text` is a DNS name that a rule can hold, without a wildcard or a final dot."""
    return len(text) <= _MAX_NAME_LENGTH and re.fullmatch(_NAME, text) is not None


def selects(rule: types.EgressRule, destination: str) -> bool:
    """Report whether the rule applies to an address, or to a DNS name in any case.

    `*.example.com` selects the names at any depth below example.com, but not example.com itself.
    """
    allowed, wanted = network_of(rule.destination), network_of(destination)
    if allowed or wanted:
        return bool(allowed and wanted and wanted[0] in allowed and wanted[-1] in allowed)
    pattern, name = rule.destination.lower(), destination.lower().removesuffix(".")
    return name.endswith(pattern[1:]) if pattern.startswith(_WILDCARD) else name == pattern


def allowing_rule(
    rules: Iterable[types.EgressRule], destination: str, protocol: int, port: int
) -> types.EgressRule | None:
    """Return the first rule that allows a new connection to an address or a name, or None.

    A connection passes if a rule allows its address, or a name that the task resolved to that address.
    """
    return next((e for e in rules if policy.covers(e, protocol, port) and selects(e, destination)), None)


def check_rule(rule: types.EgressRule) -> None:
    """Raise InvalidArgument if the rule's destination, protocol or ports are invalid."""
    text = rule.destination
    if (network := network_of(text)) is None:
        if not is_name(text.removeprefix(_WILDCARD)):
            raise _destination_error(text)
    elif (address := ip_network(text.partition("/")[0])[0]) != network[0]:
        subnet, host = (_with_destination(rule, str(each)) for each in (network, address))
        raise InvalidArgument(
            f"{text} has host bits set", hint=f"Write {subnet} for the subnet, or {host} for one host."
        )
    elif isinstance(network, IPv6Network) and (mapped := network[0].ipv4_mapped):
        raise InvalidArgument(f"{text} is an IPv4-mapped address", hint=f"Write it as IPv4: {mapped}.")
    policy.check_ports(rule, format_rule(rule))


def normalize_rules(rules: Sequence[types.EgressRule]) -> None:
    """Put the rules' destinations in canonical form. Raise InvalidArgument for an invalid rule."""
    _check_count(len(rules))
    for position, rule in enumerate(rules, 1):
        with policy.at_position(position, "egress"):
            try:
                _normalize_rule(rule)
            except InvalidArgument as error:
                is_address = network_of(rule.destination) is not None
                raise error if is_address else _explained(error, rule.destination) from None


def parse_rule(text: str) -> types.EgressRule:
    """Parse DESTINATION[:PORTS] into a rule in canonical form, or raise InvalidArgument."""
    try:
        return _parse_rule(text)
    except InvalidArgument as error:
        raise _explained(error, text) from None


def _explained(error: InvalidArgument, text: str) -> InvalidArgument:
    """Return the error for an invalid rule, with its corrected form and without any password."""
    if rule_urls.is_url(text):
        return _url_error(text)
    address, _, port = text.rpartition(":")
    if ":" in address and re.fullmatch(r"[1-9]\d{0,4}(?:/udp|/tcp)?", port) and network_of(address):
        whole = f", or '[{text}]' if it has no port" if network_of(text) else ""
        return InvalidArgument(
            f"cannot parse {text!r}: an IPv6 address needs brackets",
            hint=f"Write '[{address}]:{port}'{whole}.",
        )
    return rule_repairs.explained(error, text, rule_repairs.DESTINATIONS, _parse_rule)


def _url_error(text: str) -> InvalidArgument:
    def correct(target: str) -> str:
        host, colon, port = target.partition(":")
        return rule_repairs.listed([format_rule(_parse_rule(rule_repairs.ascii_name(host) + colon + port))])

    return rule_urls.url_error(text, "HOST:PORT, without a user name or @NETWORK", correct)


def _destination_error(text: str) -> InvalidArgument:
    if rule_urls.is_url(text):
        return _url_error(text)
    reason, hint = "", _SYNTAX
    if text.startswith("!"):
        reason, hint = ": rules only allow", policy.ONLY_ALLOW_HINT
    elif text.isdecimal():
        reason, hint = ": a port needs a destination", f"Write HOST:{text}, or 0.0.0.0/0:{text} for any host."
    elif re.fullmatch(r"[\d.]+(?:/\d+)?", text):
        reason = ": IPv4 has four numbers up to 255, and a prefix length up to 32"
    elif "*" in text.removeprefix(_WILDCARD):
        reason = ": a wildcard can only be the whole first label"
    elif "%" in text and ":" in text:
        reason = ": an address cannot have a zone"
    elif ".." in text:
        reason = ": it has two dots in a row"
    elif "$" in text:
        reason = ": it has a variable that was not substituted"
    return InvalidArgument(f"{text!r} is not an IP address, a CIDR or a DNS name{reason}", hint=hint)


def _with_destination(rule: types.EgressRule, destination: str) -> str:
    changed = types.EgressRule()
    changed.CopyFrom(rule)
    changed.destination = destination
    return rule_repairs.listed([format_rule(changed)])


def _parse_rule(text: str) -> types.EgressRule:
    if "/" in text and network_of(text):  # a bare IPv6 address is ambiguous: fd00::1:443
        rule = types.EgressRule(destination=text)
    elif match := re.fullmatch(_RULE, text):
        rule = types.EgressRule(destination=match["ipv6"] or match["other"])
        policy.read_ports(rule, match)
    else:
        raise policy.syntax_error(text, _SYNTAX)
    _normalize_rule(rule)
    return rule


def parse_rules(texts: Sequence[str]) -> list[types.EgressRule]:
    """Parse one service's rules. Raise InvalidArgument with the position of the first invalid one."""
    _check_count(len(texts))
    rules = []
    for position, text in enumerate(texts, 1):
        with policy.at_position(position, "egress"):
            rules.append(parse_rule(text))
    return rules


def format_rule(rule: types.EgressRule) -> str:
    """Format a rule as `parse_rule` reads it."""
    ports = policy.format_ports(rule.protocol, rule.first_port, rule.last_port).removesuffix("/tcp")
    destination = f"[{rule.destination}]" if ":" in rule.destination else rule.destination
    return destination + (ports and f":{ports}")


def from_label(text: str) -> list[types.EgressRule]:
    """Parse the value of LABEL: rules separated by commas or white space."""
    if rule_urls.is_url(text):
        with policy.at_position(rule_urls.url_position(text), "egress"):
            raise _url_error(text)
    texts, rules = rule_repairs.entries(text), []
    _check_count(len(texts))
    for position, entry in enumerate(texts, 1):
        with policy.at_position(position, "egress"):
            try:
                rules.append(_parse_rule(entry))
            except InvalidArgument as error:
                raise _explained(error, rule_repairs.phrase_at(text, position)) from None
    return rules


def to_label(rules: Iterable[types.EgressRule]) -> str:
    """Format rules as the value of LABEL."""
    return ", ".join(map(format_rule, rules))


def _normalize_rule(rule: types.EgressRule) -> None:
    rule.destination = rule.destination.removesuffix(".")
    check_rule(rule)
    if network := network_of(rule.destination):
        rule.destination = str(network[0] if network.num_addresses == 1 else network)
    else:
        rule.destination = rule.destination.lower()


def _check_count(count: int) -> None:
    if count > policy.MAX_RULES:
        raise InvalidArgument(
            f"{count} egress rules are above the limit of {policy.MAX_RULES} for one service",
            hint="Use port ranges, CIDRs or *.DOMAIN.",
        )
