"""The address of this host that others should use."""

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
_SOMEWHERE: Final = ("192.0.2.1", 9)
"""TEST-NET-1 (RFC 5737): routed like any other place; nothing is sent there."""


def checked(text: str, flag: str) -> str:
    """An address of this host for others to use. InvalidArgument, naming the flag, unless it is one."""
    try:
        address = ip_address(text)
    except ValueError:
        raise InvalidArgument(f"{text!r} is not an IP address", hint=f"Use {flag} ADDR.") from None
    if address.is_unspecified or address.is_multicast:
        raise InvalidArgument(f"others cannot reach this host at {text}", hint=f"Use {flag} ADDR.")
    return str(address)


def detect(flag: str) -> str:
    """The default route's source address, else the only one besides loopback. InvalidArgument if neither."""
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as probe:
        try:
            probe.connect(_SOMEWHERE)
            return str(probe.getsockname()[0])
        except OSError:  # there is no such route
            candidates = sorted(each for each in addresses() if not ip_address(each).is_loopback)
    if len(candidates) == 1:
        return candidates[0]
    raise InvalidArgument(
        f"cannot choose an address of this host: no default route; it has {', '.join(candidates) or 'none'}",
        hint=f"Name one with {flag} ADDR.",
    )


def addresses() -> set[str]:
    """The IPv4 addresses of this host's interfaces."""
    return set(by_interface().values())


def by_interface() -> dict[str, str]:
    """The IPv4 address of each interface that has one (netdevice(7)), but for the tasks' way out."""
    addresses = {}
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as probe:
        for name in {name for _, name in socket.if_nameindex()} - {EGRESS}:
            request = struct.pack("256s", name.encode())
            with suppress(OSError):  # an interface without an address
                addresses[name] = socket.inet_ntoa(fcntl.ioctl(probe, _SIOCGIFADDR, request)[20:24])
    return addresses
