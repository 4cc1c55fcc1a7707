"""Which frames may reach a task at its port, as a program of classic BPF (linux/bpf_common.h).

A MAC of ours is 02:42 and the last four bytes of its owner's IP address, so the program needs no table. That
the MAC is at the port where its frames come in is the bridge's and the VXLAN device's own matter; this ties
the IP address to the MAC:

    IPv4    the source address is the MAC's
    IPv6    likewise; of neighbour discovery (RFC 4861) only solicitations, and advertisements of that
            address, and both only within a network
    ARP     the sender's MAC and address are the frame's own
    else    dropped: what has VLAN tags, for one, could be any of these

At the way out (egress.py) it stands where a task's frames come in: there it drops whatever has not the task's
own MAC as well, and packets to the subnets of its networks.
A frame that is too short for what it says to be passes, and ends in the receiver's checks.
"""

from __future__ import annotations

import struct
from collections.abc import Iterable, Iterator
from functools import lru_cache
from ipaddress import IPv4Network, IPv6Network, ip_network
from typing import Final, NamedTuple, TypeAlias, TypeVar

from swarmnet.core.network.datapath.headers import (
    ARP,
    ICMPV6,
    IPV4,
    IPV6,
    IPV6_HOPS,
    IPV6_NEXT,
    MAC_ADDRESS,
    SOURCE_MAC,
    TCP,
    TYPE,
    UDP,
)

INSTRUCTION: Final = struct.Struct("=HBBI")
"""Operation, instructions to skip if true, if false, operand."""
PASS: Final = 0xFFFFFFFF
DROP: Final = 2
"""TC_ACT_UNSPEC and TC_ACT_SHOT of linux/pkt_cls.h."""

BYTE, HALF, WORD, TO_X, AND = 0x30, 0x28, 0x20, 0x07, 0x54
GO_TO, EQUAL, EQUAL_X, ABOVE, AT_LEAST, RETURN = 0x05, 0x15, 0x1D, 0x25, 0x35, 0x06
BYTE_AT_X, HALF_AT_X, SET_X, IPV4_LENGTH_TO_X, STORE, RECALL_X = 0x50, 0x48, 0x01, 0xB1, 0x02, 0x61
ADD, ADD_X, SHIFT, ANY_BIT = 0x04, 0x0C, 0x64, 0x45
"""ebpf.py cannot translate the operations of the last two lines."""

_OURS: Final = 0x0242
_SOLICITATION, _ADVERTISEMENT = 135, 136
_FIRST_ND, _LAST_ND = 133, 137
_ND_BYTES: Final = 24
_ARP_MAC, _ARP_MAC_ADDRESS, _ARP_IP = 22, 24, 28
_IPV4_SOURCE, _IPV4_TO = 26, 30
_IPV6_LENGTH, _IPV6_SOURCE, _IPV6_TO = 18, 34, 38
_ND_TYPE, _ND_TARGET, _ND_OPTION, _ND_MAC, _ND_MAC_ADDRESS = 54, 74, 78, 80, 82
"""Offsets in a frame, in bytes. Of IPv6 addresses only the last four bytes are compared, except for the
destination."""


class Step(NamedTuple):
    """An instruction. `yes` and `no` name the labels to go on at; empty: at the next one."""

    operation: int
    operand: int = 0
    yes: str = ""
    no: str = ""


StepT = TypeVar("StepT", bound=tuple[object, ...])
Line: TypeAlias = Step | str
"""A string labels what follows."""
VERDICTS: Final[tuple[Line, ...]] = ("pass", Step(RETURN, PASS), "drop", Step(RETURN, DROP))
"""The end of every program."""


def _is_the_macs(at: int) -> tuple[Step, ...]:
    """Drop the frame unless its source MAC is made of the four bytes there."""
    return Step(WORD, at), Step(TO_X), Step(WORD, MAC_ADDRESS), Step(EQUAL_X, no="drop")


OWNER: Final = "owner"
"""The label of the step that compares with the owner's MAC."""


def lines(blocked: tuple[str, ...], owner: str = "", *, legacy: bool = False) -> tuple[Line, ...]:
    """The program; nothing may go to the subnets that are `blocked`, or come from another MAC than the `owner`
    if there is one. `legacy`: the program of release 0.1.0."""
    subnets = [ip_network(each) for each in blocked]
    return (
        Step(HALF, SOURCE_MAC),
        Step(EQUAL, _OURS, no="drop"),
        *_only(owner),
        Step(HALF, TYPE),
        Step(EQUAL, IPV4, "ipv4"),
        Step(EQUAL, IPV6, "ipv6"),
        Step(EQUAL, ARP, no="drop"),
        Step(HALF, _ARP_MAC),
        Step(EQUAL, _OURS, no="drop"),
        *_is_the_macs(_ARP_MAC_ADDRESS),
        *_is_the_macs(_ARP_IP),
        Step(GO_TO, yes="pass"),
        "ipv4",
        *_is_the_macs(_IPV4_SOURCE),
        *_bar(each for each in subnets if isinstance(each, IPv4Network)),
        Step(GO_TO, yes="pass"),
        "ipv6",
        *_is_the_macs(_IPV6_SOURCE),
        *_bar(each for each in subnets if isinstance(each, IPv6Network)),
        *_discovery(legacy=legacy),
        *VERDICTS,
    )


def _only(owner: str) -> Iterator[Line]:
    if owner:
        yield from (Step(WORD, MAC_ADDRESS), OWNER, Step(EQUAL, address_in(owner), no="drop"))


def address_in(mac: str) -> int:
    """The last four bytes of a MAC, as a number."""
    return int(mac.replace(":", "")[4:], 16)


_DISCOVERY: Final[tuple[Line, ...]] = (
    # Neighbour discovery counts only with 255 hops left. Such a packet must not hide it behind other headers.
    Step(BYTE, IPV6_HOPS),
    Step(EQUAL, 255, no="pass"),
    Step(BYTE, IPV6_NEXT),
    Step(EQUAL, TCP, "pass"),
    Step(EQUAL, UDP, "pass"),
    Step(EQUAL, ICMPV6, no="drop"),
    Step(BYTE, _ND_TYPE),
    Step(AT_LEAST, _FIRST_ND, no="pass"),
    Step(ABOVE, _LAST_ND, "pass"),
    Step(EQUAL, _SOLICITATION, "option"),
    Step(EQUAL, _ADVERTISEMENT, no="drop"),
    *_is_the_macs(_ND_TARGET),
    "option",
    # None, or the one that says the sender's MAC: 1 or 2, and one unit of 8 bytes long.
    Step(HALF, _IPV6_LENGTH),
    Step(EQUAL, _ND_BYTES, "pass"),
    Step(EQUAL, _ND_BYTES + 8, no="drop"),
    Step(HALF, _ND_OPTION),
    Step(EQUAL, 0x0101, "mac"),
    Step(EQUAL, 0x0201, no="drop"),
    "mac",
    Step(HALF, _ND_MAC),
    Step(EQUAL, _OURS, no="drop"),
    *_is_the_macs(_ND_MAC_ADDRESS),
)


_OF_ONE_NETWORK: Final[tuple[Line, ...]] = tuple(
    step
    for before in (12, 8, 4)
    for step in (
        Step(WORD, _IPV6_SOURCE - before),
        Step(TO_X),
        Step(WORD, _ND_TARGET - before),
        Step(EQUAL_X, no="drop"),
    )
)
"""Who is asked remembers who asks. Addresses of a network differ in their last four bytes alone: with others
before them, a task could make up as many neighbours as it likes."""


def _discovery(*, legacy: bool) -> tuple[Line, ...]:
    at = _DISCOVERY.index("option") + 1
    return (*_DISCOVERY[:at], *(() if legacy else _OF_ONE_NETWORK), *_DISCOVERY[at:])


def _bar(subnets: Iterable[IPv4Network | IPv6Network]) -> Iterator[Line]:
    """Drop what goes to one of the subnets."""
    for subnet in subnets:
        at = _IPV4_TO if subnet.version == 4 else _IPV6_TO
        masks = struct.iter_unpack("!I", subnet.netmask.packed)
        values = struct.iter_unpack("!I", subnet.network_address.packed)
        past = f"past {subnet}"
        for word, ((mask,), (value,)) in enumerate(zip(masks, values, strict=True)):
            if mask:
                yield from (Step(WORD, at + 4 * word), Step(AND, mask), Step(EQUAL, value, no=past))
        yield Step(GO_TO, yes="drop")
        yield past


def resolve_labels(lines: Iterable[StepT | str]) -> tuple[list[StepT], dict[str, int]]:
    """The steps alone, and by label the number of the one that follows it."""
    places: dict[str, int] = {}
    steps: list[StepT] = []
    for line in lines:
        if isinstance(line, str):
            places[line] = len(steps)
        else:
            steps.append(line)
    return steps, places


@lru_cache(maxsize=256)
def program(blocked: tuple[str, ...] = (), owner: str = "", *, legacy: bool = False) -> bytes:
    """Assemble the program that `lines` describes."""
    return assemble(lines(blocked, owner, legacy=legacy))


def assemble(source: Iterable[Line]) -> bytes:
    """Return the instructions, as the kernel takes them and gives them back."""
    steps, places = resolve_labels(source)

    def skip(at: int, label: str) -> int:
        return places[label] - at - 1 if label else 0

    def packed(at: int, step: Step) -> bytes:
        yes, no = skip(at, step.yes), skip(at, step.no)
        if step.operation == GO_TO:
            return INSTRUCTION.pack(GO_TO, 0, 0, yes)
        return INSTRUCTION.pack(step.operation, yes, no, step.operand)

    return b"".join(packed(at, step) for at, step in enumerate(steps))
