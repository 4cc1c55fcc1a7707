"""Addresses as operators write them: HOST, HOST:PORT, [V6]:PORT, or a bare IPv6 address."""

from __future__ import annotations

from typing import Final

from swarmnet.core.errors import InvalidArgument

_LONGEST_LABEL: Final = 63
"""The limit of a label in a DNS name (RFC 1035). Resolvers fail on a longer one, each in its own way."""


def split(text: str, default_port: int) -> tuple[str, int]:
    """The host and the port. InvalidArgument for anything else. With a default of 0 the text must have a
    port."""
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
    """HOST:PORT, with the default where no port was given. InvalidArgument as `split`."""
    return join(*split(text, default_port))


def host_of(address: str) -> str:
    """The host of HOST:PORT; empty for an address that is not known."""
    return address.rpartition(":")[0].strip("[]")
