"""UDP whose addresses are translated may be silent for hours, as it could be for ever if they were not.

By itself the kernel forgets a question after half a minute, and a conversation after two: an answer that
comes later gets lost, and a client that goes on may come to another task. These times are the host's, and
stay so for all others. Flows from and to tasks get a time of their own, by nftables.

Each flow takes a place in the kernel's table of connections meanwhile. So that there is room for others, no
more of those that begin within this time are kept for it than fill a quarter of the table, and on a host a
quarter of that for those to one port: a name server, say, has a new one for each question. Flows beyond that
are kept for the kernel's usual time.
"""

from __future__ import annotations

from socket import IPPROTO_UDP
from typing import Final

from swarmnet.core.limits import RESOLVER_ADDRESS
from swarmnet.core.network.datapath.egress import EGRESS
from swarmnet.worker.network.firewall.firewall import Rules
from swarmnet.worker.network.nat.flows import SHARES, table_size
from swarmnet.worker.network.netlink.conntrack import SILENT_H

TABLE: Final = "swarmnet-silence"
_UDP: Final = f"meta l4proto {IPPROTO_UDP:d}"
_TIME: Final = f"""\
  ct timeout silent {{
    protocol udp; policy = {{ unreplied : {SILENT_H * 3600}, replied : {SILENT_H * 3600} }};
  }}
"""
_PORTS: Final = "  set ports { type inet_service; size 65535; flags dynamic,timeout; }\n"


def host_rules() -> Rules:
    """The firewall's rules for what tasks begin, and for what is led to them."""
    all_ = _flows()
    to_port = f"add @ports {{ ct original proto-dst timeout {SILENT_H}h {_limit(all_ // SHARES)} }}"
    kept = f'{_UDP} {to_port} {_limit(all_)} ct timeout set "silent"'
    begun = _chain("prerouting", f'iifname "{EGRESS}" {kept}')
    led = _chain("postrouting", f'oifname "{EGRESS}" {kept}')
    return Rules(TABLE, f"{_TIME}{_PORTS}{begun}{led}", lasting=True)


def task_rules() -> str:
    """The table for a task's namespace: for all that it begins or leads on, but for questions for names."""
    questions = f"ct original ip daddr {RESOLVER_ADDRESS} accept"
    kept = f'{_UDP} {_limit(_flows())} ct timeout set "silent"'
    return f"table inet {TABLE} {{\n{_TIME}{_chain('postrouting', questions, kept)}}}\n"


def _chain(hook: str, *rules: str) -> str:
    """Only the first packet of a flow comes there."""
    priority = {"prerouting": -101, "postrouting": 99}[hook]
    lines = "".join(f"    {each}\n" for each in rules)
    return f"  chain {hook} {{\n    type nat hook {hook} priority {priority}; policy accept;\n{lines}  }}\n"


def _flows() -> int:
    """Half of them: so many may begin at once, and as many more until the first ones are forgotten."""
    return table_size() // SHARES // 2


def _limit(flows: int) -> str:
    return f"limit rate {max(flows // SILENT_H, 1)}/hour burst {max(flows, 1)} packets"
