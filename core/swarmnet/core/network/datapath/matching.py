"""Classic BPF fragments shared by the egress gate and the filters of the ingress network."""

from collections.abc import Iterable, Iterator
from typing import Final

from swarmnet.core.network.datapath import headers as at
from swarmnet.core.network.datapath.frames import (
    ABOVE,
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
    PASS,
    RECALL_X,
    RETURN,
    SET_X,
    SHIFT,
    STORE,
    Line,
    Step,
)

_MAX_EXTENSIONS: Final = 4
"""IPv6 packets with more extension headers are dropped: classic BPF has no loops."""
_GROUP: Final = 64
"""The number of values that share one range check. A conditional jump skips at most 255 instructions."""


def find_transport() -> Iterator[Line]:
    """Yield instructions that load the transport protocol into A and its header's IP offset into X.

    They jump to "pass" for a frame that is not IP, and for a later fragment, which is useless without the
    first.
    """
    yield from (
        Step(HALF, at.TYPE),
        Step(EQUAL, at.IPV6, "ipv6"),
        Step(EQUAL, at.IPV4, no="pass"),
        Step(HALF, at.IPV4_FRAGMENT),
        Step(ANY_BIT, at.IPV4_FRAGMENT_OFFSET, "pass"),
        Step(IPV4_LENGTH_TO_X, at.IP),
        Step(BYTE, at.IPV4_PROTOCOL),
        Step(GO_TO, yes="transport"),
        "ipv6",
        Step(SET_X, at.IPV6_BYTES),
        Step(BYTE, at.IPV6_NEXT),
    )
    for number in range(_MAX_EXTENSIONS + 1):
        yield from _skip_extension(number)
    yield from (Step(GO_TO, yes="drop"), "transport")


def _skip_extension(number: int) -> Iterator[Line]:
    """Yield instructions that skip the IPv6 extension header of type A at X, or jump to "transport"."""
    options, skip = f"options {number}", f"skip {number}"
    yield from (Step(EQUAL, kind, options) for kind in at.IPV6_OPTIONS)
    yield from (
        Step(EQUAL, at.IPV6_FRAGMENT, no="transport"),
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


def pass_if_among(values: Iterable[int], name: str) -> Iterator[Line]:
    """Yield instructions that pass the frame if A is one of `values`. `name` makes labels unique."""
    ordered = sorted(set(values))
    for start in range(0, len(ordered), _GROUP):
        group, found, higher = ordered[start : start + _GROUP], f"{name} in {start}", f"{name} past {start}"
        yield Step(ABOVE, group[-1], higher)
        yield from (Step(EQUAL, value, found) for value in group)
        yield from (Step(GO_TO, yes=f"no {name}"), found, Step(RETURN, PASS), higher)
    yield f"no {name}"
