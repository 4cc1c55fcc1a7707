"""Network policy: modes, the text form of rules, and the verdict that the kernel must give a connection.

The mode belongs to a network. The rules belong to the destination service, so they are deployed, rolled back
and removed with it. Rules only allow, so their order does not matter.
"""

import re
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from enum import StrEnum
from typing import Final

from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.errors import InvalidArgument
from swarmnet.core.ids import STACK_LABEL, check_name
from swarmnet.core.network.rules import rule_repairs, rule_urls

OPTION: Final = "policy"
"""The network option that holds the mode."""
RULES_OPTION: Final = "allow-from"
"""The network option that holds the rules for connections to its attached containers, written like LABEL.

They share one identity, because a rule for a name would apply to any worker that claims the name.
"""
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
ONLY_ALLOW_HINT: Final = "List what is allowed. Everything else is denied."
ADDRESS_HINT: Final = "To admit clients by address, use `--publish published=PORT,target=PORT,from=CIDR`."
_SYNTAX: Final = (
    "Write SOURCE[:PORTS][@NETWORK], e.g. api:5432, api:8000-8099/udp, api:icmp or '*:80@front'. "
    f"The source is a service, STACK{_STACK_SUFFIX}, {ANY_SERVICE} or {ATTACHED}."
)
_PORTS_LIKE: Final = r"(?ai)(?:[\d*.-]*(?:/[a-z]{3,4})?|tcp|udp|icmp|https?|any|all)"
_MODE_WORDS: Final = {
    "off": ("false", "no", "none", "disable", "disabled", "allow", "allow-all", "open", "0"),
    "learn": ("audit", "log", "monitor", "warn", "permissive", "dry-run", "report", "observe"),
    "enforce": ("true", "yes", "on", "enable", "enabled", "deny", "deny-all", "block", "drop", "strict", "1"),
}
"""What other tools call each mode."""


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
            f"option {OPTION} cannot be {rule_urls.quoted(options[OPTION])}", hint=mode_hint(options[OPTION])
        ) from None


def mode_hint(text: str) -> str:
    """Return the hint for an unknown mode, with the mode that was probably meant."""
    word = text.lower().strip("\"'\u2018\u2019\u201c\u201d \t\n")
    meant = [mode for mode, words in _MODE_WORDS.items() if word in words or word.startswith(mode[:5])]
    return f"Use one of: {', '.join(Mode)}." + (f" You probably mean {meant[0]}." if meant else "")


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
    if bare := re.fullmatch(r"(\[.*\]|[^:]+):", text):  # often an unset variable
        reason, hint = ": the port is missing", f"Write {text}PORT, or {bare[1]} for all ports."
    elif re.search(r"[:/]sctp\b", text):
        reason = ": the protocol must be tcp, udp or icmp"
    elif re.fullmatch(r":[\d-]+(?:/\w+)?", text):
        reason = ": the name before the port is missing"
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


def refuse_url(name: str) -> None:
    """Raise InvalidArgument, without repeating a password, if a URL was given as a name."""
    if rule_urls.is_url(name.removeprefix("@")):
        raise _url_error(name)


def check_rule(rule: types.AllowRule) -> None:
    """Raise InvalidArgument if the rule's names, protocol or ports are invalid."""
    refuse_url(rule.source)
    refuse_url(rule.network)
    if rule.source.startswith("!"):
        raise InvalidArgument(f"cannot exclude {rule.source[1:]!r}: rules only allow", hint=ONLY_ALLOW_HINT)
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


def check_network(rule: types.AllowRule, service: str, stack: str, networks: Collection[str]) -> None:
    """Raise InvalidArgument if a service's rule names a network other than its `networks`."""
    if not rule.network or rule.network in networks:
        return
    hint = (
        "Remove the rule, or attach the service to that network. "
        "The position counts the service's existing rules too."
    )
    if (outside := rule.network.removeprefix(f"{stack}_")) in networks:
        hint = f"Write @/{outside} for a network whose name does not start with the stack's."
    raise InvalidArgument(
        f"service {service} is not on network {rule.network}, which its rule {format_rule(rule)} names",
        hint=hint,
    )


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
    try:
        return _parse_rule(text, qualify)
    except InvalidArgument as error:
        raise _explained(error, text, text, qualify) from None


def _explained(
    error: InvalidArgument, text: str, phrase: str, qualify: Callable[[str], str]
) -> InvalidArgument:
    """Return the error for `phrase`, an invalid part of `text`, with its corrected form and no password."""
    if "://" in text:
        return _url_error(text)
    if swapped := re.fullmatch(r"@?[^:@]+@([\w/-]+):(\d{1,5}(?:-\d{1,5})?(?:/\w{3})?)", phrase):
        return InvalidArgument(  # the source is omitted, because USER@HOST:PORT has the same form
            "the ports come before the network", hint=f"Write SOURCE:{swapped[2]}@{swapped[1]}."
        )
    if _may_have_password(text):
        return InvalidArgument(
            "the text around an @ is not :PORTS@NETWORK (not shown, as it may contain a password)",
            hint=_SYNTAX,
        )
    return rule_repairs.explained(error, phrase, rule_repairs.SOURCES, lambda e: _parse_rule(e, qualify))


def _may_have_password(text: str) -> bool:
    """Report whether rules contain something that fits USER:PASSWORD@HOST better than their own syntax."""
    before, _, host = re.sub(rf"(?<![^,\s])(?:{ATTACHED}|{OWN_STACK})\b", "-", text).rpartition("@")
    if ":" not in before:
        return bool(before and re.match(r"[\w-]*[.:]", host))
    ports = (each.partition(":")[2].partition("@")[0] for each in rule_repairs.entries(before))
    return (
        any(not re.fullmatch(_PORTS_LIKE, each) for each in ports)
        or any(each.count("@") > 1 for each in rule_repairs.entries(f"{before}@"))
        or re.match(r"[\w.-]+[:/]", host) is not None
    )


def _url_error(text: str) -> InvalidArgument:
    return rule_urls.url_error(text, "SERVICE:PORT", lambda target: format_rule(_parse_rule(target, str)))


def _parse_rule(text: str, qualify: Callable[[str], str]) -> types.AllowRule:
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
        if (
            not stack or source_stack(name) or re.fullmatch(r"[\d.]+/\d+", name)
        ):  # a subnet gets its own error
            return name
        return stack_source(stack) if name == OWN_STACK else f"{stack}_{name}"

    if "://" in text:
        with at_position(rule_urls.url_position(text)):
            raise _url_error(text)
    texts, rules = rule_repairs.entries(text), []
    check_count(len(texts))
    for position, entry in enumerate(texts, 1):
        with at_position(position):
            try:
                rules.append(_parse_rule(entry, qualify))
            except InvalidArgument as error:
                raise _explained(error, text, rule_repairs.phrase_at(text, position), qualify) from None
    return rules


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
