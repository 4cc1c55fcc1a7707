"""The egress gate: two classic BPF filters on the egress bridge, which no firewall command can remove.

    to sandboxes     pass only packets marked ADMITTED, ARP and neighbour discovery
    from sandboxes   pass everything except UDP to the VXLAN port of plain networks

The rule set that filters egress traffic also sets the mark. If it is flushed, nothing is marked, so no packet
or reply reaches a sandbox. VXLAN can do harm without a reply, so it has its own check.
"""

from functools import cache
from typing import Final

from swarmnet.core.limits import PLAIN_VXLAN_PORT
from swarmnet.core.network.datapath import headers as at
from swarmnet.core.network.datapath.frames import (
    AND,
    BYTE,
    EQUAL,
    HALF,
    HALF_AT_X,
    INSTRUCTION,
    VERDICTS,
    WORD,
    Step,
    assemble,
)
from swarmnet.core.network.datapath.matching import find_transport
from swarmnet.core.network.datapath.ports import closed_vxlan_ports

ADMITTED: Final = 0x55
REPLY_MARKS: Final = range(ADMITTED + 1, 0x80)
"""The marks that select source routing for replies of published ports. Amazon's CNI plugin uses 0x80."""
MARK_MASK: Final = 0xFF
"""The mask excludes the bits that Kubernetes, Calico and Tailscale use."""
_MARK: Final = 0xFFFFF014
"""SKF_AD_OFF + SKF_AD_MARK of linux/filter.h."""

TO_SANDBOXES: Final = assemble(
    (
        Step(WORD, _MARK),
        Step(AND, MARK_MASK),
        Step(EQUAL, ADMITTED, "pass"),
        Step(HALF, at.TYPE),
        Step(EQUAL, at.ARP, "pass"),
        Step(EQUAL, at.IPV6, no="drop"),
        Step(BYTE, at.IPV6_NEXT),
        Step(EQUAL, at.ICMPV6, no="drop"),
        Step(BYTE, at.IPV6_HOPS),
        Step(EQUAL, 255, "pass", "drop"),  # a forwarded packet has a lower hop limit
        *VERDICTS,
    )
)


@cache
def from_sandboxes(vxlan_port: int) -> bytes:
    """Return the filter for packets from sandboxes, in a swarm whose plain networks use `vxlan_port`."""
    return assemble(
        (
            *find_transport(),
            Step(EQUAL, at.UDP, no="pass"),
            Step(HALF_AT_X, at.IP + at.TO_PORT),
            *(Step(EQUAL, each, "drop") for each in closed_vxlan_ports(vxlan_port)),
            *VERDICTS,
        )
    )


def vxlan_port_of(code: bytes) -> int:
    """Return the port for which `from_sandboxes` made a filter, or the default for any other filter.

    >>> vxlan_port_of(from_sandboxes(7789)), vxlan_port_of(TO_SANDBOXES), vxlan_port_of(b"")
    (7789, 4789, 4789)
    """
    compared: list[int] = [each[-1] for each in INSTRUCTION.iter_unpack(code) if each[0] == EQUAL]
    return compared[-1] if compared and code == from_sandboxes(compared[-1]) else PLAIN_VXLAN_PORT
