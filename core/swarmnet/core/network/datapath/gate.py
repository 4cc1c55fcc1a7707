"""The egress gate: two classic BPF programs at the bridge `sn-egress`, which no firewall command removes.

    to tasks     only packets that carry the mark ADMITTED, and ARP and neighbour discovery
    from tasks   everything but UDP to the VXLAN port of plain networks

The rule set that filters egress traffic also sets the mark. If that rule set is flushed, nothing is marked:
nothing reaches a task, and no connection that a task opens gets an answer. VXLAN needs no answer to do harm,
so it has a check of its own.
"""

from __future__ import annotations

from typing import Final

from swarmnet.core.limits import PLAIN_VXLAN_PORT
from swarmnet.core.network.datapath import headers as at
from swarmnet.core.network.datapath.frames import (
    AND,
    BYTE,
    EQUAL,
    HALF,
    HALF_AT_X,
    VERDICTS,
    WORD,
    Step,
    assemble,
)
from swarmnet.core.network.datapath.matching import find_transport

ADMITTED: Final = 0x55
MARK_MASK: Final = 0xFF
"""The mark leaves alone the bits that Kubernetes, Calico and Tailscale use."""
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
        Step(EQUAL, 255, "pass", "drop"),  # a forwarded packet has fewer hops left
        *VERDICTS,
    )
)

FROM_SANDBOXES: Final = assemble(
    (
        *find_transport(),
        Step(EQUAL, at.UDP, no="pass"),
        Step(HALF_AT_X, at.IP + at.TO_PORT),
        Step(EQUAL, PLAIN_VXLAN_PORT, "drop"),
        *VERDICTS,
    )
)
