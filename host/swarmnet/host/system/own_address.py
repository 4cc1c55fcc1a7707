"""Detection and validation of the address that this host advertises."""

import errno
import fcntl
import os
import re
import socket
import struct
from collections.abc import Iterator, Mapping
from contextlib import suppress
from ipaddress import ip_address
from typing import Final

from swarmnet.core.errors import InvalidArgument
from swarmnet.core.network.datapath.egress import EGRESS

_ROUTE_PROBES: Final = {4: "192.0.2.1", 6: "2001:db8::1"}
"""Documentation addresses (RFC 5737, RFC 3849), used only for route lookups. No packet is sent to them."""
_GUEST_BRIDGE: Final = re.compile(r"(docker|podman|cni|virbr|lx[cd]br)\d+|docker_gwbridge|br-[0-9a-f]{12}")
_PREFER_STABLE_SOURCE: Final = (socket.IPPROTO_IPV6, 72, 2)
"""IPV6_ADDR_PREFERENCES and IPV6_PREFER_SRC_PUBLIC (RFC 5014): temporary addresses expire within days."""

# rtnetlink(7)
_HEADER: Final = struct.Struct("IHH8x")
_IFADDRMSG: Final = struct.Struct("BxBBI")
_ATTRIBUTE: Final = struct.Struct("HH")
_NLMSG_ERROR: Final = 2
_NLMSG_DONE: Final = 3
_RTM_GETADDR: Final = 22
_DUMP_REQUEST: Final = 0x301
_IFA_ADDRESS: Final = 1
_IFA_LOCAL: Final = 2
_TEMPORARY_OR_DUPLICATE: Final = 0x01 | 0x08
_SCOPE_LINK: Final = 253

# netdevice(7)
_IFREQ: Final = struct.Struct("16sH22x")
_SIOCGIFFLAGS: Final = 0x8913
_IFF_RUNNING: Final = 0x40


def validate(text: str, flag: str) -> str:
    """Normalize an IP address to advertise. Raise InvalidArgument, naming `flag`, if it is not unicast."""
    try:
        address = ip_address(text)
    except ValueError:
        raise InvalidArgument(f"{text!r} is not an IP address", hint=f"Use {flag} ADDR.") from None
    if address.is_unspecified or address.is_multicast:
        raise InvalidArgument(f"other nodes cannot reach this host at {text}", hint=f"Use {flag} ADDR.")
    return str(address)


def resolve(text: str, flag: str) -> tuple[str, str]:
    """Return the address that an option gives, and the interface if it names one. IPv4 is preferred.

    Raise InvalidArgument, naming `flag`, unless it is a unicast address or an interface with an address.
    """
    try:
        ip_address(text)
    except ValueError:
        if address := by_interface().get(text):
            return address, text
        raise InvalidArgument(
            f"{text!r} is not an IP address, nor an interface that has one",
            hint=f"Use {flag} ADDR, or a name from `ip -brief address`.",
        ) from None
    return validate(text, flag), ""


def detect(flag: str, version: int = 0) -> str:
    """Return the default route's source address, or else the only non-loopback address.

    Without an IP `version`, IPv4 is preferred. Raise InvalidArgument, naming `flag`, if there is neither.
    """
    if routed := source_towards(_ROUTE_PROBES[version or 4]):
        return routed
    routed = "" if version else source_towards(_ROUTE_PROBES[6])
    present = {each: name for each, name in addresses().items() if not ip_address(each).is_loopback}
    usable = sorted(each for each, name in present.items() if not _GUEST_BRIDGE.fullmatch(name))
    if not routed and not any(version in (0, version_of(each)) for each in usable):
        usable = sorted(present)  # a bridge for guests is the last resort
    preferred = [each for each in usable if version_of(each) == (version or 4)]
    if routed and len(preferred) != 1:
        return routed
    if len(candidates := preferred if preferred or version else usable) == 1:
        return candidates[0]
    raise InvalidArgument(
        "cannot choose an address to advertise: no default route; this host's addresses are: "
        + (", ".join(usable) or "none"),
        hint=f"Name one with {flag} ADDR.",
    )


def source_towards(address: str) -> str:
    """Return the source address of the route to an IP address, or "" if none can be advertised."""
    family = socket.AF_INET6 if version_of(address) == 6 else socket.AF_INET
    with suppress(OSError), socket.socket(family, socket.SOCK_DGRAM) as probe:
        if family == socket.AF_INET6:
            probe.setsockopt(*_PREFER_STABLE_SOURCE)
        probe.connect((address, 9))
        source = ip_address(probe.getsockname()[0])
        if not (
            source.is_loopback or source.is_unspecified or (source.version == 6 and source.is_link_local)
        ):
            return str(source)
    return ""


def version_of(address: str) -> int:
    return 6 if ":" in address else 4


def is_local(address: str) -> bool:
    return ip_address(address).is_loopback or address in addresses()


def has_carrier(interface: str) -> bool:
    """Report whether an interface exists, is up and has a carrier."""
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as any_socket:
        try:
            answer = fcntl.ioctl(any_socket, _SIOCGIFFLAGS, _IFREQ.pack(os.fsencode(interface), 0))
        except OSError as error:
            if error.errno != errno.ENODEV:
                raise
            return False
    return bool(_IFREQ.unpack(answer)[1] & _IFF_RUNNING)


def on_interface(interface: str, version: int, present: Mapping[str, str]) -> str:
    """Return an interface's first address of an IP version, or "". `present` comes from `addresses`."""
    return next(
        (each for each, name in present.items() if (name, version_of(each)) == (interface, version)), ""
    )


def by_interface() -> dict[str, str]:
    """Return the first address of each interface that has one, preferring IPv4."""
    found: dict[str, str] = {}
    for address, name in sorted(addresses().items(), key=lambda each: version_of(each[0])):
        found.setdefault(name, address)
    return found


def addresses(*, temporary: bool = False) -> dict[str, str]:
    """Return interface names by IP address, without link-local ones or the egress bridge.

    Temporary IPv6 addresses are included only on request.
    """
    found = {}
    for message in _dump_addresses():
        family, flags, scope, index = _IFADDRMSG.unpack_from(message)
        is_stable = family == socket.AF_INET or (
            family == socket.AF_INET6 and (temporary or not flags & _TEMPORARY_OR_DUPLICATE)
        )
        if is_stable and scope != _SCOPE_LINK:
            values = dict(_records(message[_IFADDRMSG.size :], _ATTRIBUTE))
            with suppress(OSError):  # the interface is gone
                if (name := socket.if_indextoname(index)) != EGRESS:
                    found[str(ip_address(values.get(_IFA_LOCAL) or values[_IFA_ADDRESS]))] = name
    return found


def _dump_addresses() -> Iterator[bytes]:
    with socket.socket(socket.AF_NETLINK, socket.SOCK_RAW, socket.NETLINK_ROUTE) as netlink:
        request = bytes(_IFADDRMSG.size)
        netlink.send(_HEADER.pack(_HEADER.size + len(request), _RTM_GETADDR, _DUMP_REQUEST) + request)
        while True:
            for kind, body in _records(netlink.recv(1 << 16), _HEADER):
                if kind == _NLMSG_DONE:
                    return
                if kind == _NLMSG_ERROR:
                    number = -struct.unpack_from("i", body)[0]
                    raise OSError(number, os.strerror(number))
                yield body


def _records(data: bytes, header: struct.Struct) -> Iterator[tuple[int, bytes]]:
    """Yield the type and payload of each netlink message or attribute."""
    offset = 0
    while offset < len(data):
        length, kind, *_ = header.unpack_from(data, offset)
        yield kind, data[offset + header.size : offset + length]
        offset += (length + 3) & ~3
