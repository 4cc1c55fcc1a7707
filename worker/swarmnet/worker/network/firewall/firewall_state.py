"""Cheap detection of changes to firewall rules, without running a command to list them.

nftables counts its transactions, including those of iptables-nft (NFT_MSG_GETGEN of
linux/netfilter/nf_tables.h). The tables of iptables-legacy are read and hashed without their counters.
"""

import errno
from contextlib import closing
from hashlib import sha256
from typing import Final

from swarmnet.worker.network.firewall import xtables
from swarmnet.worker.network.netlink.netlink import NETLINK_NETFILTER, Netlink

_GET_GENERATION: Final = 10 << 8 | 16
_NO_NFTABLES: Final = (errno.EPROTONOSUPPORT, errno.EINVAL)


def firewall_state() -> str:
    """Return a digest that changes with any firewall rule in this thread's namespace. Raise OSError."""
    digest = sha256(_generation())
    for family in (xtables.IPV4, xtables.IPV6):
        for name in family.used_tables():
            digest.update(name.encode())
            digest.update(b"".join(family.content(name)))
    return digest.hexdigest()


def _generation() -> bytes:
    try:
        with closing(Netlink(NETLINK_NETFILTER)) as netlink:
            return b"".join(netlink.ask(_GET_GENERATION, bytes(4)))
    except OSError as error:
        if error.errno not in _NO_NFTABLES:
            raise
        return b""
