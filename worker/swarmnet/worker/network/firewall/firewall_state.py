"""Whether a firewall's rules changed, asked of the kernel: to list them takes a process for each command.

nftables counts its transactions (NFT_MSG_GETGEN of linux/netfilter/nf_tables.h), those of iptables-nft too.
Of iptables-legacy the tables themselves are read (IPT_SO_GET_ENTRIES of linux/netfilter_ipv4/ip_tables.h and
its IPv6 twin), and looked at without their counters.
"""

from __future__ import annotations

import errno
from contextlib import closing
from hashlib import sha256
from typing import Final

from swarmnet.worker.network.firewall import xtables
from swarmnet.worker.network.netlink.netlink import NETLINK_NETFILTER, Netlink

_GET_GENERATION: Final = 10 << 8 | 16
_NO_NFTABLES: Final = (errno.EPROTONOSUPPORT, errno.EINVAL)


def firewall_state() -> str:
    """A digest of all rules in the calling thread's network namespace: it changes with any rule. OSError."""
    seen = sha256(_generation())
    for family in (xtables.IPV4, xtables.IPV6):
        for name in family.used_tables():
            seen.update(name.encode())
            for entry in family.entries(name):
                seen.update(entry[: family.volatile.start] + entry[family.volatile.stop :])
    return seen.hexdigest()


def _generation() -> bytes:
    try:
        with closing(Netlink(NETLINK_NETFILTER)) as netlink:
            return b"".join(netlink.ask(_GET_GENERATION, bytes(4)))
    except OSError as error:
        if error.errno not in _NO_NFTABLES:
            raise
        return b""
