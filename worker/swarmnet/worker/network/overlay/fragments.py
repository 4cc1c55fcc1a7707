"""Room for the IP fragments that the host keeps until their packet is complete.

What a task's own kernel cuts into fragments is complete at once, and takes no room for long. But with a raw
socket, a task can write fragments whose rest never comes. The program at the task's port tells which kind of
socket a packet is from (core/network/datapath/ebpf.py), and these rules see it before the host keeps it:

    whole frames, from a packet socket    no fragments: these frames could be padded to any size
    from a raw IP socket, as of ping      as many as fill a quarter of the room if none is ever complete
"""

from __future__ import annotations

from pathlib import Path
from typing import Final, NamedTuple

from swarmnet.core.network.datapath.ebpf import FROM_PACKET_SOCKET, FROM_RAW_SOCKET
from swarmnet.core.network.datapath.egress import EGRESS
from swarmnet.worker.network.firewall.firewall import Rules
from swarmnet.worker.network.nat.flows import SHARES

_SYSCTL: Final = Path("/proc/sys/net")
_USUAL_BYTES: Final = 4 << 20
_OVERHEAD_BYTES: Final = 1024
"""The kernel counts a fragment as at most twice its length, and this."""
_BEFORE_REASSEMBLY: Final = -450


class _Version(NamedTuple):
    """The words of nftables for an IP version, and the kernel's settings: its room, and how long it waits."""

    number: int
    source: str
    is_fragment: str
    room: str
    time: str
    usual_s: int


_VERSIONS: Final = (
    _Version(4, "ip saddr", "ip frag-off & 0x3fff != 0", "ipv4/ipfrag_high_thresh", "ipv4/ipfrag_time", 30),
    _Version(
        6,
        "ip6 saddr & ::ffff:ffff",  # the port of a task binds it to these bits alone
        "exthdr frag exists",
        "netfilter/nf_conntrack_frag6_high_thresh",
        "netfilter/nf_conntrack_frag6_timeout",
        60,
    ),
)


def fragment_rules() -> Rules:
    """The firewall's rules, for the room that this host has now."""
    sets = "".join(
        f"  set {unit}{each.number} {{ type ipv{each.number}_addr; size 65535; flags dynamic,timeout; }}\n"
        for each in _VERSIONS
        for unit in ("counted", "weighed")
    )
    return Rules(
        "swarmnet-fragments",
        f"{sets}  chain prerouting {{\n"
        f"    type filter hook prerouting priority {_BEFORE_REASSEMBLY}; policy accept;\n"
        f'    iifname != "{EGRESS}" accept\n'
        f"{''.join(map(_rules, _VERSIONS))}"
        f"    meta mark {{ {FROM_PACKET_SOCKET}, {FROM_RAW_SOCKET} }} meta mark set 0\n"
        "  }\n",
    )


def _rules(version: _Version) -> str:
    """Half of a task's share is for the number of fragments and half for their length. Of each, half may come
    at once, and half while the kernel waits for the first ones."""
    part = _setting(version.room, _USUAL_BYTES) // SHARES // 4
    kept_s = max(_setting(version.time, version.usual_s), 1)
    count, length = max(part // _OVERHEAD_BYTES, 1), max(part // 2, 1)
    limits = {
        "counted": f"{max(count * 60 // kept_s, 1)}/minute burst {count} packets",
        "weighed": f"{max(length // kept_s, 1)} bytes/second burst {length} bytes",
    }
    rules = [f"meta mark {FROM_PACKET_SOCKET} {version.is_fragment} drop"]
    for name, limit in limits.items():
        over = f"{{ {version.source} timeout {kept_s}s limit rate over {limit} }}"
        raw = f"meta mark {FROM_RAW_SOCKET} {version.is_fragment}"
        rules.append(f"{raw} update @{name}{version.number} {over} drop")
    return "".join(f"    {each}\n" for each in rules)


def _setting(name: str, usual: int) -> int:
    path = _SYSCTL / name
    return int(path.read_text()) if path.exists() else usual
