"""Parsing and formatting of HOST, HOST:PORT, [V6]:PORT and bare IPv6 addresses."""

from typing import Final

from swarmnet.core.errors import InvalidArgument

_LONGEST_LABEL: Final = 63
"""The maximum length of a DNS label (RFC 1035). Resolvers fail on longer ones in different ways."""


def split(text: str, default_port: int) -> tuple[str, int]:
    """Split an address into host and port. Raise InvalidArgument if it is malformed.

    If `default_port` is 0, the address must have a port.
    """
    host, colon, port = text.rpartition(":")
    if not colon or text.endswith("]") or (":" in host and not host.startswith("[")):
        host, port = text, str(default_port)
    if host.startswith("[") and host.endswith("]"):
        host = host[1:-1]
    usable_port = port.isascii() and port.isdecimal() and 0 < int(port) < 1 << 16
    usable_host = 0 < max(map(len, host.split("."))) <= _LONGEST_LABEL
    if not usable_host or any(c.isspace() or c in "/,[]" for c in host) or not usable_port:
        raise InvalidArgument(f"invalid address {text!r}", hint="Write HOST or HOST:PORT.")
    return host, int(port)


def join(host: str, port: int) -> str:
    return f"[{host}]:{port}" if ":" in host else f"{host}:{port}"


def with_port(text: str, default_port: int) -> str:
    """Return the address as HOST:PORT, adding the default port if it has none. Raises like `split`."""
    return join(*split(text, default_port))


def host_of(address: str) -> str:
    """Return the host of HOST:PORT, or an empty string for an empty address."""
    return address.rpartition(":")[0].strip("[]")


def listener_for(listen: str, advertised: str) -> str:
    """Return the HOST:PORT to bind, where 0.0.0.0 stands for all addresses of the advertised IP version.

    >>> listener_for("0.0.0.0:7946", "2001:db8::1"), listener_for("0.0.0.0:7946", "192.0.2.1")
    ('[::]:7946', '0.0.0.0:7946')
    """
    is_wildcard = listen.startswith("0.0.0.0:")
    return join("::", split(listen, 0)[1]) if is_wildcard and ":" in advertised else listen
