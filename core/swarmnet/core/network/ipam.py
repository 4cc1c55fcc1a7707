"""Details of a subnet that an operator can give: its gateway, the range for tasks, and addresses that others
have."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from ipaddress import IPv4Address, IPv4Network, IPv6Address, IPv6Network, ip_address, ip_network
from typing import Final, TypeAlias

from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.errors import InvalidArgument

Network: TypeAlias = IPv4Network | IPv6Network
Address: TypeAlias = IPv4Address | IPv6Address
_ROOM: Final = 4
"""The least number of addresses in a range."""


def subnet_document(subnet: types.Subnet) -> dict[str, object]:
    more = {"IPRange": subnet.ip_range, "AuxiliaryAddresses": dict(sorted(subnet.aux_addresses.items()))}
    return {"Subnet": subnet.cidr, "Gateway": subnet.gateway} | {
        name: value for name, value in more.items() if value
    }


def check_scope(scope: str) -> None:
    if scope not in ("", "swarm"):
        raise InvalidArgument(
            f"a network of the swarm cannot have the scope {scope!r}",
            hint="Its scope is swarm: leave it out.",
        )


def check_families(subnets: Iterable[str], *, ipv6: bool) -> None:
    """InvalidArgument if IPv6 is asked for and no subnet has it."""
    if ipv6 and not any(":" in each for each in subnets):
        raise InvalidArgument("a network with IPv6 has an IPv6 subnet", hint="Add --subnet fd00:1::/64.")


def details_of(
    subnets: Sequence[str], gateways: Iterable[str], ranges: Iterable[str], others: Mapping[str, str]
) -> list[types.Subnet]:
    """The subnets that have details, as operators type them: each detail belongs to the subnet that contains
    it. InvalidArgument."""
    details = {cidr: types.Subnet(cidr=cidr) for cidr in subnets}
    for text in gateways:
        subnet = details[_subnet_with(subnets, text, "--gateway")]
        _once(subnet.gateway, text, "gateway", subnet.cidr)
        subnet.gateway = text
    for text in ranges:
        subnet = details[_subnet_with(subnets, text, "--ip-range")]
        _once(subnet.ip_range, text, "range", subnet.cidr)
        subnet.ip_range = text
    for name, text in others.items():
        details[_subnet_with(subnets, text, "--aux-address")].aux_addresses[name] = text
    return [each for each in details.values() if each.gateway or each.ip_range or each.aux_addresses]


def _once(before: str, text: str, what: str, cidr: str) -> None:
    if before:
        raise InvalidArgument(f"subnet {cidr} has two {what}s: {before} and {text}", hint="Leave one out.")


def _subnet_with(subnets: Iterable[str], text: str, flag: str) -> str:
    first = _address(text.partition("/")[0], flag)
    for cidr in subnets:
        try:
            if first in ip_network(cidr):
                return cidr
        except ValueError:  # the managers say what is wrong with it
            continue
    raise InvalidArgument(f"{flag} {text} is in no --subnet", hint="Give the subnet, too.")


def _address(text: str, what: str) -> Address:
    try:
        return ip_address(text)
    except ValueError:
        raise InvalidArgument(f"invalid {what} {text!r}", hint="Write an address such as 10.1.0.9.") from None


def apply(subnets: Sequence[types.Subnet], details: Iterable[types.Subnet]) -> None:
    """Puts the details into the network's subnets. InvalidArgument for details that do not fit."""
    by_cidr = {each.cidr: each for each in subnets}
    beside = any(":" not in each.cidr for each in subnets)
    for said in details:
        if (mine := by_cidr.get(said.cidr)) is None:
            raise InvalidArgument(f"{said.cidr} is none of the network's subnets", hint="Give --subnet, too.")
        network = ip_network(mine.cidr)
        gateway = str(_inside(said.gateway, network, "gateway")) if said.gateway else mine.gateway
        if (
            network.version == 6
            and beside
            and (said.ip_range or said.aux_addresses or gateway != mine.gateway)
        ):
            raise InvalidArgument(
                f"addresses in {mine.cidr} follow those of IPv4: nothing more can be said of it",
                hint="Say them of the IPv4 subnet.",
            )
        mine.gateway = gateway
        if said.ip_range:
            mine.ip_range = str(_range(said.ip_range, network))
        for name, text in said.aux_addresses.items():
            mine.aux_addresses[name] = str(_inside(text, network, "aux address"))


def _inside(text: str, network: Network, what: str) -> Address:
    address = _address(text, what)
    if address not in network or address in (network.network_address, network.broadcast_address):
        raise InvalidArgument(f"{what} {text} is no address for a host of {network}", hint="Choose another.")
    return address


def _range(text: str, network: Network) -> Network:
    try:
        part = ip_network(text)
        if part.version == network.version and part.subnet_of(network) and part.num_addresses >= _ROOM:  # type: ignore[arg-type]
            return part
    except ValueError:
        pass
    raise InvalidArgument(
        f"invalid range {text!r} of {network}",
        hint=f"Write a part of it with {_ROOM} addresses or more, as CIDR.",
    )


def given_out(subnet: types.Subnet) -> tuple[int, int, frozenset[int]]:
    """The first and the last address for tasks, as numbers, and the reserved addresses between them. The last
    address of a subnet, IPv4's broadcast address, is never given out."""
    whole = ip_network(subnet.cidr)
    first, last = int(whole.network_address) + 1, int(whole.broadcast_address) - 1
    gateway = int(ip_address(subnet.gateway)) if subnet.gateway else first
    reserved = {gateway, *(int(ip_address(each)) for each in subnet.aux_addresses.values())}
    if subnet.ip_range:
        part = ip_network(subnet.ip_range)
        first, last = max(first, int(part.network_address)), min(last, int(part.broadcast_address))
    return first, last, frozenset(reserved)
