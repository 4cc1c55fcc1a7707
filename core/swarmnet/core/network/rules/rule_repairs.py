"""Corrections for mistyped rules, which an error prints. They are never applied: a guess may allow too much.

Check the text with `rule_urls` first, because these errors repeat it.
"""

import re
import unicodedata
from collections.abc import Callable, Sequence
from ipaddress import IPv4Address, IPv6Address, ip_network, summarize_address_range
from typing import Final, NamedTuple

from swarmnet.core.errors import InvalidArgument
from swarmnet.core.network.rules.rule_urls import WELL_KNOWN_PORTS

_MAX_LENGTH: Final = 512
"""The longest text that is worth correcting. It bounds the cost of the patterns."""
_PORT: Final = r"\d+(?:-\d+)?(?:/(?:tcp|udp))?"
_HEAD: Final = r"^(\[[^\]]*\]|[^:\[]+)"
"""A rule's source or destination."""
_END: Final = r"(?=@|$)"
_IPV4: Final = r"\d+\.\d+\.\d+\.\d+"


class Repair(NamedTuple):
    """One kind of slip: its cause, its pattern, and its correction, which may be a list."""

    cause: str
    pattern: str
    replacement: str | Callable[[re.Match[str]], str]


def entries(text: str) -> list[str]:
    """Split a list at commas and white space."""
    return text.replace(",", " ").split()


def phrase_at(text: str, position: int) -> str:
    """Return the entry at `position`, from 1, with the neighbours that were meant as parts of it."""
    spans = list(re.finditer(r"[^,\s]+", text))

    def continues(index: int) -> bool:
        is_tail = re.fullmatch(rf"(?i){_PORT}(?:@.*)?|/?(?:tcp|udp)|[:=].*|-", spans[index][0])
        return is_tail is not None or spans[index - 1][0][-1] in ":=-"

    first = last = position - 1
    while first > 0 and continues(first):
        first -= 1
    while last + 1 < len(spans) and continues(last + 1):
        last += 1
    return text[spans[first].start() : spans[last].end()]


def explained(
    error: InvalidArgument, text: str, repairs: Sequence[Repair], check: Callable[[str], object]
) -> InvalidArgument:
    """Return an error with the causes and the corrected form of `text`, or `error` if none is known.

    `check` raises InvalidArgument for an invalid entry, so only valid forms are proposed.
    """
    if len(text) > _MAX_LENGTH:
        return error
    causes: list[str] = []
    cleaned = text
    for repair in _TEXT:
        cleaned = _apply(repair, cleaned, causes)
    forms = entries(cleaned)
    if len(forms) > 1 and not causes:
        causes.append("it is a list, and each entry needs its own option")
    for repair in repairs:
        forms = [form for each in forms for form in entries(_apply(repair, each, causes))]
    if not causes:
        return error
    message = f"cannot parse {text!r}: {'; '.join(causes)}"
    try:
        for form in forms:
            check(form)
    except InvalidArgument as remaining:
        return InvalidArgument(f"{message}; {remaining.message}", hint=remaining.hint)
    return InvalidArgument(message, hint=f"Write {listed(forms)}." if forms else "Remove it.")


def listed(forms: Sequence[str]) -> str:
    """Join rules for a hint, quoting those that a shell or YAML would misread."""
    return " and ".join(f"'{each}'" if re.search(r"[*\[]|^@", each) else each for each in forms)


def ascii_name(name: str) -> str:
    """Return a name with its international labels in Punycode.

    Python's `idna` codec is not used: it turns `faß.de` into `fass.de`, which is another domain.
    """
    labels = unicodedata.normalize("NFKC", name).lower().split(".")
    return ".".join(e if e.isascii() else f"xn--{e.encode('punycode').decode()}" for e in labels)


def _apply(repair: Repair, text: str, causes: list[str]) -> str:
    try:
        repaired = re.sub(repair.pattern, repair.replacement, text, flags=re.IGNORECASE)
    except ValueError:  # it only looked like an address
        return text
    if repaired != text and repair.cause not in causes:
        causes.append(repair.cause)
    return repaired


def _plain_character(match: re.Match[str]) -> str:
    category = unicodedata.category(match[0])
    if category in ("Cf", "Pd"):
        return "-" if category == "Pd" else ""
    plain = unicodedata.normalize("NFKC", match[0])
    return plain if plain.isascii() else match[0]


def _rule_per_port(match: re.Match[str]) -> str:
    return " ".join(f"{match[1]}:{port}{match[3] or ''}" for port in re.split(r"[,;\s]+", match[2]))


def _address_range(match: re.Match[str]) -> str:
    last = match[2] if "." in match[2] else f"{match[1].rpartition('.')[0]}.{match[2]}"
    subnets = summarize_address_range(IPv4Address(match[1]), IPv4Address(last))
    return " ".join(f"{each}{match[3] or ''}" for each in subnets)


def _padded(octets: str, length: int | str) -> str:
    return f"{'.'.join([*octets.split('.'), '0', '0', '0'][:4])}/{length}"


def _bracketed(match: re.Match[str]) -> str:
    return f"[{IPv6Address(match[1])}{match[2] or ''}]{match[3] or ''}"


def _ascending(match: re.Match[str]) -> str:
    return f":{match[2]}-{match[1]}" if int(match[1]) > int(match[2]) > 0 else match[0]


_TEXT: Final = (
    Repair("it has an invisible or typographic character", r"[^\x00-\x7f]", _plain_character),
    Repair("a comment cannot be inside the value", r"(?:^|\s)#.*", ""),
    Repair("brackets are only for IPv6 addresses", r"^\[(?![\da-f]*:[\da-f]*:)([^\]]*)\]?", r"\1"),
    Repair("brackets are only for IPv6 addresses", r"^([^\[]*)\]$", r"\1"),
    Repair("quotes are not part of a rule", "[\"'`\u2018\u2019\u201c-\u201e]", ""),
    Repair("a dash starts a list item only outside a string", r"(?m)^\s*-(?:\s+|$)", ""),
    Repair("a rule has no spaces", r"^\s+|\s+$|\s+(?=[:=])|(?<=[^:][:=])\s+|(?<=\d)\s+(?=-)|(?<=-)\s+", ""),
    Repair("a port follows a colon", r"^([^:=,\s]+|\[\S+\])\s+(?=\d+(?:[-/,\s]|$))", r"\1:"),
    Repair(
        "each protocol needs its own rule",
        r"^(\S+:[\d-]+)/(?:tcp[+/,&]udp|udp[+/,&]tcp|both|any|all)(@\S+)?$",
        r"\1\2 \1/udp\2",
    ),
    Repair(
        "a protocol follows its port after a slash", r"(:[\d-]+)(?:\s+/?|:)(tcp|udp)\b(?![.:-])", r"\1/\2"
    ),
    Repair("each port needs its own rule", rf"^(\S+):({_PORT}(?:[,;\s]+{_PORT})+)(@\S+)?$", _rule_per_port),
    Repair("commas separate the entries of a list", r"[;|]", " "),
    Repair("a single entry has no comma", r"^,+|,+$", ""),
)
"""Repairs of the whole text, before it is split into entries."""
PORTS: Final = (
    Repair("the protocol comes last", r"^(tcp|udp)[:/]([^:]+:[\d-]+)$", r"\2/\1"),
    Repair("the protocol comes last", rf":(tcp|udp)[:/]([\d-]+){_END}", r":\2/\1"),
    Repair("a protocol without a port follows a colon", rf"^([^:]+)/(tcp|udp|icmp){_END}", r"\1:\2"),
    Repair("ICMP has no ports", rf":(?:\d+/icmp|ping){_END}", ":icmp"),
    Repair(
        "a port is a number",
        rf":({'|'.join(WELL_KNOWN_PORTS)}){_END}",
        lambda match: f":{WELL_KNOWN_PORTS[match[1].casefold()]}" if match[1].isascii() else match[0],
    ),
    Repair("a rule for all ports omits them", rf":(?:\*|any|all|0-65535){_END}", ""),
    Repair("a rule for all ports omits them", rf":(?:\*|any|all|0-65535)/(tcp|udp){_END}", r":\1"),
    Repair("a port range has a dash", rf"{_HEAD}:(\d+)(?:\.\.|:)(\d+)(?=[/@]|$)", r"\1:\2-\3"),
    Repair("a port has no leading zero", rf"{_HEAD}:0+(?=[1-9]\d*(?:[-/@]|$))", r"\1:"),
    Repair("the range is in descending order", r":(\d+)-(\d+)", _ascending),
)
ADDRESSES: Final = (
    Repair("a range of addresses is written as CIDRs", rf"^({_IPV4})-({_IPV4}|\d+)(:.*)?$", _address_range),
    Repair(
        "a subnet is written as a CIDR",
        r"^(\d+(?:\.\d+){0,2})(?:\.[*x])+(?=:|$)",
        lambda match: _padded(match[1], 8 * (match[1].count(".") + 1)),
    ),
    Repair("an IPv4 address has four numbers", r"^(\d+(?:\.\d+){0,2})/(\d+)", lambda e: _padded(e[1], e[2])),
    Repair(
        "an IPv4 address has no leading zeros",
        rf"^{_IPV4}(?=[:/]|$)",
        lambda match: ".".join(str(int(each)) for each in match[0].split(".")),
    ),
)
DESTINATIONS: Final = (
    Repair("any address is written as two CIDRs", r"^\*(:.*)?$", r"0.0.0.0/0\1 [::/0]\1"),
    *ADDRESSES,
    Repair("a netmask is written as a length", rf"^{_IPV4}/{_IPV4}", lambda match: str(ip_network(match[0]))),
    Repair("the prefix length comes before the port", rf"^({_IPV4})(:\d+)(/\d+)$", r"\1\3\2"),
    Repair("the prefix length goes inside the brackets", r"\](/\d+)", r"\1]"),
    Repair("an IPv6 address needs brackets", r"^([\da-f:]+)(/\d+)(:.+)$", _bracketed),
    Repair("an IPv6 address needs brackets", r"^([\da-f:]+)()()$", _bracketed),
    Repair("a port follows a colon", rf"^([^:/]*[a-z])/({_PORT})$", r"\1:\2"),
    *PORTS,
    Repair(
        "a rule cannot have a path",
        r"^([^:/]*[a-z](?=/)|[^:/]+:\d+)/(?!(?:tcp|udp|sctp)$|\d+$).*",
        r"\1",
    ),
    Repair("a wildcard is written *.DOMAIN", r"^(?:[*.]+(?=\w)|[^:]*\*[^.:]*\.(?=[\w-]+\.\w))", "*."),
    Repair(
        "an international name is written in its ASCII form",
        r"^[^:]+",
        lambda match: match[0] if match[0].isascii() else ascii_name(match[0]),
    ),
)
"""Repairs of an allow-to rule."""
SOURCES: Final = (
    Repair("a port follows a colon", rf"^([^:/]*[a-z])[/=]({_PORT}){_END}", r"\1:\2"),
    *PORTS,
    Repair("all services of a stack are written STACK_*", r"^(/?[\w-]*[a-z\d])[-./]?\*(?=[:@]|$)", r"\1_*"),
)
"""Repairs of an allow-from rule."""
CLIENTS: Final = (
    Repair("any client is written as two CIDRs", r"^(?:\*|any|all|everyone)$", "0.0.0.0/0 ::/0"),
    Repair("a source has no brackets", r"^\[([^\]]*)\]", r"\1"),
    Repair("a source has no port", rf"^({_IPV4}(?:/\d+)?):{_PORT}$", r"\1"),
    Repair("without a prefix length it matches no client", r"^(0\.0\.0\.0|::)$", r"\1/0"),
    Repair("it is an IPv4-mapped address", rf"^::ffff:({_IPV4})$", r"\1"),
    Repair("a source has no zone", r"%[^/]*", ""),
    Repair("a source is an address, not a name", r"^localhost$", "127.0.0.1"),
    *ADDRESSES,
)
"""Repairs of a published port's source."""
