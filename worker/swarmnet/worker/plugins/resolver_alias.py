"""Further addresses of a container's resolver, one for each interface.

`podman network disconnect` deletes a network's name server from resolv.conf, even if another has the same.
"""

from __future__ import annotations

import re
from binascii import crc_hqx
from ipaddress import IPv4Network
from typing import Final

import structlog

from swarmnet.core.limits import RESOLVER_ADDRESS, RESOLVER_PORT
from swarmnet.core.network.firewall.model import DSTNAT, Chain, Dnat, Rule, RuleSet
from swarmnet.core.network.firewall.nftables import transaction
from swarmnet.worker.network.firewall import libnftables
from swarmnet.worker.network.overlay.namespaces import in_namespace_at

log = structlog.get_logger()

_ALIASES: Final = IPv4Network("127.11.0.0/16")


def add_alias(namespace: str, interface: str, container_id: str) -> str:
    """Return an interface's own resolver address, or the common one if the kernel cannot redirect it.

    It depends only on the interface's name, because `podman network reload` does not rewrite resolv.conf.
    """
    if interface == "eth0":  # spares a container with one network the connection tracking
        return RESOLVER_ADDRESS
    chain, resolver = Chain("output", "nat", DSTNAT), Dnat((RESOLVER_ADDRESS,), RESOLVER_PORT)
    rules = (Rule(chain, resolver, destination=str(_ALIASES), protocol=e, port=53) for e in ("tcp", "udp"))
    try:
        with in_namespace_at(namespace):
            libnftables.run(transaction(RuleSet("swarmnet-resolver", tuple(rules), keep_table=True)))
    except OSError as error:
        log.warning("failed to share DNS with a container's runtime", task=container_id, error=str(error))
        return RESOLVER_ADDRESS
    numbered = re.fullmatch(r"eth([0-9]{1,4})", interface)
    return str(_ALIASES[int(numbered[1]) if numbered else crc_hqx(interface.encode(), 0)])
