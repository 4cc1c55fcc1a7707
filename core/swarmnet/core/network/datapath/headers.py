"""Protocol numbers, and offsets of header fields in an Ethernet frame, for the packet filters."""

from typing import Final

ARP, IPV4, IPV6 = 0x0806, 0x0800, 0x86DD
ICMP, TCP, UDP, IPV6_FRAGMENT, ICMPV6 = 1, 6, 17, 44, 58
IPV6_OPTIONS: Final = (0, 43, 60)
"""The extension headers that state their length: hop-by-hop options, routing and destination options."""
GROUP_MAC: Final = bytes.fromhex("0180c200000e")
"""The destination of path probes: a link-local group address (IEEE 802.1Q, 8.6.3)."""

TO_MAC_ADDRESS, SOURCE_MAC, MAC_ADDRESS, TYPE, IP = 2, 6, 8, 12, 14
"""The `_ADDRESS` of a MAC is its last four bytes."""
IPV4_FRAGMENT, IPV4_PROTOCOL = 20, 23
IPV6_NEXT, IPV6_HOPS = 20, 21
IPV6_BYTES: Final = 40
TO_PORT, TCP_FLAGS = 2, 13
"""Offsets in the transport header."""

IPV4_MORE_FRAGMENTS, IPV4_FRAGMENT_OFFSET, IPV6_FRAGMENT_OFFSET, SYN = 0x2000, 0x1FFF, 0xFFF8, 0x02
"""Bit masks."""
