"""Detection and validation of the address that this host advertises."""

from __future__ import annotations

import fcntl
import socket
import struct
from contextlib import suppress
from ipaddress import ip_address
from typing import Final

from swarmnet.core.errors import InvalidArgument
from swarmnet.core.network.datapath.egress import EGRESS

_SIOCGIFADDR: Final = 0x8915
_ROUTE_PROBE: Final = ("192.0.2.1", 9)
"""An address in TEST-NET-1 (RFC 5737), used only for a route lookup. No packet is sent to it."""


def validate(text: str, flag: str) -> str:
    """Normalize an IP address to advertise. Raise InvalidArgument, naming `flag`, if it is not unicast."""
    try:
        address = ip_address(text)
    except ValueError:
        raise InvalidArgument(f"{text!r} is not an IP address", hint=f"Use {flag} ADDR.") from None
    if address.is_unspecified or address.is_multicast:
        raise InvalidArgument(f"other nodes cannot reach this host at {text}", hint=f"Use {flag} ADDR.")
    return str(address)


def detect(flag: str) -> str:
    """Return the default route's source address, or else the only non-loopback address.

    Raise InvalidArgument, naming `flag`, if there is neither.
    """
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as probe:
        try:
            probe.connect(_ROUTE_PROBE)
            return str(probe.getsockname()[0])
        except OSError:  # no default route
            candidates = sorted(each for each in addresses() if not ip_address(each).is_loopback)
    if len(candidates) == 1:
        return candidates[0]
    raise InvalidArgument(
        "cannot choose an address to advertise: no default route; this host's addresses are: "
        + (", ".join(candidates) or "none"),
        hint=f"Name one with {flag} ADDR.",
    )


def addresses() -> set[str]:
    """Return the IPv4 addresses of this host's interfaces."""
    return set(by_interface().values())


def by_interface() -> dict[str, str]:
    """Return the IPv4 address of each interface that has one, except the egress bridge (netdevice(7))."""
    addresses = {}
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as probe:
        for name in {name for _, name in socket.if_nameindex()} - {EGRESS}:
            request = struct.pack("256s", name.encode())
            with suppress(OSError):  # an interface without an address
                addresses[name] = socket.inet_ntoa(fcntl.ioctl(probe, _SIOCGIFADDR, request)[20:24])
    return addresses
