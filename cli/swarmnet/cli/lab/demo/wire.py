"""Packet capture and injection with raw sockets in the lab's network namespaces.

Packets on the underlay are classified as:
    ESP              IP protocol 50
    ESP in UDP       UDP to 4500
    plaintext VXLAN  UDP to 4789 or to an encrypted network's port (20000-24095), or containing the marker

The workers' path probes on an unencrypted network carry no task's data, and do not count as plaintext.
"""

import select
import socket
import struct
import threading
from collections.abc import Callable
from dataclasses import dataclass
from ipaddress import IPv4Address
from types import TracebackType
from typing import Final, Self, TypeVar

from swarmnet.core.limits import ENCRYPTED_PORT_FIRST, ENCRYPTED_PORT_LAST, ESP_IN_UDP_PORT, PLAIN_VXLAN_PORT
from swarmnet.core.network.datapath.headers import GROUP_MAC
from swarmnet.host.system import libc

MARKER: Final = b"swarmnet-demo-payload"
_ETH_P_ALL: Final = 3
_ETH_P_IP: Final = 0x0800
_ESP: Final = 50
_UDP: Final = 17
_FRAME_BYTES: Final = 2048
_INNER_FRAME: Final = 14 + 20 + 8 + 8
_POLL_S: Final = 0.1
_SO_RCVBUFFORCE: Final = 33  # <asm-generic/socket.h>
_BUFFER_BYTES: Final = 8 << 20

MadeT = TypeVar("MadeT")


def in_namespace(namespace: str, make: Callable[[], MadeT]) -> MadeT:
    """Call `make` in a network namespace, on a temporary thread, and return its result."""
    results: list[MadeT] = []
    errors: list[OSError] = []

    def go() -> None:
        try:
            libc.setns(namespace, libc.CLONE_NEWNET)
            results.append(make())
        except OSError as error:
            errors.append(error)

    thread = threading.Thread(target=go)
    thread.start()
    thread.join()
    if errors:
        raise errors[0]
    return results[0]


@dataclass(slots=True)
class Counts:
    """Packet counters of a capture."""

    frames: int = 0
    esp: int = 0
    plaintext: int = 0
    marked: int = 0
    """Packets that contain the marker in plaintext."""
    esp_in_udp: int = 0

    def add(self, frame: bytes) -> None:
        self.frames += 1
        protocol, port = _ip_protocol_and_port(frame)
        self.esp += protocol == _ESP
        self.esp_in_udp += port == ESP_IN_UDP_PORT
        is_probe = port == PLAIN_VXLAN_PORT and frame.startswith(GROUP_MAC, _INNER_FRAME)
        marked = MARKER in frame
        self.marked += marked
        self.plaintext += marked or (protocol == _UDP and is_vxlan_port(port) and not is_probe)


def is_vxlan_port(port: int) -> bool:
    return port == PLAIN_VXLAN_PORT or ENCRYPTED_PORT_FIRST <= port <= ENCRYPTED_PORT_LAST


def _ip_protocol_and_port(frame: bytes) -> tuple[int, int]:
    """Return an Ethernet frame's IP protocol and UDP destination port, with 0 for each that is absent."""
    if len(frame) < 34 or int.from_bytes(frame[12:14]) != _ETH_P_IP:
        return 0, 0
    protocol, header = frame[23], 14 + (frame[14] & 15) * 4
    return protocol, int.from_bytes(frame[header + 2 : header + 4]) if protocol == _UDP else 0


class Capture:
    """A context manager that counts the packets arriving at interfaces of a network namespace."""

    def __init__(self, namespace: str, interfaces: frozenset[str]) -> None:
        self.counts = Counts()
        self._interfaces = interfaces
        self._socket = in_namespace(namespace, _sniffer)
        self._done = threading.Event()
        self._thread = threading.Thread(target=self._read, daemon=True)

    def __enter__(self) -> Self:
        self._thread.start()
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self._done.set()
        self._thread.join()
        self._count_queued()
        self._socket.close()

    def _read(self) -> None:
        while not self._done.is_set():
            select.select([self._socket], [], [], _POLL_S)
            self._count_queued()

    def _count_queued(self) -> None:
        while True:
            try:
                frame, (interface, _, packet_type, *_) = self._socket.recvfrom(_FRAME_BYTES)
            except BlockingIOError:
                return
            if interface in self._interfaces and packet_type != socket.PACKET_OUTGOING:
                self.counts.add(frame)


def enlarge_receive_buffer(receiver: socket.socket) -> None:
    """Let a socket hold the packets that arrive while its reader waits for the CPU."""
    receiver.setsockopt(socket.SOL_SOCKET, _SO_RCVBUFFORCE, _BUFFER_BYTES)


def _sniffer() -> socket.socket:
    sniffer = socket.socket(socket.AF_PACKET, socket.SOCK_RAW, socket.htons(_ETH_P_ALL))
    enlarge_receive_buffer(sniffer)
    sniffer.setblocking(False)
    return sniffer


@dataclass(frozen=True, slots=True)
class Target:
    """The details of a task that an attacker needs for injection, short of the keys."""

    host_address: str
    vni: int
    port: int
    task_address: str
    task_mac: str
    neighbour_address: str
    neighbour_mac: str


def inject(namespace: str, target: Target, count: int, *, spoofed_source: str = "") -> None:
    """Send plaintext VXLAN packets to a task, optionally with a spoofed source address."""
    payload = encapsulated(target)

    def send() -> None:
        if not spoofed_source:
            with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as plain:
                for _ in range(count):
                    plain.sendto(payload, (target.host_address, target.port))
            return
        packet = ipv4(spoofed_source, target.host_address, _UDP, udp(target.port, payload))
        with socket.socket(socket.AF_INET, socket.SOCK_RAW, socket.IPPROTO_RAW) as raw:
            for _ in range(count):
                raw.sendto(packet, (target.host_address, 0))

    in_namespace(namespace, send)


def encapsulated(target: Target) -> bytes:
    """Build a VXLAN payload (RFC 7348, section 5) with a ping to the target, forged as from another task."""
    return struct.pack("!II", 0x08 << 24, target.vni << 8) + _inner_frame(target)


def _inner_frame(target: Target) -> bytes:
    """Build an Ethernet frame with a ping that appears to come from the neighbour and contains the marker."""
    echo = struct.pack("!BBHHH", 8, 0, 0, 0x5357, 1) + MARKER + b"\0"
    echo = echo[:2] + struct.pack("!H", checksum(echo)) + echo[4:]
    ethernet = _mac(target.task_mac) + _mac(target.neighbour_mac) + struct.pack("!H", _ETH_P_IP)
    return ethernet + ipv4(target.neighbour_address, target.task_address, socket.IPPROTO_ICMP, echo)


def ipv4(source: str, destination: str, protocol: int, body: bytes) -> bytes:
    """Build an IPv4 packet (RFC 791) without options."""
    ends = IPv4Address(source).packed + IPv4Address(destination).packed
    header = struct.pack("!BBHHHBBH", 0x45, 0, 20 + len(body), 1, 0, 64, protocol, 0) + ends
    return header[:10] + struct.pack("!H", checksum(header)) + header[12:] + body


def udp(port: int, payload: bytes) -> bytes:
    """Build a UDP datagram (RFC 768) without a checksum, as VXLAN recommends (RFC 7348, section 5)."""
    return struct.pack("!HHHH", 49152, port, 8 + len(payload), 0) + payload


def checksum(data: bytes) -> int:
    """Return the Internet checksum (RFC 1071) of `data`, which must have an even length."""
    total: int = sum(struct.unpack(f"!{len(data) // 2}H", data))
    while total >> 16:
        total = (total & 0xFFFF) + (total >> 16)
    return ~total & 0xFFFF


def _mac(text: str) -> bytes:
    return bytes.fromhex(text.replace(":", ""))
