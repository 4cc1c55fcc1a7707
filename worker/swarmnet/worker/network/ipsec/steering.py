"""A BPF socket lookup program that delivers the fallback's packets without occupying UDP port 4500.

strongSwan binds that port exclusively, and gives up NAT traversal if it is taken. So fallback SAs send from
FALLBACK_SOURCE_PORT, and the program hands only those packets to a socket on another port. Needs Linux 5.9.
It does the same for lanes, and for peers whose router rewrites the port (core/network/datapath/steered.py).
"""

import ctypes
import os
import socket
import struct
from contextlib import ExitStack

from swarmnet.core.limits import ESP_IN_UDP_PORT, FALLBACK_SOURCE_PORT
from swarmnet.core.network.datapath import ebpf
from swarmnet.core.network.datapath.ebpf import CONTEXT, RESULT, Step
from swarmnet.core.network.datapath.steered import LANE_PORTS, Steered
from swarmnet.host.system import bpf

_MAP_CREATE, _MAP_UPDATE, _LINK_CREATE = 0, 2, 28
_SOCKMAP, _PROGRAM_TYPE, _ATTACH_TYPE = 15, 30, 36
_MAP_LOOKUP, _SK_RELEASE, _SK_ASSIGN = 1, 86, 124
_REMOTE_IPV4, _REMOTE_PORT, _LOCAL_PORT = 16, 36, 60
"""Commands, types, helpers and the offsets in struct bpf_sk_lookup, of linux/bpf.h."""
_SET_64, _EQUAL_64, _MAP_DESCRIPTOR, _PASS = 0x18, 0x15, 1, 1
_SAVED_CONTEXT, _SOCKET, _STACK = 6, 7, 10


def steer_to(receiver: socket.socket, steered: Steered) -> int:
    """Deliver the `steered` packets in the calling thread's namespace to a bound socket. Raise OSError.

    Return a descriptor. The program is detached when its last copy is closed.
    """
    with ExitStack() as stack:
        sockets, _ = bpf.call(_MAP_CREATE, struct.pack("=4I", _SOCKMAP, 4, 8, 1))
        stack.callback(os.close, sockets)
        entry = ctypes.c_uint32(0), ctypes.c_uint64(receiver.fileno())
        bpf.call(_MAP_UPDATE, struct.pack("=I4xQQ8x", sockets, *map(ctypes.addressof, entry)))
        program = bpf.load(_program(sockets, steered), _PROGRAM_TYPE, _ATTACH_TYPE)
        stack.callback(os.close, program)
        namespace = os.open("/proc/thread-self/ns/net", os.O_RDONLY)
        stack.callback(os.close, namespace)
        return bpf.call(_LINK_CREATE, struct.pack("=4I", program, namespace, _ATTACH_TYPE, 0))[0]


def _program(sockets: int, steered: Steered) -> bytes:
    """Assemble the program. The kernel refuses to assign the socket to TCP or to the other IP version."""
    ports = (FALLBACK_SOURCE_PORT, *(LANE_PORTS if steered.lanes else ()))
    routers = (struct.unpack("=i", socket.inet_aton(each))[0] for each in steered.routers)
    return ebpf.assemble(
        (
            Step(ebpf.WORD, 2, CONTEXT, _LOCAL_PORT),
            Step(ebpf.HALF, 3, CONTEXT, _REMOTE_PORT),
            Step(ebpf.OTHER, 2, at="reverse", value=ESP_IN_UDP_PORT),
            *(Step(ebpf.EQUAL, 3, at="assign", value=socket.htons(each)) for each in ports),
            Step(ebpf.EQUAL, 3, at="pass", value=socket.htons(ESP_IN_UDP_PORT)),  # IKE through one-to-one NAT
            Step(ebpf.WORD, 4, CONTEXT, _REMOTE_IPV4),
            *(Step(ebpf.EQUAL, 4, at="assign", value=each) for each in routers),
            # A peer's reply to a rewritten port needs a socket. So does an ICMP error about a sent packet.
            "reverse",
            Step(ebpf.OTHER, 3, at="pass", value=socket.htons(ESP_IN_UDP_PORT)),
            *(Step(ebpf.EQUAL, 2, at="assign", value=each) for each in ports[1:]),
            Step(ebpf.OTHER, 2, at="pass", value=FALLBACK_SOURCE_PORT),
            "assign",
            Step(ebpf.COPY, _SAVED_CONTEXT, CONTEXT),
            Step(ebpf.SET, 2),
            Step(ebpf.PUT_WORD, _STACK, 2, -4),
            Step(_SET_64, 1, _MAP_DESCRIPTOR, value=sockets),
            Step(0),
            Step(ebpf.COPY, 2, _STACK),
            Step(ebpf.ADD, 2, value=-4),
            Step(ebpf.CALL, value=_MAP_LOOKUP),
            Step(_EQUAL_64, RESULT, at="pass"),
            Step(ebpf.COPY, _SOCKET, RESULT),
            Step(ebpf.COPY, 1, _SAVED_CONTEXT),
            Step(ebpf.COPY, 2, _SOCKET),
            Step(ebpf.SET, 3),
            Step(ebpf.CALL, value=_SK_ASSIGN),
            Step(ebpf.COPY, 1, _SOCKET),
            Step(ebpf.CALL, value=_SK_RELEASE),
            "pass",
            Step(ebpf.SET, RESULT, value=_PASS),
            Step(ebpf.EXIT),
        )
    )
