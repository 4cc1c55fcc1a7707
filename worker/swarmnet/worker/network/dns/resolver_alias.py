"""Further addresses of a container's resolver, one for each interface.

`podman network disconnect` deletes a network's name server from resolv.conf, even if another has the same.
"""

import re
from binascii import crc_hqx
from functools import cache
from ipaddress import IPv4Network
from typing import Final

import structlog

from swarmnet.core.limits import RESOLVER_ADDRESS, RESOLVER_PORT
from swarmnet.core.network.firewall.lookups import ALIASES
from swarmnet.core.network.firewall.model import DSTNAT, Chain, Dnat, Rule, RuleSet
from swarmnet.core.network.firewall.nftables import transaction
from swarmnet.core.network.leases import Adapter
from swarmnet.worker.network.firewall.namespace_tables import FixedTable, refusal_of

log = structlog.get_logger()

_ALIASES: Final = IPv4Network(ALIASES)


def needs_alias(adapter: Adapter, interface: str) -> bool:
    """Report whether a lease gets an alias. eth0 has none, which spares it the connection tracking."""
    return adapter.deletes_resolvers and interface != "eth0"


@cache
def alias_table() -> FixedTable | None:
    """Return the table that redirects all aliases, or None if this kernel cannot do that."""
    chain, resolver = Chain("output", "nat", DSTNAT), Dnat((RESOLVER_ADDRESS,), RESOLVER_PORT)
    rules = (Rule(chain, resolver, destination=str(_ALIASES), protocol=e, port=53) for e in ("tcp", "udp"))
    table = FixedTable("resolver alias", RuleSet("swarmnet-resolver", tuple(rules), keep_table=True))
    if reason := refusal_of([transaction(table.rules)]):
        log.warning("a container's networks cannot have their own resolver addresses", reason=reason)
    return None if reason else table


def resolver_of(adapter: Adapter, interface: str) -> str:
    """Return the resolver address of a lease's interface.

    It depends only on the interface's name, because `podman network reload` does not rewrite resolv.conf.
    """
    if not (needs_alias(adapter, interface) and alias_table()):
        return RESOLVER_ADDRESS
    numbered = re.fullmatch(r"eth([0-9]{1,4})", interface)
    return str(_ALIASES[int(numbered[1]) if numbered else crc_hqx(interface.encode(), 0)])
