"""Room among the host's ports towards each address outside, of which each flow of a task takes one.

To one port of one address the host can have as many connections as it has ports. Its table of connections is
often larger than that: so a task's share of that table is no bound here, and it has a quarter of the ports.
As in flows.py, one new flow of 64 is counted, but all of the few from ports below 1024.

iptables cannot count by both ends: this is by nftables alone.
"""

from __future__ import annotations

from socket import IPPROTO_ICMP, IPPROTO_ICMPV6, IPPROTO_TCP, IPPROTO_UDP
from typing import Final

from swarmnet.core.network.datapath.egress import EGRESS
from swarmnet.worker.network.firewall.firewall import Rules
from swarmnet.worker.network.nat.flows import SAMPLED, SHARES

_PORTS: Final = 65536 - 1024
"""Those that address translation chooses from."""
_RESERVED: Final = 1024 - 600
"""For what comes from a port below 1024, as servers of NFS want it, translation has only these."""
_SERVICES: Final = (
    (f"{{ {IPPROTO_TCP:d}, {IPPROTO_UDP:d} }}", "th dport"),
    (f"{{ {IPPROTO_ICMP:d}, {IPPROTO_ICMPV6:d} }}", "th sport"),
)
"""Where a packet says what it is for. ICMP has its type there, and a number in place of the sender's port."""


def port_share_rules(ports: int = _PORTS) -> Rules:
    """The firewall's rules, if there are so many ports."""
    most = max(ports // SHARES // SAMPLED, 1)
    versions = ((4, "ip"), (6, "ip6"))
    sets = "".join(_SETS.format(version=version) for version, _ in versions)
    rules = "".join(_reserved(*each) + _sampled(*each, most) for each in versions)
    return Rules("swarmnet-port-shares", f"{sets}{_CHAIN}{rules}  }}\n")


_SETS: Final = """\
  set counted{version} {{
    type ipv{version}_addr . ipv{version}_addr . inet_proto . inet_service; size 65535; flags dynamic;
  }}
  set reserved{version} {{
    type ipv{version}_addr . ipv{version}_addr . inet_proto . inet_service; size 65535; flags dynamic;
  }}
  set full{version} {{
    type ipv{version}_addr . ipv{version}_addr . inet_proto . inet_service; size 65535; flags dynamic,timeout;
  }}
"""
_CHAIN: Final = f"""\
  chain prerouting {{
    type filter hook prerouting priority mangle; policy accept;
    iifname != "{EGRESS}" accept
    ct state != new accept
"""


def _flow(ip: str, service: str) -> str:
    return f"{ip} saddr . {ip} daddr . meta l4proto . {service}"


def _reserved(version: int, ip: str) -> str:
    protocols, service = _SERVICES[0]
    count = f"{{ {_flow(ip, service)} ct count over {_RESERVED // SHARES} }}"
    return f"    meta l4proto {protocols} th sport < 1024 add @reserved{version} {count} drop\n"


def _sampled(version: int, ip: str, most: int) -> str:
    rules = ""
    for protocols, service in _SERVICES:
        flow = _flow(ip, service)
        count = f"add @counted{version} {{ {flow} ct count over {most} }}"
        rules += (
            f"    meta l4proto {protocols} {flow} @full{version} drop\n"
            f"    meta l4proto {protocols} numgen random mod {SAMPLED} 0 {count}"
            f" add @full{version} {{ {flow} timeout 1s }} drop\n"
        )
    return rules
