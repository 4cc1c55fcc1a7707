"""Packets that conntrack calls invalid or related, which must not bypass egress rules."""

import socket
import struct
from collections.abc import Callable
from contextlib import suppress

import pytest
from tests.kernel.hosts import Lab
from tests.kernel.test_egress_gate import listening
from tests.kernel.test_egress_policy import FAR, Scene

from swarmnet.cli.lab.demo.wire import checksum, ipv4
from swarmnet.core.network.rules.policy import Mode

Address = tuple[str, int]
DATA = b"data for an outside host"


def invalid(own: Address) -> tuple[int, bytes]:
    """Return a TCP segment with both SYN and FIN."""
    return socket.IPPROTO_TCP, struct.pack("!HHIIBBHHH", own[1], 80, 1, 0, 5 << 4, 3, 512, 0, 0) + DATA


def related(own: Address) -> tuple[int, bytes]:
    """Return an ICMP "port unreachable" about a reply in the UDP flow from `own`."""
    reply = struct.pack("!HHHH", 80, own[1], 8 + len(DATA), 0) + DATA
    rest = bytes(4) + ipv4(FAR, own[0], socket.IPPROTO_UDP, reply)
    return socket.IPPROTO_ICMP, struct.pack("!BBH", 3, 3, checksum(b"\3\3\0\0" + rest)) + rest


def leaves(scene: Scene, protocol: int, packet: bytes) -> bool:
    """Report whether a packet that the task sends from a raw socket appears on its link."""
    raw = scene.inside(lambda: socket.socket(socket.AF_INET, socket.SOCK_RAW, protocol))
    with raw, scene.open_tap() as tap:
        with suppress(PermissionError):
            raw.sendto(packet, (FAR, 0))
        with suppress(BlockingIOError):
            while frame := tap.recv(2000, socket.MSG_DONTWAIT):
                if frame.endswith(packet):
                    return True
    return False


@pytest.mark.parametrize("make", [invalid, related])
def test_packet_without_a_rule_leaves_only_in_learn_mode(
    lab: Lab, make: Callable[[Address], tuple[int, bytes]]
) -> None:
    scene = Scene(lab)
    assert scene.apply(mode=Mode.LEARN) == {}
    with (
        listening(scene.outside, FAR, 80) as server,
        scene.inside(lambda: socket.socket(type=socket.SOCK_DGRAM)) as client,
    ):
        client.connect((FAR, 80))
        client.send(b"opens the flow, and resolves the gateway")
        server.recv(100)
        packet = make(client.getsockname())
        assert leaves(scene, *packet)
        assert scene.apply(mode=Mode.ENFORCE) == {}
        assert not leaves(scene, *packet)
