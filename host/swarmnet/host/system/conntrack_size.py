"""The sysctls for the size of the conntrack table. Only the machine's own namespace may write them."""

import os
from pathlib import Path
from typing import Final

from swarmnet.core.network.firewall.conntrack_table import Size, wanted_size

SYSCTL: Final = Path("/proc/sys")
_NAMES: Final = ("net.netfilter.nf_conntrack_max", "net.netfilter.nf_conntrack_buckets")


def path_of(name: str) -> Path:
    return SYSCTL / name.replace(".", "/")


def too_small() -> dict[str, int]:
    """Return the sysctls to raise for this host's memory, with their values. None exist without conntrack."""
    try:
        found = Size(*(int(path_of(each).read_text()) for each in _NAMES))
    except FileNotFoundError:
        return {}
    wanted = wanted_size(found, os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE"))
    return {name: value for name, value, old in zip(_NAMES, wanted, found, strict=True) if value != old}
