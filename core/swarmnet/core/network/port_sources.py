"""The sources of a published port: the CIDRs of the clients that may connect. An empty list admits all."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from contextlib import suppress
from ipaddress import IPv4Network, IPv6Network, collapse_addresses, ip_address, ip_network
from typing import Final

from swarmnet.core.errors import InvalidArgument

EVERYONE: Final = {4: "0.0.0.0/0", 6: "::/0"}
_EMBEDDED_IPV4: Final = IPv6Network("::ffff:0:0/96"), IPv6Network("::/96")


def parse_sources(texts: Iterable[str]) -> list[str]:
    """Return addresses and CIDRs as distinct, canonical CIDRs. Raise InvalidArgument with the position."""
    return list(dict.fromkeys(_parse(text, position) for position, text in enumerate(texts, 1)))


def _parse(text: str, position: int) -> str:
    with suppress(ValueError):
        subnet = ip_network(text)
        is_embedded = isinstance(subnet, IPv6Network) and any(map(subnet.subnet_of, _EMBEDDED_IPV4))
        if "%" not in text and (subnet.is_loopback or not (is_embedded or subnet.is_unspecified)):
            return str(subnet)
    raise InvalidArgument(
        f"invalid source {position}, {text[:64]!r}",
        hint="Give an address such as 203.0.113.5, or a subnet without host bits such as 10.0.0.0/8.",
    )


def admits(sources: Sequence[str], address: str) -> bool:
    """Report whether a client with this address may connect to a port with these sources."""
    client = ip_address(address)
    return not sources or any(client in ip_network(each) for each in sources)


def merged(sources: Sequence[str], version: int) -> tuple[str, ...]:
    """Return the fewest CIDRs that cover the admitted clients of one IP version."""
    listed = sources or EVERYONE.values()
    if version == 4:
        return tuple(map(str, collapse_addresses(IPv4Network(each) for each in listed if ":" not in each)))
    return tuple(map(str, collapse_addresses(IPv6Network(each) for each in listed if ":" in each)))
