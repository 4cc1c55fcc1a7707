"""The sizes of the kernel's shared tables, from which the quota rules are derived."""

from __future__ import annotations

from pathlib import Path

from swarmnet.core.network.firewall.quotas import Reassembly


def conntrack_table_size() -> int:
    return _sysctl("netfilter/nf_conntrack_max", 65536)


def reassembly_limits() -> dict[int, Reassembly]:
    """Return the kernel's limits for the reassembly of IP fragments, by IP version."""
    ipv6 = "netfilter/nf_conntrack_frag6"
    return {
        4: Reassembly(_sysctl("ipv4/ipfrag_high_thresh", 4 << 20), _sysctl("ipv4/ipfrag_time", 30)),
        6: Reassembly(_sysctl(f"{ipv6}_high_thresh", 4 << 20), _sysctl(f"{ipv6}_timeout", 60)),
    }


def _sysctl(name: str, default: int) -> int:
    """Return a setting under net/, or the kernel's `default` while its module is not loaded."""
    path = Path("/proc/sys/net", name)
    return int(path.read_text()) if path.exists() else default
