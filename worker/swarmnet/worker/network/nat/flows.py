"""Room in the host's table of connections, in which each flow of a task by the way out takes a place.

One task has a quarter of it. The kernel can count the flows of an address, but looks at all of them for each
new one. So it counts one of 64, chosen by chance; whose count is full opens no flow for a second.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from ipaddress import IPv4Network, IPv6Network, ip_network
from pathlib import Path
from typing import Final, TypeAlias

from swarmnet.core.network.datapath.egress import EGRESS
from swarmnet.worker.network.firewall.firewall import Rules

Network: TypeAlias = IPv4Network | IPv6Network

_TABLE: Final = Path("/proc/sys/net/netfilter/nf_conntrack_max")
_USUAL_TABLE: Final = 65536
"""The kernel's own choice on a small host; the file is there once connections are tracked."""
SHARES: Final = 4
SAMPLED: Final = 64
_OTHERS_BITS: Final = 96
"""The first bits of an IPv6 address. A task's port is bound only to those behind them: with others before,
the task has many addresses."""


def table_size() -> int:
    return int(_TABLE.read_text()) if _TABLE.exists() else _USUAL_TABLE


def flow_rules(subnets: Sequence[str]) -> Rules:
    """The firewall's rules for the subnets of the bridge."""
    most = max(table_size() // SHARES // SAMPLED, 1)
    networks = {each.version: each for each in map(ip_network, subnets)}
    sets = "".join(_SETS.format(version=version) for version in networks)
    rules = "".join(_nftables(each, most) for each in networks.values())
    hook = "    type filter hook prerouting priority mangle; policy accept;\n"
    iptables = {version: {"mangle": tuple(_iptables(each, most))} for version, each in networks.items()}
    return Rules(
        "swarmnet-flows",
        f"{sets}  chain prerouting {{\n{hook}{rules}  }}\n",
        iptables.get(4, {}),
        iptables.get(6, {}),
    )


_SETS: Final = """\
  set counted{version} {{ type ipv{version}_addr; size 65535; flags dynamic; }}
  set full{version} {{ type ipv{version}_addr; size 65535; flags dynamic,timeout; }}
"""


def _nftables(subnet: Network, most: int) -> str:
    version, source = subnet.version, "ip6 saddr" if subnet.version == 6 else "ip saddr"
    new = f'    iifname "{EGRESS}" ct state new'
    count = f"add @counted{version} {{ {source} ct count over {most} }}"
    return (
        f"{new} {source} != {_with_tasks(subnet)} drop\n"
        f"{new} {source} @full{version} drop\n"
        f"{new} numgen random mod {SAMPLED} 0 {count} add @full{version} {{ {source} timeout 1s }} drop\n"
    )


def _iptables(subnet: Network, most: int) -> Iterator[str]:
    new = f"-i {EGRESS} -m conntrack --ctstate NEW"
    bits = subnet.max_prefixlen
    mask = ip_network(f"{subnet.network_address}/{bits}").netmask.exploded
    full = f"--name swarmnet-full{subnet.version} --mask {mask} --rsource"
    chance = f"-m statistic --mode random --probability {1 / SAMPLED:.11f}"
    count = f"-m connlimit --connlimit-above {most} --connlimit-mask {bits} --connlimit-saddr"
    yield f"PREROUTING ! -s {_with_tasks(subnet)} {new} -j DROP"
    yield f"PREROUTING {new} -m recent --rcheck --seconds 1 {full} -j DROP"
    yield f"PREROUTING {new} {chance} {count} -m recent --set {full} -j DROP"


def _with_tasks(subnet: Network) -> str:
    """The part of the subnet that has the addresses of all tasks."""
    return str(subnet) if subnet.version == 4 else f"{subnet.network_address}/{_OTHERS_BITS}"
