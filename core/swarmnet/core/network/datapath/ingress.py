"""Filters of the ingress network: only the routing mesh can reach a container there, on published ports.

    VXLAN device       accepts frames from a mesh sandbox or for this node's, and path probes
    a sandbox's port   is isolated from the other ports, and delivers only what `port_filter` passes
    a mesh sandbox     forwards no connection that starts on the ingress network (firewall/balancer.py)

The receiving node enforces this, whichever release the sender runs. The filters are classic BPF and work with
any firewall.
"""

from collections.abc import Collection, Iterable, Iterator
from functools import lru_cache
from typing import Final

from swarmnet.core.network.datapath import headers as at
from swarmnet.core.network.datapath.frames import (
    ANY_BIT,
    AT_LEAST,
    BYTE,
    BYTE_AT_X,
    DROP,
    EQUAL,
    GO_TO,
    HALF,
    HALF_AT_X,
    PASS,
    RETURN,
    VERDICTS,
    WORD,
    Line,
    Step,
    address_in,
    assemble,
)
from swarmnet.core.network.datapath.headers import GROUP_MAC
from swarmnet.core.network.datapath.matching import find_transport, pass_if_among

MAX_MESH_TASKS: Final = 3000
"""The most senders that the tunnel's filter can list: a classic program has at most 4,096 instructions."""
_ICMP_ERRORS: Final = (3, 11, 12)
_FIRST_ICMPV6_QUERY, _SOLICITATION, _ADVERTISEMENT = 128, 135, 136


@lru_cache(maxsize=4)
def tunnel_filter(local: frozenset[str], remote: frozenset[str]) -> bytes:
    """Return the filter for frames from other nodes, given the local and remote routing mesh MACs.

    With more than MAX_MESH_TASKS remote MACs it passes every sender, and only the ports' filters apply.
    """
    if len(remote) > MAX_MESH_TASKS:
        return assemble([Step(RETURN, PASS)])
    return assemble(
        (
            Step(WORD, at.TO_MAC_ADDRESS),
            *pass_if_among(map(address_in, local), "receiver"),
            Step(WORD, at.MAC_ADDRESS),
            *pass_if_among(map(address_in, remote), "sender"),
            Step(HALF, 0),
            Step(EQUAL, int.from_bytes(GROUP_MAC[:2]), no="drop"),
            Step(WORD, at.TO_MAC_ADDRESS),
            Step(EQUAL, int.from_bytes(GROUP_MAC[2:]), no="drop"),
            *VERDICTS,
        )
    )


@lru_cache(maxsize=256)
def port_filter(ports: Collection[tuple[str, int]]) -> bytes:
    """Return the filter for frames to a sandbox that publishes these (protocol, port) pairs.

    ICMP errors and neighbour discovery also pass. So do TCP segments without SYN, which lets open connections
    finish after a port is unpublished.
    """
    return assemble(port_filter_lines(ports, discovery="pass"))


def port_filter_lines(ports: Collection[tuple[str, int]], *, discovery: str) -> tuple[Line, ...]:
    """Return the instructions of `port_filter`. `discovery` is the verdict on neighbour discovery."""
    return (
        *find_transport(),
        Step(EQUAL, at.UDP, "udp"),
        Step(EQUAL, at.TCP, "tcp"),
        Step(EQUAL, at.ICMPV6, "icmpv6"),
        Step(EQUAL, at.ICMP, no="drop"),
        Step(BYTE_AT_X, at.IP),
        *(Step(EQUAL, kind, "pass") for kind in _ICMP_ERRORS),
        Step(GO_TO, yes="drop"),
        "icmpv6",
        Step(BYTE_AT_X, at.IP),
        Step(AT_LEAST, _FIRST_ICMPV6_QUERY, no="pass"),
        Step(EQUAL, _SOLICITATION, discovery),
        Step(EQUAL, _ADVERTISEMENT, discovery, "drop"),
        "udp",
        Step(GO_TO, yes="udp port"),
        "tcp",
        *_if_fragment("tcp port"),  # the flags could be in the next fragment
        Step(BYTE_AT_X, at.IP + at.TCP_FLAGS),
        Step(ANY_BIT, at.SYN, "tcp port"),
        *VERDICTS,
        *_published("tcp", ports),
        *_published("udp", ports),
    )


def _if_fragment(label: str) -> Iterator[Line]:
    """Yield instructions that jump to `label` if a TCP packet may be a first fragment."""
    yield from (
        Step(HALF, at.TYPE),
        Step(EQUAL, at.IPV4, "tcp in ipv4"),
        Step(BYTE, at.IPV6_NEXT),
        Step(EQUAL, at.TCP, "whole", label),
        "tcp in ipv4",
        Step(HALF, at.IPV4_FRAGMENT),
        Step(ANY_BIT, at.IPV4_MORE_FRAGMENTS, label),
        "whole",
    )


def _published(protocol: str, ports: Iterable[tuple[str, int]]) -> Iterator[Line]:
    yield from (f"{protocol} port", Step(HALF_AT_X, at.IP + at.TO_PORT))
    yield from pass_if_among((number for each, number in ports if each == protocol), protocol)
    yield Step(RETURN, DROP)
