"""Rules that send a container's queries for its runtime's DNS server to the worker's.

They apply to an address for CAPTURE_S after the worker last sent it a renewal, a marked datagram that they
drop. So queries wait for a worker that restarts, and return to the runtime if it stays away.
"""

from enum import Enum, auto
from typing import Final

from swarmnet.core.limits import RESOLVER_ADDRESS, RESOLVER_PORT
from swarmnet.core.network.firewall.lookups import MARK, stateless_redirect
from swarmnet.core.network.firewall.model import DSTNAT, RAW, Chain, Dnat, Rule, RuleSet, SetMark
from swarmnet.core.network.firewall.nftables import FAMILY, dynamic_set

TABLE: Final = "swarmnet-dns"
RENEWAL_PORT: Final = 9
CAPTURE_S = 20
_BEFORE_RUNTIME: Final = Chain("output", "nat", DSTNAT - 10)
_BEFORE_LOOKUPS: Final = Chain("output", "raw", RAW - 1, "untracked")
UNTRACKED_QUERIES: Final = tuple(
    Rule(Chain("output", "raw", RAW), "notrack", destination=RESOLVER_ADDRESS, protocol=each, port=53)
    for each in ("tcp", "udp")
)
"""The fallback without nftables. Untracked queries skip Docker's NAT, wherever it inserts its rules."""


class Captured(Enum):
    """The server whose queries the worker takes."""

    NONE = auto()
    DOCKER = auto()
    PODMAN = auto()


def capture_rules(captured: Captured) -> RuleSet:
    chain, resolver = _BEFORE_RUNTIME, Dnat((RESOLVER_ADDRESS,), RESOLVER_PORT)
    renewals = (f"update @servers{n} {{ {ip} daddr timeout {CAPTURE_S}s }}" for n, ip in FAMILY.items())
    rules = [Rule(chain, "drop", protocol="udp", port=RENEWAL_PORT, mark=MARK, nft=each) for each in renewals]
    rules.append(Rule(chain, "accept", mark=MARK))
    for protocol in ("tcp", "udp"):
        rules.append(Rule(chain, resolver, protocol=protocol, port=53, nft="ip daddr @servers4"))
        # NAT cannot change the IP version. The client moves on to its next server. The state match turns on
        # connection tracking for IPv6, without which a NAT chain sees no packet.
        rules.append(
            Rule(chain, "reject", protocol=protocol, port=53, state="new", nft="ip6 daddr @servers6")
        )
    if captured is Captured.DOCKER:
        raw = _BEFORE_LOOKUPS
        rules += (Rule(raw, "accept", nft="oif != 1"), Rule(raw, "accept", mark=MARK))
        rules += stateless_redirect(raw, asked="ip daddr @servers4 ")
        # Once the capture has expired, the mark keeps the rules of lookups.py from taking the queries.
        expired = Rule(raw, SetMark(MARK, MARK), destination=RESOLVER_ADDRESS, port=53)
        rules += (expired._replace(protocol=each) for each in ("tcp", "udp"))
    sets = tuple(dynamic_set(f"servers{version}", f"ipv{version}_addr") for version in FAMILY)
    return RuleSet(TABLE, tuple(rules), sets, keep_table=True)
