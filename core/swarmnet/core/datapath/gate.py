"""The egress gate: two classic BPF programs at the bridge `sn-egress`, which no firewall command removes.

    to tasks     only packets that carry the mark ADMITTED, and ARP and neighbour discovery
    from tasks   everything but UDP to the VXLAN port of plain networks

The rule set that filters egress traffic also sets the mark. If that rule set is flushed, nothing is marked:
nothing reaches a task, and no connection that a task opens gets an answer. VXLAN needs no answer to do harm,
so it has a check of its own.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final

from swarmnet.core.datapath import headers as at
from swarmnet.core.datapath.frames import (
    ADD,
    ADD_X,
    AND,
    ANY_BIT,
    BYTE,
    BYTE_AT_X,
    EQUAL,
    GO_TO,
    HALF,
    HALF_AT_X,
    IPV4_LENGTH_TO_X,
    RECALL_X,
    SET_X,
    SHIFT,
    STORE,
    VERDICTS,
    WORD,
    Line,
    Step,
    assembled,
)
from swarmnet.core.limits import PLAIN_VXLAN_PORT

ADMITTED: Final = 0x55
MARK_MASK: Final = 0xFF
"""The mark leaves alone the bits that Kubernetes, Calico and Tailscale use."""
_MARK: Final = 0xFFFFF014
"""SKF_AD_OFF + SKF_AD_MARK of linux/filter.h."""
_MAX_EXTENSIONS: Final = 4
"""IPv6 packets with more extension headers are dropped: classic BPF has no loops."""

TO_TASKS: Final = assembled(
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


def _skip_extension(number: int) -> Iterator[Line]:
    """Go to "udp" or "pass", or step over one IPv6 extension header.

    Before and after, A holds the type of a header and X its offset from the start of the IP packet.
    """
    options, skip = f"options {number}", f"skip {number}"
    yield Step(EQUAL, at.UDP, "udp")
    yield from (Step(EQUAL, kind, options) for kind in at.IPV6_OPTIONS)
    yield from (
        Step(EQUAL, at.IPV6_FRAGMENT, no="pass"),
        Step(HALF_AT_X, at.IP + 2),
        Step(ANY_BIT, at.IPV6_FRAGMENT_OFFSET, "pass"),
        Step(AND, 0),
        Step(GO_TO, yes=skip),
        options,
        Step(BYTE_AT_X, at.IP + 1),
        skip,
        Step(ADD, 1),  # the length counts units of 8 bytes, without the first one
        Step(SHIFT, 3),
        Step(ADD_X),
        Step(STORE, 0),
        Step(BYTE_AT_X, at.IP),
        Step(RECALL_X, 0),
    )


FROM_TASKS: Final = assembled(
    (
        Step(HALF, at.TYPE),
        Step(EQUAL, at.IPV6, "ipv6"),
        Step(EQUAL, at.IPV4, no="pass"),
        Step(HALF, at.IPV4_FRAGMENT),
        Step(ANY_BIT, at.IPV4_FRAGMENT_OFFSET, "pass"),  # useless without the first fragment
        Step(IPV4_LENGTH_TO_X, at.IP),
        Step(BYTE, at.IPV4_PROTOCOL),
        Step(EQUAL, at.UDP, "udp", "pass"),
        "ipv6",
        Step(SET_X, at.IPV6_BYTES),
        Step(BYTE, at.IPV6_NEXT),
        *(line for number in range(_MAX_EXTENSIONS + 1) for line in _skip_extension(number)),
        Step(GO_TO, yes="drop"),
        "udp",
        Step(HALF_AT_X, at.IP + at.TO_PORT),
        Step(EQUAL, PLAIN_VXLAN_PORT, "drop"),
        *VERDICTS,
    )
)
