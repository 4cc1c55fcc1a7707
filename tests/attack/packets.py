"""What an attacker sends: VXLAN, ARP, IPv6's like of it, ESP, whole or damaged. Pure: bytes in, bytes out."""

from __future__ import annotations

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
"""In ESP around a task's datagram: behind the heads of ESP, UDP, VXLAN, Ethernet, IPv4 and UDP."""
_SIX: Final = IPv6Network("fd00:5::/64")


def raw_mac(mac: str) -> bytes:
    return bytes.fromhex(mac.replace(":", ""))


def ethernet(to: str, source: str, kind: int, body: bytes) -> bytes:
    return raw_mac(to) + raw_mac(source) + struct.pack("!H", kind) + body


def datagram(source: str, to: str, port: int, text: bytes, *, mac: str = "", to_mac: str = "") -> bytes:
    """The Ethernet frame of a UDP datagram between two tasks; its MACs go by the addresses unless given."""
    packet = ipv4(source, to, UDP, udp(port, text))
    return ethernet(to_mac or mac_of(to), mac or mac_of(source), IPV4, packet)


def ip_packet(source: str, to: str, protocol: int, body: bytes, hops: int = 64) -> bytes:
    """An IP packet of the addresses' version; over IPv6 with the checksum that UDP and ICMPv6 need there."""
    if ":" not in to:
        return ipv4(source, to, protocol, body)
    ends = ip_address(source).packed + ip_address(to).packed
    if (at := _CHECKSUM_AT.get(protocol)) is not None:
        pseudo = ends + struct.pack("!II", len(body), protocol) + body + bytes(len(body) % 2)
        body = body[:at] + struct.pack("!H", checksum(pseudo) or 0xFFFF) + body[at + 2 :]
    return struct.pack("!IHBB", 6 << 28, len(body), protocol, hops) + ends + body


def six(ip: str) -> str:
    """The IPv6 address of the task with that IPv4 one."""
    return paired_ipv6(ip, _SIX)


def datagram_v6(source: str, to: str, port: int, text: bytes, *, mac: str) -> bytes:
    """As `datagram`, between the IPv6 addresses of the same tasks."""
    return ethernet(mac_of(to), mac, IPV6, ip_packet(six(source), six(to), UDP, udp(port, text)))


def neighbour(kind: int, claimed: str, own: str, to: str) -> bytes:
    """Says that the IPv6 address of `claimed` is at the MAC of `own` (RFC 4861): 135 asks, 136 answers."""
    mac = raw_mac(mac_of(own))
    source, target = (six(claimed), six(to)) if kind == 135 else (six(own), six(claimed))
    body = struct.pack("!BBHI", kind, 0, 0, 0x60 << 24 if kind == 136 else 0) + ip_address(target).packed
    body += bytes((kind - 134, 1)) + mac
    return ethernet(mac_of(to), mac_of(own), IPV6, ip_packet(source, six(to), ICMPV6, body, hops=255))


def tagged(frame: bytes) -> bytes:
    """The frame with two VLAN tags that mean no VLAN: Linux takes them off and reads on."""
    tag = struct.pack("!HH", VLAN, 0)
    return frame[:12] + tag + tag + frame[12:]


def arp(operation: int, ip: str, mac: str, to_ip: str, to_mac: str) -> bytes:
    """Says that `ip` is at `mac` (RFC 826), and comes from that MAC. Operation 1 asks, 2 answers."""
    ends = raw_mac(mac) + IPv4Address(ip).packed + raw_mac(to_mac) + IPv4Address(to_ip).packed
    return ethernet(to_mac, mac, ARP, struct.pack("!HHBBH", 1, IPV4, 6, 4, operation) + ends)


def vxlan(vni: int, frame: bytes) -> bytes:
    """RFC 7348, section 5."""
    return struct.pack("!II", 0x08 << 24, vni << 8) + frame


@dataclass(frozen=True, slots=True)
class Seal:
    """An SA as who sends by it sees it: ESP of RFC 4303 and 4106 in transport mode, with ESN."""

    spi: int
    key: SecretBytes

    def esp(self, number: int, payload: bytes, spi: int | None = None) -> bytes:
        """The packet with that sequence number around a UDP datagram; `spi` stands in its header instead."""
        shown = self.spi if spi is None else spi
        secret = self.key.reveal()
        padding = -(len(payload) + 2) % 4
        text = payload + bytes(range(1, padding + 1)) + bytes((padding, UDP))
        vector = struct.pack("!Q", number)
        sealed = AESGCM(secret[:32]).encrypt(secret[32:] + vector, text, struct.pack("!IQ", shown, number))
        return struct.pack("!II", shown, number & 0xFFFFFFFF) + vector + sealed


def keystream(esp: bytes, text: bytes) -> tuple[bytes, bytes]:
    """What AES-GCM has added to a datagram of that text, and of which SPI and nonce it is: the same is added
    to every packet that has both."""
    return _nonce(esp), _added(esp[_TEXT_AT:], text)


def read_with(known: Mapping[bytes, bytes], esp: bytes) -> bytes:
    """As much of the datagram's text as those keystreams show, without any key."""
    return _added(esp[_TEXT_AT:], known.get(_nonce(esp), b""))


def _nonce(esp: bytes) -> bytes:
    return esp[:4] + esp[8:16]


def _added(one: bytes, other: bytes) -> bytes:
    return bytes(a ^ b for a, b in zip(one, other, strict=False))


def flipped(data: bytes, bit: int) -> bytes:
    return data[: bit // 8] + bytes((data[bit // 8] ^ 1 << bit % 8,)) + data[bit // 8 + 1 :]


def fragments(packet: bytes, size: int) -> Sequence[bytes]:
    """An IP packet in fragments with `size` bytes of it each, a multiple of 8 (RFC 791, RFC 8200)."""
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
        own = struct.pack("!BBHI", packet[6], 0, offset, crc32(packet))  # each packet its identification
        return packet[:4] + struct.pack("!HBB", 8 + len(part), _FRAGMENT, 64) + packet[8:40] + own + part
    head = bytearray(packet[:_IP_BYTES])
    struct.pack_into("!H", head, 2, _IP_BYTES + len(part))
    struct.pack_into("!H", head, 6, place)
    return _checked(head) + part


def readdressed(packet: bytes, *, source: str = "", to: str = "") -> bytes:
    """The IP packet as if it were from and to others. Of ESP, which no checksum covers."""
    if packet[0] >> 4 == 6:
        ends = (
            (ip_address(source).packed if source else packet[8:24]),
            (ip_address(to).packed if to else packet[24:40]),
        )
        return packet[:8] + b"".join(ends) + packet[40:]
    head = bytearray(packet[:_IP_BYTES])
    head[12:16] = IPv4Address(source).packed if source else head[12:16]
    head[16:20] = IPv4Address(to).packed if to else head[16:20]
    return _checked(head) + packet[_IP_BYTES:]


def _checked(head: bytearray) -> bytes:
    struct.pack_into("!H", head, 10, 0)
    struct.pack_into("!H", head, 10, checksum(bytes(head)))
    return bytes(head)
