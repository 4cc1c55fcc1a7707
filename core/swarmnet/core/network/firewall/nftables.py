"""The nftables renderer: a rule set as one table.

Protocols without a port match are written as numbers. nft looks most names up in /etc/protocols, which a host
may lack.
"""

from collections.abc import Callable, Iterator, Mapping, Sequence
from itertools import product
from typing import Any, Final

from swarmnet.core.network.firewall import model
from swarmnet.core.network.firewall.model import Dnat, Not, Rule, SetMark, Unsupported, Values, values_of

FAMILY: Final = {4: "ip", 6: "ip6"}


def transaction(rule_set: model.RuleSet, *, recreate: bool = False) -> str:
    """Return the nft commands that atomically replace the rule set's table. Raise Unsupported.

    `recreate` deletes the table first even if the rule set asks to keep it.
    """
    clear = "flush" if rule_set.keep_table and not recreate else "delete"
    return f"add table {rule_set.table}\n{clear} table {rule_set.table}\n{table(rule_set)}"


def table(rule_set: model.RuleSet) -> str:
    """Return the nft definition of the rule set's table. Raise Unsupported."""
    lines = list(rule_set.declarations)
    chains: dict[model.Chain, list[Rule]] = {}
    for rule in rule_set.rules_for("nftables"):
        chains.setdefault(rule.chain, []).append(rule)
        if rule.over_flows:
            lines += counting_sets(rule.ip_version(), f"ipv{rule.ip_version()}_addr")
    for chain, rules in chains.items():
        lines += [
            f"chain {chain.name or chain.hook} {{",
            *(f"  {each}" for each in _chain(chain, rules)),
            "}",
        ]
    return "".join([f"table {rule_set.table} {{\n", *(f"  {line}\n" for line in lines), "}\n"])


def dynamic_set(name: str, key_type: str, *, timeout: bool = True) -> str:
    """Return the declaration of an nftables set to which rules add elements as packets match.

    The kernel limits it to 65,535 elements. Stating that size would allocate a table that it keeps scanning.
    """
    return f"set {name} {{ type {key_type}; flags dynamic{',timeout' * timeout}; }}"


def counting_sets(version: int, key_type: str) -> tuple[str, str]:
    """Return the declarations of the two nftables sets with which `over_flows` limits connections."""
    return dynamic_set(f"counted{version}", key_type, timeout=False), dynamic_set(f"full{version}", key_type)


def over_flows(version: int, key: str, limit: int) -> list[str]:
    """Return two nftables matches for packets whose `key`, such as the source, has over `limit` connections.

    The first matches keys that are already blocked, and the second detects and blocks new ones.
    """
    count = f"add @counted{version} {{ {key} ct count over {max(limit // model.SAMPLE_RATE, 1)} }}"
    block = f"add @full{version} {{ {key} timeout 1s }}"
    return [f"{key} @full{version}", f"numgen random mod {model.SAMPLE_RATE} 0 {count} {block}"]


def _chain(chain: model.Chain, rules: Sequence[Rule]) -> Iterator[str]:
    if chain.hook:
        kind = "nat" if chain.table == "nat" else "route" if chain[:2] == ("output", "mangle") else "filter"
        device = f' device "{chain.link}"' if chain.link else ""
        yield f"type {kind} hook {chain.hook}{device} priority {chain.priority}; policy accept;"
    if shared := model.shared_link(rules):
        field, link = shared
        yield f"{_MATCHES[field](rules[0], Not(link))[0]} accept"
    for position, rule in enumerate(rules, 1):
        if isinstance(rule.state, Not) and "dnat" in (states := values_of(rule.state)):
            # DNAT is a status here, and a negated status match would miss packets without a conntrack entry.
            # An accept rule exempts the translated ones, but also from any later rule.
            if position < len(rules):
                raise Unsupported("a rule that exempts DNAT must be the last of its chain")
            rest = tuple(each for each in states if each != "dnat")
            yield from _rule(rule._replace(action="accept", state=None, nft="ct status dnat"))
            yield from _rule(rule._replace(state=Not(rest) if rest else None))
        else:
            yield from _rule(rule)


def _rule(rule: Rule) -> Iterator[str]:
    """Render a rule as nft lines: one for each combination of alternatives in its matches and action."""
    parts = [_MATCHES[name](rule, value) for name, value in model.require_supported(rule, _MATCHES).items()]
    if not (rule.source or rule.destination) and (version := rule.ip_version()):
        parts.insert(0, [f"meta nfproto ipv{version}"])
    for words in product(*parts, _action(rule)):
        yield " ".join(filter(None, words))


def _action(rule: Rule) -> list[str]:
    match rule.action:
        case Dnat((address,), port):
            host = f"[{address}]" if ":" in address else address
            return [f"dnat {FAMILY[rule.ip_version()]} to {host}{f':{port}' if port else ''}"]
        case Dnat():
            raise Unsupported("an nftables rule needs a map to choose among several addresses")
        case "save mark":
            return ["ct mark set meta mark"]
        case "restore mark":
            return ["ct mark != 0 meta mark set ct mark"]
        case "zone from mark":  # nft cannot narrow the mark, so read its origin: the end of the source MAC
            return ["ct original zone set @ll,80,16"]
        case SetMark(value):
            return [f"meta mark set {value:#x}"]
        case model.Chain() as chain:
            return [f"jump {chain.name}"]
        case verdict:
            return [f"counter {verdict}" if rule.ipsec or rule.non_root else verdict]  # for operators


def _any_of(match: Values | Not, spell: Callable[[str], object] = str) -> str:
    values = [str(spell(each)) for each in values_of(match)]
    text = values[0] if len(values) == 1 else f"{{ {', '.join(values)} }}"
    return f"!= {text}" if isinstance(match, Not) else text


def _ports(ports: int | range | tuple[int, ...]) -> str:
    if isinstance(ports, range):
        return f"{ports[0]}-{ports[-1]}"
    return str(ports) if isinstance(ports, int) else _any_of(tuple(map(str, ports)))


def _protocol(rule: Rule, protocol: str | Not) -> list[str]:
    implied = rule.port or rule.source_port
    return ["" if implied else f"meta l4proto {_any_of(protocol, model.PROTOCOL_NUMBERS.__getitem__)}"]


def _ipsec(rule: Rule, protection: str) -> list[str]:
    if protection != "none":
        raise Unsupported("nftables rules cannot match on the IPsec mode")
    return ["rt ipsec missing" if rule.chain.hook == "output" else "meta ipsec missing"]


_MATCHES: Final[Mapping[str, Callable[[Rule, Any], list[str]]]] = {
    "in_link": lambda _, links: ["iifname " + _any_of(links, '"{}"'.format)],
    "out_link": lambda _, links: ["oifname " + _any_of(links, '"{}"'.format)],
    "source": lambda rule, subnets: [f"{FAMILY[rule.ip_version()]} saddr {_any_of(subnets)}"],
    "destination": lambda rule, subnets: [f"{FAMILY[rule.ip_version()]} daddr {_any_of(subnets)}"],
    "to_local": lambda *_: ["fib daddr type local"],
    # Before the protocol and ports, so that tunnel packets leave each rule of the guard early.
    "vxlan": lambda *_: [f"@th,64,32 {model.VXLAN_FLAGS:#x}"],
    "esp_sequence": lambda _, number: [f"@th,32,32 {number:#x}"],
    "ipsec": _ipsec,
    "non_root": lambda *_: ["meta skuid != 0"],
    "protocol": _protocol,
    "source_port": lambda rule, ports: [f"{rule.protocol} sport {_ports(ports)}"],
    "port": lambda rule, ports: [f"{rule.protocol} dport {_ports(ports)}"],
    "state": lambda _, states: [f"ct state {_any_of(states)}"],
    "direction": lambda _, direction: [f"ct direction {direction}"],
    "original_destination": lambda rule, ip: [f"ct original {FAMILY[rule.ip_version()]} daddr {ip}"],
    "original_port": lambda _, port: [f"ct original proto-dst {port}"],
    "original_source": lambda rule, subnets: [f"ct original {FAMILY[rule.version]} saddr {_any_of(subnets)}"],
    "forwarded": lambda rule, to: [
        f"ct original proto-dst {to[0]} ct reply {FAMILY[rule.version]} saddr {to[1]}"
    ],
    "over_flows": lambda rule, limit: over_flows(
        rule.ip_version(), f"{FAMILY[rule.ip_version()]} saddr", limit
    ),
    "mark": lambda _, mark: [f"meta mark {mark:#x}"],
    "nft": lambda _, text: [text],
}
