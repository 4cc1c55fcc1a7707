"""Rules that send a sandbox's DNS queries to the resolver's port without a conntrack entry.

NAT would keep an entry for each lookup. These rules rewrite both directions before conntrack sees them.
They take only queries from 127.0.0.1, which clients use unless they bind an address. The answers to all
others must stay tracked, for NAT to restore the address that was asked.
"""

from collections.abc import Iterator
from typing import Final

from swarmnet.core.limits import RESOLVER_ADDRESS, RESOLVER_PORT
from swarmnet.core.network.firewall.model import RAW, Chain, Rule, RuleSet

TABLE: Final = "swarmnet-lookups"
ALIASES: Final = "127.11.0.0/16"
"""The further addresses of the resolver in other runtimes' containers."""
MARK: Final = 0x35000000
"""The mark of the queries that go to the runtime's own server, such as those of the worker."""
_CLIENT: Final = "127.0.0.1"
_ANSWERS: Final = (RESOLVER_PORT,)
_PROTOCOLS: Final = ("udp", "tcp")
_OUTPUT: Final = Chain("output", "raw", RAW)


def stateless_redirect(chain: Chain, client: str | None = None, asked: str = "") -> Iterator[Rule]:
    """Yield the redirect for one `client` address or for all, and for the queries that match `asked`."""
    for each in _PROTOCOLS:
        query, answer = f"notrack {each} dport set {RESOLVER_PORT}", f"notrack {each} sport set 53"
        rule = Rule(chain, "accept", protocol=each)
        yield rule._replace(source=client, destination=RESOLVER_ADDRESS, port=53, nft=asked + query)
        yield rule._replace(source=RESOLVER_ADDRESS, destination=client, source_port=_ANSWERS, nft=answer)


def _alias_redirect() -> Iterator[Rule]:
    """Yield the redirect of aliases. A query carries the alias as its source, so the answer has it too."""
    turn = "notrack ip saddr set ip daddr ip daddr set"
    for each in _PROTOCOLS:
        query = f"{turn} {RESOLVER_ADDRESS} {each} dport set {RESOLVER_PORT}"
        answer = f"{turn} {_CLIENT} {each} sport set 53"
        rule = Rule(_OUTPUT, "accept", protocol=each)
        yield rule._replace(source=_CLIENT, destination=ALIASES, port=53, nft=query)
        yield rule._replace(source=RESOLVER_ADDRESS, destination=ALIASES, source_port=_ANSWERS, nft=answer)


_RULES: Final = (
    Rule(_OUTPUT, "accept", nft="oif != 1"),  # all that other packets pay
    Rule(_OUTPUT, "accept", mark=MARK),
    *stateless_redirect(_OUTPUT, _CLIENT),
)
IN_TASKS: Final = RuleSet(TABLE, _RULES, keep_table=True)
IN_CONTAINERS: Final = RuleSet(TABLE, (*_RULES, *_alias_redirect()), keep_table=True)
WITH_IPTABLES: Final = RuleSet(
    TABLE,
    (
        *(Rule(_OUTPUT, "notrack", destination=RESOLVER_ADDRESS, protocol=e, port=53) for e in _PROTOCOLS),
        *(
            Rule(_OUTPUT, "notrack", source=RESOLVER_ADDRESS, protocol=e, source_port=_ANSWERS)
            for e in _PROTOCOLS
        ),
    ),
)
"""iptables cannot rewrite a port without NAT, so these need the eBPF redirect."""
