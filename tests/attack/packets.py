"""Pure builders for attack packets: VXLAN, ARP, neighbour discovery and ESP, intact or damaged."""

import struct
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from ipaddress import IPv4Address, IPv6Network, ip_address
from typing import Final
from zlib import crc32

from cryptography.hazmat.primitives.ciphers.aead import AESGCM

from swarmnet.cli.lab.demo.wire import checksum, ipv4, udp
from swarmnet.core.network.endpoints import mac_of, paired_ipv6
from swarmnet.core.secret import SecretBytes

IPV4: Final = 0x0800
IPV6: Final = 0x86DD
ARP: Final = 0x0806
VLAN: Final = 0x8100
ESP: Final = 50
UDP: Final = 17
ICMPV6: Final = 58
BROADCAST: Final = "ff:ff:ff:ff:ff:ff"
_IP_BYTES: Final = 20
_IPV6_BYTES: Final = 40
_MORE_FRAGMENTS: Final = 0x2000
_FRAGMENT: Final = 44
_CHECKSUM_AT: Final = {UDP: 6, ICMPV6: 2}
_TEXT_AT: Final = 16 + 8 + 8 + 14 + 20 + 8
"""The offset of a task's payload in an ESP packet, after ESP, UDP, VXLAN, Ethernet, IPv4 and UDP headers."""
_IPV6_SUBNET: Final = IPv6Network("fd00:5::/64")


def raw_mac(mac: str) -> bytes:
    return bytes.fromhex(mac.replace(":", ""))


def ethernet(to: str, source: str, kind: int, body: bytes) -> bytes:
    return raw_mac(to) + raw_mac(source) + struct.pack("!H", kind) + body


def datagram(source: str, to: str, port: int, text: bytes, *, mac: str = "", to_mac: str = "") -> bytes:
    """Return the Ethernet frame of a UDP datagram between two tasks. MACs default to those of the IPs."""
    packet = ipv4(source, to, UDP, udp(port, text))
    return ethernet(to_mac or mac_of(to), mac or mac_of(source), IPV4, packet)


def ip_packet(source: str, to: str, protocol: int, body: bytes, hops: int = 64) -> bytes:
    """Return an IPv4 or IPv6 packet. For IPv6, fill in the checksum that UDP and ICMPv6 require."""
    if ":" not in to:
        return ipv4(source, to, protocol, body)
    ends = ip_address(source).packed + ip_address(to).packed
    if (at := _CHECKSUM_AT.get(protocol)) is not None:
        pseudo = ends + struct.pack("!II", len(body), protocol) + body + bytes(len(body) % 2)
        body = body[:at] + struct.pack("!H", checksum(pseudo) or 0xFFFF) + body[at + 2 :]
    return struct.pack("!IHBB", 6 << 28, len(body), protocol, hops) + ends + body


def to_ipv6(ip: str) -> str:
    """Return the IPv6 address of the task with this IPv4 address."""
    return paired_ipv6(ip, _IPV6_SUBNET)


def datagram_v6(source: str, to: str, port: int, text: bytes, *, mac: str) -> bytes:
    """Return a frame like `datagram`, between the IPv6 addresses of the same tasks."""
    return ethernet(mac_of(to), mac, IPV6, ip_packet(to_ipv6(source), to_ipv6(to), UDP, udp(port, text)))


def neighbour(kind: int, claimed: str, own: str, to: str) -> bytes:
    """Return a frame that claims the IPv6 address of `claimed` for the MAC of `own` (RFC 4861).

    `kind` is 135 for a solicitation and 136 for an advertisement.
    """
    mac = raw_mac(mac_of(own))
    source, target = (to_ipv6(claimed), to_ipv6(to)) if kind == 135 else (to_ipv6(own), to_ipv6(claimed))
    body = struct.pack("!BBHI", kind, 0, 0, 0x60 << 24 if kind == 136 else 0) + ip_address(target).packed
    body += bytes((kind - 134, 1)) + mac
    return ethernet(mac_of(to), mac_of(own), IPV6, ip_packet(source, to_ipv6(to), ICMPV6, body, hops=255))


def tagged(frame: bytes) -> bytes:
    """Add two VLAN tags with ID 0 to the frame. Linux strips such tags and processes the rest."""
    tag = struct.pack("!HH", VLAN, 0)
    return frame[:12] + tag + tag + frame[12:]


def arp(operation: int, ip: str, mac: str, to_ip: str, to_mac: str) -> bytes:
    """Return an ARP request (1) or reply (2) from `mac` that claims `ip` (RFC 826)."""
    ends = raw_mac(mac) + IPv4Address(ip).packed + raw_mac(to_mac) + IPv4Address(to_ip).packed
    return ethernet(to_mac, mac, ARP, struct.pack("!HHBBH", 1, IPV4, 6, 4, operation) + ends)


def vxlan(vni: int, frame: bytes) -> bytes:
    """Prepend a VXLAN header (RFC 7348, section 5)."""
    return struct.pack("!II", 0x08 << 24, vni << 8) + frame


@dataclass(frozen=True, slots=True)
class Seal:
    """The sending side of an SA: ESP in transport mode with ESN (RFC 4303 and RFC 4106)."""

    spi: int
    key: SecretBytes

    def esp(self, number: int, payload: bytes, spi: int | None = None) -> bytes:
        """Encrypt a UDP datagram under sequence number `number`. `spi` overrides the SPI in the header."""
        shown = self.spi if spi is None else spi
        secret = self.key.reveal()
        padding = -(len(payload) + 2) % 4
        text = payload + bytes(range(1, padding + 1)) + bytes((padding, UDP))
        vector = struct.pack("!Q", number)
        sealed = AESGCM(secret[:32]).encrypt(secret[32:] + vector, text, struct.pack("!IQ", shown, number))
        return struct.pack("!II", shown, number & 0xFFFFFFFF) + vector + sealed


def keystream(esp: bytes, text: bytes) -> tuple[bytes, bytes]:
    """Return the packet's SPI and IV, and the AES-GCM keystream recovered from its known payload.

    Every packet with the same SPI and IV uses the same keystream.
    """
    return _nonce(esp), _xor(esp[_TEXT_AT:], text)


def read_with(known: Mapping[bytes, bytes], esp: bytes) -> bytes:
    """Return as much of the packet's payload as the known keystreams reveal, without any key."""
    return _xor(esp[_TEXT_AT:], known.get(_nonce(esp), b""))


def _nonce(esp: bytes) -> bytes:
    return esp[:4] + esp[8:16]


def _xor(one: bytes, other: bytes) -> bytes:
    return bytes(a ^ b for a, b in zip(one, other, strict=False))


def flipped(data: bytes, bit: int) -> bytes:
    return data[: bit // 8] + bytes((data[bit // 8] ^ 1 << bit % 8,)) + data[bit // 8 + 1 :]


def fragments(packet: bytes, size: int) -> Sequence[bytes]:
    """Split an IP packet into fragments of `size` payload bytes, a multiple of 8 (RFC 791, RFC 8200)."""
    head = _IP_BYTES if packet[0] >> 4 == 4 else _IPV6_BYTES
    body = packet[head:]
    return [
        _fragment(packet, start // 8 | (_MORE_FRAGMENTS if start + size < len(body) else 0), part)
        for start in range(0, len(body), size)
        for part in (body[start : start + size],)
    ]


def _fragment(packet: bytes, place: int, part: bytes) -> bytes:
    if packet[0] >> 4 == 6:
        more = bool(place & _MORE_FRAGMENTS)
        offset = (place & ~_MORE_FRAGMENTS) << 3 | more
        own = struct.pack("!BBHI", packet[6], 0, offset, crc32(packet))  # a distinct ID for each packet
        return packet[:4] + struct.pack("!HBB", 8 + len(part), _FRAGMENT, 64) + packet[8:40] + own + part
    head = bytearray(packet[:_IP_BYTES])
    struct.pack_into("!H", head, 2, _IP_BYTES + len(part))
    struct.pack_into("!H", head, 6, place)
    return _with_checksum(head) + part


def readdressed(packet: bytes, *, source: str = "", to: str = "") -> bytes:
    """Replace the addresses of an ESP packet. ESP has no checksum that covers them."""
    if packet[0] >> 4 == 6:
        ends = (
            (ip_address(source).packed if source else packet[8:24]),
            (ip_address(to).packed if to else packet[24:40]),
        )
        return packet[:8] + b"".join(ends) + packet[40:]
    head = bytearray(packet[:_IP_BYTES])
    head[12:16] = IPv4Address(source).packed if source else head[12:16]
    head[16:20] = IPv4Address(to).packed if to else head[16:20]
    return _with_checksum(head) + packet[_IP_BYTES:]


def _with_checksum(head: bytearray) -> bytes:
    struct.pack_into("!H", head, 10, 0)
    struct.pack_into("!H", head, 10, checksum(bytes(head)))
    return bytes(head)
