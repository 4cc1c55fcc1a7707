"""Subnet options: the gateway, the address range for tasks, and reserved (auxiliary) addresses."""

from collections.abc import Iterable, Mapping, Sequence
from ipaddress import IPv4Address, IPv4Network, IPv6Address, IPv6Network, ip_address, ip_network
from typing import Final, TypeAlias

from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.errors import InvalidArgument

Network: TypeAlias = IPv4Network | IPv6Network
Address: TypeAlias = IPv4Address | IPv6Address
_MIN_RANGE_SIZE: Final = 4
"""The minimum number of addresses in a range."""


def subnet_document(subnet: types.Subnet) -> dict[str, object]:
    more = {"IPRange": subnet.ip_range, "AuxiliaryAddresses": dict(sorted(subnet.aux_addresses.items()))}
    return {"Subnet": subnet.cidr, "Gateway": subnet.gateway} | {
        name: value for name, value in more.items() if value
    }


def check_scope(scope: str) -> None:
    if scope not in ("", "swarm"):
        raise InvalidArgument(
            f"a swarm network cannot have the scope {scope!r}",
            hint="Omit --scope, or use --scope swarm.",
        )


def check_families(subnets: Iterable[str], *, ipv6: bool) -> None:
    """Raise InvalidArgument if IPv6 is requested without an IPv6 subnet."""
    if ipv6 and not any(":" in each for each in subnets):
        raise InvalidArgument("IPv6 needs an IPv6 subnet", hint="Add --subnet fd00:1::/64.")


def match_options(
    subnets: Sequence[str], gateways: Iterable[str], ranges: Iterable[str], others: Mapping[str, str]
) -> list[types.Subnet]:
    """Match each --gateway, --ip-range and --aux-address value to the subnet that contains it.

    Return the subnets that have such options. Raise InvalidArgument for a value that fits none.
    """
    details = {cidr: types.Subnet(cidr=cidr) for cidr in subnets}
    for text in gateways:
        subnet = details[_subnet_with(subnets, text, "--gateway")]
        _check_unset(subnet.gateway, text, "gateway", subnet.cidr)
        subnet.gateway = text
    for text in ranges:
        subnet = details[_subnet_with(subnets, text, "--ip-range")]
        _check_unset(subnet.ip_range, text, "range", subnet.cidr)
        subnet.ip_range = text
    for name, text in others.items():
        details[_subnet_with(subnets, text, "--aux-address")].aux_addresses[name] = text
    return [each for each in details.values() if each.gateway or each.ip_range or each.aux_addresses]


def _check_unset(before: str, text: str, what: str, cidr: str) -> None:
    if before:
        raise InvalidArgument(f"subnet {cidr} has two {what}s: {before} and {text}", hint="Remove one.")


def _subnet_with(subnets: Iterable[str], text: str, flag: str) -> str:
    first = _parse_address(text.partition("/")[0], flag)
    for cidr in subnets:
        try:
            if first in ip_network(cidr):
                return cidr
        except ValueError:  # the managers report the invalid subnet
            continue
    raise InvalidArgument(f"{flag} {text} is not in any --subnet", hint="Add that subnet.")


def _parse_address(text: str, what: str) -> Address:
    try:
        return ip_address(text)
    except ValueError:
        raise InvalidArgument(f"invalid {what} {text!r}", hint="Write an address such as 10.1.0.9.") from None


def is_address(value: object, version: int) -> bool:
    """Report whether a value is the text of an address of this IP version, without a zone."""
    try:
        return isinstance(value, str) and "%" not in value and ip_address(value).version == version
    except ValueError:
        return False


def apply(subnets: Sequence[types.Subnet], details: Iterable[types.Subnet]) -> None:
    """Copy the gateway, IP range and aux addresses in `details` to `subnets`, or raise InvalidArgument."""
    by_cidr = {each.cidr: each for each in subnets}
    has_ipv4 = any(":" not in each.cidr for each in subnets)
    for wanted in details:
        if (subnet := by_cidr.get(wanted.cidr)) is None:
            raise InvalidArgument(
                f"{wanted.cidr} is not one of the network's subnets", hint=f"Add --subnet {wanted.cidr}."
            )
        network = ip_network(subnet.cidr)
        gateway = (
            str(_parse_host_address(wanted.gateway, network, "gateway")) if wanted.gateway else subnet.gateway
        )
        if (
            network.version == 6
            and has_ipv4
            and (wanted.ip_range or wanted.aux_addresses or gateway != subnet.gateway)
        ):
            raise InvalidArgument(
                f"cannot set options for {subnet.cidr}: its addresses are derived from the IPv4 ones",
                hint="Set the gateway, range and aux addresses for the IPv4 subnet.",
            )
        subnet.gateway = gateway
        if wanted.ip_range:
            subnet.ip_range = str(_parse_range(wanted.ip_range, network))
        for name, text in wanted.aux_addresses.items():
            subnet.aux_addresses[name] = str(_parse_host_address(text, network, "aux address"))


def _parse_host_address(text: str, network: Network, what: str) -> Address:
    address = _parse_address(text, what)
    if address not in network or address in (network.network_address, network.broadcast_address):
        raise InvalidArgument(f"{what} {text} is not a host address in {network}", hint="Choose another.")
    return address


def _parse_range(text: str, network: Network) -> Network:
    try:
        part = ip_network(text)
        inside = part.version == network.version and part.subnet_of(network)  # type: ignore[arg-type]
        if inside and part.num_addresses >= _MIN_RANGE_SIZE:
            return part
    except ValueError:
        pass
    raise InvalidArgument(
        f"invalid range {text!r} of {network}",
        hint=f"Give a CIDR inside the subnet with at least {_MIN_RANGE_SIZE} addresses.",
    )


def allocatable_range(subnet: types.Subnet) -> tuple[int, int, frozenset[int]]:
    """Return the first and last allocatable address of a subnet, and its reserved addresses, as integers.

    The subnet's last address, which is the broadcast address in IPv4, is never allocated.
    """
    whole = ip_network(subnet.cidr)
    first, last = int(whole.network_address) + 1, int(whole.broadcast_address) - 1
    gateway = int(ip_address(subnet.gateway)) if subnet.gateway else first
    reserved = {gateway, *(int(ip_address(each)) for each in subnet.aux_addresses.values())}
    if subnet.ip_range:
        part = ip_network(subnet.ip_range)
        first, last = max(first, int(part.network_address)), min(last, int(part.broadcast_address))
    return first, last, frozenset(reserved)
