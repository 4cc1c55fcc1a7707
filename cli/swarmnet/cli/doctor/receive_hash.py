"""The finding of whether a NIC spreads UDP over its receive queues by port, which lanes need."""

import ctypes
import fcntl
import shlex
import socket
import struct
from collections.abc import Callable
from typing import Final

from swarmnet.cli.doctor.findings import Finding

_SIOCETHTOOL: Final = 0x8946
_GET_HASH, _GET_RINGS = 0x29, 0x2D
_UDP_FLOW: Final = {4: 2, 6: 6}
_SOURCE_PORT: Final = 1 << 6
"""ETHTOOL_GRXFH, ETHTOOL_GRXRINGS, the flow types and RXH_L4_B_0_1 of linux/ethtool.h."""
_RXNFC: Final = struct.Struct("=IIQ176x")


def ask_driver(link: str, command: int, flow: int) -> int:
    """Return the `data` of a driver's answer to an ethtool request. Raise OSError."""
    request = ctypes.create_string_buffer(_RXNFC.pack(command, flow, 0))
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as any_socket:
        fcntl.ioctl(
            any_socket, _SIOCETHTOOL, struct.pack("=16sQ16x", link.encode(), ctypes.addressof(request))
        )
    return int(_RXNFC.unpack_from(request.raw)[2])


def finding(link: str, version: int, ask: Callable[[str, int, int], int] = ask_driver) -> Finding:
    """Return whether lanes are spread over this host's cores. `link` has the data path address."""
    name = shlex.quote(link)
    try:
        queues = ask(link, _GET_RINGS, 0)
        fields = ask(link, _GET_HASH, _UDP_FLOW[version]) if queues > 1 else 0
    except OSError:
        fix = f"For a bond or VLAN, check the NIC below it: `ethtool -n NIC rx-flow-hash udp{version}`."
        return Finding("lanes", f"the driver of {link} does not say whether it hashes UDP ports", "ok", fix)
    if queues <= 1:
        fix = f"Add queues with `ethtool -L {name} combined N`, or use a network without lanes."
        return Finding("lanes", f"{link} has one receive queue, so lanes only cost CPU", "warning", fix)
    if not fields & _SOURCE_PORT:
        fix = f"Run `ethtool -N {name} rx-flow-hash udp{version} sdfn`, now and at each boot."
        message = f"{link} does not hash UDP ports, so one core receives all lanes of a peer"
        return Finding("lanes", message, "warning", fix)
    return Finding("lanes", f"{link} spreads UDP ports over {queues} receive queues")
