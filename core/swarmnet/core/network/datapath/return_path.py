"""The path of replies from a sandbox that sees the real addresses of the routing mesh's clients.

Such a reply must pass the mesh sandbox that translated the request, which only the request's source MAC
identifies. A MAC ends in its IPv4 address, so the path needs no state for each node:

    request   `source_exemption` admits it; `MARK_SENDER` copies the MAC's address to the packet mark;
              the firewall saves the mark with the connection (firewall/balancer.py)
    reply     the firewall restores the mark; a routing rule sends the packet to a placeholder gateway;
              `SEND_TO_MARK` completes the gateway's MAC with the mark
"""

from collections.abc import Collection
from typing import Final

from swarmnet.core.network.datapath import ebpf, frames
from swarmnet.core.network.datapath import headers as at
from swarmnet.core.network.datapath.ebpf import CONTEXT, FRAME, HALF, NEXT, RESULT, Step
from swarmnet.core.network.datapath.ingress import port_filter_lines

GATEWAYS: Final = {4: "169.254.0.1", 6: "fe80::1"}
GATEWAY_MAC: Final = "02:42:00:00:00:00"
_ACCEPT: Final = 0
"""TC_ACT_OK of linux/pkt_cls.h, which skips the link's other programs."""
_STORE_HALF, _SHIFT_RIGHT, _TO_BIG_ENDIAN = 0x6B, 0x77, 0xDC
_START: Final = (*ebpf.BEGIN, *ebpf.require_bytes(at.IP))
_PASS: Final = ("pass", Step(ebpf.SET, RESULT, value=frames.PASS), Step(ebpf.EXIT))


def _load_address(offset: int) -> tuple[Step, ...]:
    """Return instructions that load the IPv4 address in a MAC, in halves because it may be unaligned."""
    return (
        Step(HALF, RESULT, FRAME, offset),
        Step(HALF, NEXT, FRAME, offset + 2),
        Step(ebpf.SHIFT, NEXT, value=16),
        Step(ebpf.OR, RESULT, NEXT),
        Step(_TO_BIG_ENDIAN, RESULT, value=32),
    )


MARK_SENDER: Final = ebpf.assemble(
    (*_START, *_load_address(at.MAC_ADDRESS), Step(ebpf.PUT_WORD, CONTEXT, RESULT, ebpf.MARK), *_PASS)
)
SEND_TO_MARK: Final = ebpf.assemble(
    (
        *_START,
        *_load_address(at.TO_MAC_ADDRESS),
        Step(ebpf.OTHER, RESULT, at="pass", value=0),
        Step(ebpf.WORD, RESULT, CONTEXT, ebpf.MARK),
        Step(ebpf.EQUAL, RESULT, at="drop", value=0),
        Step(_TO_BIG_ENDIAN, RESULT, value=32),
        Step(_STORE_HALF, FRAME, RESULT, at.TO_MAC_ADDRESS),
        Step(_SHIFT_RIGHT, RESULT, value=16),
        Step(_STORE_HALF, FRAME, RESULT, at.TO_MAC_ADDRESS + 2),
        *_PASS,
        "drop",
        Step(ebpf.SET, RESULT, value=frames.DROP),
        Step(ebpf.EXIT),
    )
)


def source_exemption(ports: Collection[tuple[str, int]]) -> bytes:
    """Return a filter that accepts IP packets from any source to these (protocol, port) pairs.

    It runs before the port's source check, to which it leaves other frames, including ARP and neighbour
    discovery. Only mesh sandboxes can send to the port (ingress.py).
    """
    leave = frames.Step(frames.RETURN, frames.PASS)
    verdicts: dict[frames.Line, frames.Line] = {
        leave: frames.Step(frames.RETURN, _ACCEPT),
        frames.Step(frames.RETURN, frames.DROP): leave,
    }
    return frames.assemble(
        (
            frames.Step(frames.HALF, at.TYPE),
            frames.Step(frames.EQUAL, at.IPV4, "ip"),
            frames.Step(frames.EQUAL, at.IPV6, "ip"),
            leave,
            "ip",
            *(verdicts.get(each, each) for each in port_filter_lines(ports, discovery="drop")),
        )
    )
