"""The sources of a published port: the CIDRs of the clients that may connect. An empty list admits all."""

from collections.abc import Iterable, Sequence
from ipaddress import IPv4Network, IPv6Network, collapse_addresses, ip_address, ip_interface, ip_network
from typing import Final

from swarmnet.core.errors import InvalidArgument
from swarmnet.core.network.rules import rule_repairs, rule_urls

EVERYONE: Final = {4: "0.0.0.0/0", 6: "::/0"}
_EMBEDDED_IPV4: Final = IPv6Network("::ffff:0:0/96"), IPv6Network("::/96")
_SYNTAX: Final = "Give an address such as 203.0.113.5, or a subnet without host bits such as 10.0.0.0/8."


def parse_sources(texts: Iterable[str]) -> list[str]:
    """Return addresses and CIDRs as distinct, canonical CIDRs. Raise InvalidArgument with the position."""
    return list(dict.fromkeys(_parse(text, position) for position, text in enumerate(texts, 1)))


def refuse_url(text: str) -> None:
    """Raise InvalidArgument, without repeating a password, if a text with sources contains a URL."""
    if rule_urls.is_url(text):
        raise rule_urls.url_error(
            text,
            "an address such as 203.0.113.5, or a subnet such as 10.0.0.0/8",
            lambda target: _canonical(target.rsplit(":", 1)[0].strip("[]")),
        )


def _parse(text: str, position: int) -> str:
    try:
        refuse_url(text)
        try:
            return _canonical(text)
        except InvalidArgument as error:
            raise rule_repairs.explained(error, text, rule_repairs.CLIENTS, _canonical) from None
    except InvalidArgument as error:
        raise InvalidArgument(f"invalid source {position}: {error.message}", hint=error.hint) from None


def _canonical(text: str) -> str:
    try:
        given = ip_interface(text)
    except ValueError:
        reason = "is not an IP address or a CIDR" if text else "is empty"
        raise InvalidArgument(f"{text[:64]!r} {reason}", hint=_SYNTAX) from None
    subnet = given.network
    is_embedded = isinstance(subnet, IPv6Network) and any(map(subnet.subnet_of, _EMBEDDED_IPV4))
    if "%" in text or (not subnet.is_loopback and (is_embedded or subnet.is_unspecified)):
        raise InvalidArgument(f"no client can have the address {text[:64]!r}", hint=_SYNTAX)
    if given.ip != subnet[0]:
        raise InvalidArgument(
            f"{text} has host bits set", hint=f"Write {subnet} for the subnet, or {given.ip} for one host."
        )
    return str(subnet)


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
