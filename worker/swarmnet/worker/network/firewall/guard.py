"""The second guard: a firewall's rules that drop the encrypted networks' packets in clear, each way.

It covers the whole port range, is put in once when the worker starts, and knows nothing of keys, peers or
networks. XFRM's own guards (core/network/datapath/xfrm.py) stand beside it: flushing one table opens no
network.

The ports are also those that other programs' answers go to, as clients choose theirs anywhere. So a packet
counts only if it begins as VXLAN does (RFC 7348, section 5): the kernel's device takes no others.

And no user of this host may send such a packet, or XFRM would seal it as the host's own. Root may: to verify
encryption, the worker does.
"""

from __future__ import annotations

from typing import Final

import structlog

from swarmnet.core.limits import ENCRYPTED_PORT_FIRST, ENCRYPTED_PORT_LAST
from swarmnet.worker.network.firewall.firewall import Firewall, Rules, install

log = structlog.get_logger()

_VXLAN: Final = 0x08000000
_PAYLOAD_AT: Final = 0xFFFFF034
"""SKF_AD_OFF + SKF_AD_PAY_OFFSET of linux/filter.h: where the payload begins, whatever the IP headers."""
_PROGRAM: Final = (
    (0x20, 0, 0, _PAYLOAD_AT),
    (0x07, 0, 0, 0),  # go there
    (0x40, 0, 0, 0),  # load a word
    (0x15, 0, 1, _VXLAN),
    (0x06, 0, 0, 1),
    (0x06, 0, 0, 0),
)
"""A program of classic BPF, as linux/bpf_common.h has it."""

_NFT_PACKETS: Final = f"udp dport {ENCRYPTED_PORT_FIRST}-{ENCRYPTED_PORT_LAST} @th,64,32 {_VXLAN:#x}"
_NFTABLES: Final = f"""\
  chain output {{
    type filter hook output priority mangle; policy accept;
    {_NFT_PACKETS} rt ipsec missing counter drop
    {_NFT_PACKETS} meta skuid != 0 counter drop
  }}
  chain input {{
    type filter hook input priority mangle; policy accept;
    {_NFT_PACKETS} meta ipsec missing counter drop
  }}
"""
_PORTS: Final = f"-p udp -m udp --dport {ENCRYPTED_PORT_FIRST}:{ENCRYPTED_PORT_LAST}"
_CODE: Final = ",".join([str(len(_PROGRAM)), *(" ".join(map(str, each)) for each in _PROGRAM)])


def _in_clear(looks: str = "") -> tuple[str, str]:
    """`looks` comes last: it takes longest, and no packet that is encrypted gets there."""
    return (
        f"INPUT {_PORTS} -m policy --dir in --pol none{looks} -j DROP",
        f"OUTPUT {_PORTS} -m policy --dir out --pol none{looks} -j DROP",
    )


_IS_VXLAN: Final = f' -m bpf --bytecode "{_CODE}"'
_RULES: Final = {
    "filter": (
        *_in_clear(_IS_VXLAN),
        f"OUTPUT {_PORTS} -m owner --uid-owner 1-4294967294{_IS_VXLAN} -j DROP",
    )
}
GUARD: Final = Rules("swarmnet", _NFTABLES, _RULES, _RULES, former=_in_clear(), lasting=True)
GUARD_OF_PORTS: Final = Rules("swarmnet", iptables={"filter": _in_clear()}, ip6tables={"filter": _in_clear()})
"""The guard where iptables cannot look into a packet: it drops whatever comes to these ports in clear,
and cannot tell whose packets XFRM seals."""

_OURS: Final = "--pol ipsec --mode transport"
"""Others' VPNs are tunnels: what comes through them is for the host's firewall to decide."""
ARRIVALS: Final = Rules(
    "swarmnet-arrivals",
    iptables={"filter": (arrived := (f"INPUT {_PORTS} -m policy --dir in {_OURS} -j ACCEPT",))},
    ip6tables={"filter": arrived},
    last=(f"OUTPUT {_PORTS} -m policy --dir out {_OURS} -j ACCEPT",),
)
"""A firewall sees what came as ESP once more when it is decrypted, and what leaves as ESP before that is
encrypted. One that drops what it does not know would drop all packets of encrypted networks. The rule for
what leaves is behind the guard's for users."""


async def install_guard() -> Firewall:
    """Puts in the best guard that this host can have. NotSupportedHere if it can have none."""
    guard = await install(GUARD, GUARD_OF_PORTS)
    if guard.rules is GUARD_OF_PORTS:
        log.warning(
            "users of this host can send to encrypted networks as if they were tasks",
            reason=f"{guard.name} has no rules for them here: that takes nftables, or xt_bpf and xt_owner",
        )
    return guard
