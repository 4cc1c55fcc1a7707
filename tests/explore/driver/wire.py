"""A capture of the underlay that looks for plaintext of encrypted networks, and for repeated AES-GCM IVs."""

import socket
import struct
from typing import Final

from tests.explore.driver.prober import SECRET
from tests.explore.model.state import PORT_KEYS
from tests.support.underlay import Sniffer

_ESP: Final = 50
_ESP_IN_UDP_PORT: Final = 4500
_ENCRYPTED_VXLAN_PORTS: Final = range(20000, 24096)
_VXLAN: Final = bytes((8, 0, 0, 0))
"""The start of a VXLAN header. Replies to a router or a resolver can have those ports too."""
_LANE_PORTS: Final = range(4480, 4496)
_PUBLISHED: Final = {each.number for each in PORT_KEYS}


class Wire:
    def __init__(self) -> None:
        self.problems: list[str] = []
        self.lane_packets = 0
        self._sniffer: Sniffer | None = None
        self._ciphertexts: dict[bytes, bytes] = {}
        """The start of the ciphertext for each sender, receiver, SPI and IV."""

    @property
    def encrypted_packets(self) -> int:
        return len(self._ciphertexts)

    def capture(self) -> None:
        """Inspect, from now on, each frame that enters the lab's bridge."""
        self._sniffer = Sniffer(lambda frame: self.inspect(frame[14:]), esp=True)

    def take_drops(self) -> int:
        """Return how many frames the capture has missed since the last call."""
        return self._sniffer.take_drops() if self._sniffer else 0

    def inspect(self, packet: bytes) -> None:
        """Inspect an IPv4 packet."""
        ends, payload = packet[12:20], packet[(packet[0] & 15) * 4 :]
        if int.from_bytes(packet[6:8]) & 0x1FFF or len(payload) < 8:  # a later fragment has no headers
            return
        ports = struct.unpack("!HH", payload[:4])
        is_udp = packet[9] == socket.IPPROTO_UDP
        if packet[9] == _ESP:
            self._inspect_esp(ends, payload)
        elif is_udp and _ESP_IN_UDP_PORT in ports:
            # Its end may read as plaintext: the receiver decrypts in pages that this socket's queue shares.
            self._inspect_esp(ends, payload[8:])
            self.lane_packets += ports[0] in _LANE_PORTS
        elif packet[9] == socket.IPPROTO_ICMP or not _PUBLISHED.isdisjoint(ports):
            pass  # a client's own leg to a published port is not encrypted, and an error may quote it
        elif SECRET in payload or (is_udp and ports[1] in _ENCRYPTED_VXLAN_PORTS and payload[8:12] == _VXLAN):
            self.problems.append(f"plaintext {_describe(ends)} to port {ports[1]}")

    def _inspect_esp(self, ends: bytes, esp: bytes) -> None:
        spi, iv, ciphertext = esp[:4], esp[8:16], esp[16:80]
        if self._ciphertexts.setdefault(ends + spi + iv, ciphertext) != ciphertext:
            self.problems.append(f"IV {iv.hex()} repeats {_describe(ends)} with SPI {spi.hex()}")


def _describe(ends: bytes) -> str:
    return f"from {socket.inet_ntoa(ends[:4])} to {socket.inet_ntoa(ends[4:])}"
