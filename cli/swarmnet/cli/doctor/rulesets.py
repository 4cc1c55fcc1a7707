"""A model of the host's nftables and iptables filter rules that predicts whether a packet is dropped.

The model covers protocols, ports, connection states and a few interface names. Other conditions, such as
addresses or rates, are unknown: a packet counts as dropped only if it is dropped either way.
"""

import shlex
from collections import defaultdict
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from fnmatch import fnmatchcase
from functools import partial
from typing import Any, Final, NamedTuple, TypeAlias

_PROTOCOLS: Final = {"6": "tcp", "17": "udp", "50": "esp"}
_CLIENT_PORT: Final = 50000
_NOT_UNDERLAY: Final = ("lo", "sn-egress", "sn-egress*", "docker0")
_VERDICTS: Final = ("accept", "drop", "reject", "return", "jump", "goto")
_IPTABLES_HOOKS: Final = ("INPUT", "OUTPUT", "FORWARD")


class Packet(NamedTuple):
    """The first packet of a flow. `link` is its input interface. An empty protocol or link is unknown."""

    protocol: str = ""
    port: int = 0
    in_ipsec: bool = False
    link: str = ""
    out_link: str = ""


Condition: TypeAlias = Callable[[Packet], bool | None]
"""A rule's match. Returns None if the result depends on something that `Packet` does not describe."""


class Rule(NamedTuple):
    conditions: Sequence[Condition]
    verdict: str
    target: str = ""


@dataclass(frozen=True, slots=True)
class BaseChain:
    """A chain at a hook, with all chains of its table. `command` is "nft" or the iptables command."""

    command: str
    family: str
    table: str
    name: str
    hook: str
    policy: str
    chains: Mapping[str, Sequence[Rule]]

    def drops(self, packet: Packet) -> bool:
        outcomes = self._outcomes(self.name, packet)
        return "accept" not in outcomes and not ("return" in outcomes and self.policy == "accept")

    def _outcomes(self, chain: str, packet: Packet) -> set[str]:
        outcomes: set[str] = set()
        for rule in self.chains.get(chain, ()):
            answers = {condition(packet) for condition in rule.conditions}
            if False in answers:
                continue
            found = self._outcomes(rule.target, packet) if rule.target else {rule.verdict}
            comes_back = rule.verdict == "jump" and "return" in found
            outcomes |= found - {"return"} if comes_back else found
            if None not in answers and not comes_back:
                return outcomes
        return outcomes | {"return"}


def _test(field: str, values: Sequence[Any], packet: Packet, *, negated: bool = False) -> bool | None:
    """Report whether the packet's `field`, named as in nftables, matches a value; None if unknown.

    A port range is given as a (first, last) pair.
    """
    found: bool | None = None
    if field == "l4proto" and packet.protocol:
        found = packet.protocol in (_PROTOCOLS.get(str(each), each) for each in values)
    elif field in ("dport", "sport") and packet.protocol:
        port = packet.port if field == "dport" else _CLIENT_PORT
        ranges = (each if isinstance(each, tuple) else (each, each) for each in values)
        found = any(int(first) <= port <= int(last) for first, last in ranges)
    elif field in ("state", "status"):
        found = "new" in values
    elif field == "ipsec":
        found = packet.in_ipsec in values
    elif link := {"iif": packet.link, "oif": packet.out_link}.get(field):
        found = any(fnmatchcase(link.lower(), str(each).lower().replace("+", "*")) for each in values)
    elif field in ("iif", "oif") and all(each in _NOT_UNDERLAY for each in values):
        found = False
    return found if found is None else found != negated


def _unknown(_: Packet) -> None:
    return None


# nftables, as libnftables-json(5) describes it

_NFT_FIELDS: Final = {
    "protocol": "l4proto",
    "nexthdr": "l4proto",
    "iifname": "iif",
    "oifname": "oif",
    "secpath": "ipsec",
}
_NFT_TRANSPORTS: Final = ("tcp", "udp", "esp", "ah", "icmp", "icmpv6", "igmp", "sctp", "dccp", "udplite")


def nftables_chains(ruleset: Sequence[Mapping[str, Any]], own_table: str = "") -> Iterator[BaseChain]:
    """Yield the filter chains of `nft -j list ruleset`: not iptables-nft's, and of ours only `own_table`."""
    tables: dict[tuple[str, str], dict[str, list[Any]]] = defaultdict(lambda: defaultdict(list))
    for kind, fields in (item for entry in ruleset for item in entry.items()):
        if "table" in fields and (fields["table"] == own_table or not fields["table"].startswith("swarmnet")):
            tables[fields["family"], fields["table"]][kind].append(fields)
    for (family, table), objects in tables.items():
        sets = {f"@{each['name']}": each.get("elem", []) for each in (*objects["set"], *objects["map"])}
        chains: dict[str, list[Rule]] = defaultdict(list)
        for rule in objects["rule"]:
            chains[rule["chain"]] += _nft_rules(rule["expr"], sets)
        for chain in objects["chain"]:
            of_iptables = family != "inet" and chain["name"] in _IPTABLES_HOOKS
            if chain.get("type") == "filter" and family in ("inet", "ip", "ip6") and not of_iptables:
                yield BaseChain("nft", family, table, chain["name"], chain["hook"], chain["policy"], chains)


def _nft_rules(statements: Sequence[Mapping[str, Any]], sets: Mapping[str, Any]) -> Iterator[Rule]:
    """Convert an nftables rule: to nothing if it has no verdict, or to one rule per verdict map entry."""
    conditions: list[Condition] = []
    for kind, body in (item for statement in statements for item in statement.items()):
        if kind == "match":
            conditions += _nft_conditions(body["left"], body["op"], _elements(body["right"], sets))
        elif kind in ("limit", "quota", "xt", "meter", "set", "ct count"):
            conditions.append(_unknown)
        elif kind == "vmap":
            for key, verdict in _elements(body["data"], sets):
                matched = [*conditions, *_nft_conditions(body["key"], "==", [key])]
                yield from (rule._replace(conditions=matched) for rule in _nft_rules([verdict], sets))
        elif kind in _VERDICTS:
            yield Rule(conditions, kind, body["target"] if kind in ("jump", "goto") else "")


def _elements(right: Any, sets: Mapping[str, Any]) -> list[Any]:
    if isinstance(right, str) and right.startswith("@"):
        right = sets.get(right, [])
    elif isinstance(right, dict) and "set" in right:
        right = right["set"]
    return right if isinstance(right, list) else [right]


def _nft_conditions(left: Any, operator: str, elements: Sequence[Any]) -> Iterator[Condition]:
    (described,) = left.values() if isinstance(left, dict) and len(left) == 1 else (None,)
    if not isinstance(described, dict):
        yield _unknown
        return
    if described.get("protocol") in _NFT_TRANSPORTS:
        yield partial(_test, "l4proto", [described["protocol"]])
    field = str(described.get("field") or described.get("key"))
    bare = (each["elem"]["val"] if isinstance(each, dict) and "elem" in each else each for each in elements)
    values = [tuple(each["range"]) if isinstance(each, dict) and "range" in each else each for each in bare]
    if operator in ("==", "in", "!=") and not any(isinstance(each, dict) for each in values):
        yield partial(_test, _NFT_FIELDS.get(field, field), values, negated=operator == "!=")
    else:
        yield _unknown


# iptables, as iptables-save writes it

_IPTABLES_FIELDS: Final = {
    "-p": "l4proto",
    "-i": "iif",
    "-o": "oif",
    "--ctstate": "state",
    "--state": "state",
    "--dport": "dport",
    "--dports": "dport",
    "--sport": "sport",
    "--sports": "sport",
}
_PLAIN_MATCHES: Final = ("tcp", "udp", "multiport", "conntrack", "state", "comment")
"""Match modules that match every packet unless given an option."""


def iptables_chains(command: str, saved: str) -> Iterator[BaseChain]:
    """Yield the built-in chains of the filter table in the output of `command`-save."""
    lines = saved.partition("*filter\n")[2].partition("\nCOMMIT")[0].splitlines()
    policies = dict(line[1:].split()[:2] for line in lines if line.startswith(":"))
    chains: dict[str, list[Rule]] = {name: [] for name in policies}
    for _, name, *words in (shlex.split(line) for line in lines if line.startswith("-A ")):
        chains[name] += _iptables_rule(words, chains)
    family = "ip6" if command.startswith("ip6") else "ip"
    for name in filter(policies.__contains__, _IPTABLES_HOOKS):
        yield BaseChain(command, family, "filter", name, name.lower(), policies[name].lower(), chains)


def _iptables_rule(words: Sequence[str], chains: Mapping[str, object]) -> Iterator[Rule]:
    """Convert the words of an iptables rule. Yield nothing if its target is non-terminating."""
    conditions: list[Condition] = []
    for before, option, value in zip(("", *words), words, words[1:], strict=False):
        if before == "--comment" or option == "--comment" or (option == "-m" and value in _PLAIN_MATCHES):
            continue
        if option in ("-j", "-g"):
            if value in chains:
                yield Rule(conditions, "jump" if option == "-j" else "goto", value)
            elif value.lower() in _VERDICTS:
                yield Rule(conditions, value.lower())
            return
        if field := _IPTABLES_FIELDS.get(option):
            values = [tuple(each.split(":")) if ":" in each else each for each in value.lower().split(",")]
            conditions.append(partial(_test, field, values, negated=before == "!"))
        elif option.startswith("-"):
            conditions.append(_unknown)
