"""Validation and allocation of the subnets and addresses of overlay networks.

As in docker, a subnet's gateway is reserved. It is the first address unless another one is requested.
"""

import json
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator, Sequence
from collections.abc import Set as AbstractSet
from contextlib import suppress
from functools import lru_cache, partial
from ipaddress import IPv4Network, IPv6Network, ip_address, ip_network
from itertools import chain
from typing import Final, TypeAlias

from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.errors import InvalidArgument, ResourceExhausted
from swarmnet.core.limits import MAX_NETWORKS
from swarmnet.core.network.addressing.ipam import allocatable_range
from swarmnet.core.network.addressing.numbering import HostRoutes, TakenBlocks
from swarmnet.core.network.endpoints import paired_ipv6

IPNetwork: TypeAlias = IPv4Network | IPv6Network

_LONGEST_PREFIX: Final = {4: 29, 6: 125}
"""The longest prefix, by IP version, that leaves room for a gateway and a few tasks."""
_MAX_DUAL_STACK_PREFIX: Final = 96


def check_subnets(subnets: Sequence[str], networks: Iterable[types.Network]) -> list[types.Subnet]:
    """Parse an operator's subnets into their stored form. Raise InvalidArgument if one is invalid or
    overlaps.
    """
    taken = list(_subnets_of(networks)) if subnets else []
    checked = []
    for text in subnets:
        subnet = parse_subnet(text)
        _check_free(subnet, taken)
        taken.append((subnet, "the same request"))
        checked.append(_as_message(subnet))
    # MACs use only an address's last four bytes
    if sum(ip_network(each.cidr).version == 6 for each in checked) > 1:
        raise InvalidArgument(
            "more than one IPv6 subnet for one network",
            hint="Give one IPv6 subnet, as large as is needed, and as many IPv4 subnets as you like.",
        )
    _check_dual_stack(checked)
    return checked


def _check_dual_stack(subnets: Sequence[types.Subnet]) -> None:
    """Raise InvalidArgument if the IPv6 subnet of a dual-stack network cannot embed an IPv4 address.

    An endpoint's IPv6 address ends in its IPv4 address, because its MAC is derived from these four bytes.
    """
    parsed = [ip_network(each.cidr) for each in subnets]
    for subnet in parsed:
        if (
            subnet.version == 6
            and subnet.prefixlen > _MAX_DUAL_STACK_PREFIX
            and any(other.version == 4 for other in parsed)
        ):
            raise InvalidArgument(
                f"subnet {subnet} is too small for a network that also has IPv4",
                hint=f"Use a prefix length of {_MAX_DUAL_STACK_PREFIX} or less, "
                f"for example {subnet.network_address}/64.",
            )


def parse_subnet(text: str) -> IPNetwork:
    """Parse a CIDR such as 10.1.0.0/24. Raise InvalidArgument unless it is usable for an overlay network."""
    try:
        subnet = ip_network(text, strict=False)
    except ValueError as error:
        raise InvalidArgument(
            f"invalid subnet {text!r}: not an address and prefix length",
            hint="Write it as CIDR, for example --subnet 10.1.0.0/24.",
        ) from error
    if "/" not in text or ip_address(text.split("/", maxsplit=1)[0]) != subnet.network_address:
        raise InvalidArgument(
            f"invalid subnet {text!r}: it is a host address in {subnet}",
            hint=f"Did you mean --subnet {subnet}?" if "/" in text else f"Add a prefix length: {text}/24.",
        )
    if subnet.prefixlen > _LONGEST_PREFIX[subnet.version]:
        raise InvalidArgument(
            f"invalid subnet {text!r}: too small for a gateway and tasks",
            hint=f"Use a prefix length of {_LONGEST_PREFIX[subnet.version]} or less.",
        )
    if subnet.is_multicast or subnet.is_loopback or subnet.is_link_local or subnet.is_unspecified:
        raise InvalidArgument(
            f"invalid subnet {text!r}: tasks cannot use these addresses",
            hint="Use a private range, for example one in 10.0.0.0/8.",
        )
    return subnet


def _check_free(subnet: IPNetwork, taken: Iterable[tuple[IPNetwork, str]]) -> None:
    for other, owner in taken:
        if _overlap(subnet, other):
            raise InvalidArgument(
                f"subnet {subnet} overlaps {other} of {owner}",
                hint="Choose another subnet, or none: the swarm then chooses a free one.",
            )


def next_subnet(
    pools: Iterable[str],
    prefix_length: int,
    networks: Iterable[types.Network],
    avoid: Iterable[str] = (),
    routes: Iterable[str] = (),
) -> types.Subnet:
    """Return the first subnet of the pools outside `networks`, `avoid` and, if possible, `routes`."""
    taken = TakenBlocks(each.cidr for network in networks for each in network.subnets)
    return unrouted_subnet(list(pools), prefix_length, (taken, TakenBlocks(avoid)), HostRoutes(routes))


def unrouted_subnet(
    pools: Sequence[str], prefix_length: int, taken: Sequence[TakenBlocks], routes: HostRoutes
) -> types.Subnet:
    """Return a free subnet that hides none of `routes`, or if there is none, only the widest of them.

    A VPN's route can cover a whole pool, which must not prevent new networks.
    """
    subnet, avoided = free_subnet(pools, prefix_length, taken), routes.widest_first()
    for ignored in range(len(avoided)):
        with suppress(ResourceExhausted):
            return free_subnet(pools, prefix_length, (*taken, *avoided[ignored:]))
    return subnet


def free_subnet(pools: Sequence[str], prefix_length: int, taken: Sequence[TakenBlocks]) -> types.Subnet:
    """Return the first subnet of the pools that overlaps nothing in `taken`, or raise ResourceExhausted."""
    for pool in (ip_network(each) for each in pools):
        size = 1 << (pool.max_prefixlen - prefix_length)
        first, end = int(pool.network_address), int(pool.broadcast_address)
        while prefix_length >= pool.prefixlen and first <= end:
            found = (each.end_of_taken(pool.version, first, first + size - 1) for each in taken)
            if not (ends := [each for each in found if each is not None]):
                return _as_message(type(pool)((first, prefix_length)))
            first = (max(ends) // size + 1) * size
    raise ResourceExhausted(
        f"no free subnet of prefix length {prefix_length} in the address pools {', '.join(pools)}",
        hint="Remove networks that are no longer used, or give a subnet: --subnet 172.20.0.0/24.",
    )


def by_version(subnets: Iterable[types.Subnet]) -> list[list[types.Subnet]]:
    """Group the subnets by IP version, IPv4 first."""
    versions: dict[int, list[types.Subnet]] = {}
    for each in subnets:
        versions.setdefault(ip_network(each.cidr).version, []).append(each)
    return [versions[version] for version in sorted(versions)]


def fixed_addresses(network: types.Network, text: str) -> tuple[str, ...]:
    """Return the CIDRs, IPv4 first, of an endpoint that asks for the address `text`.

    As in docker, it may be outside the subnet's IP range. Raise InvalidArgument if no endpoint can have it.
    """
    first, *others = by_version(network.subnets)
    hint = f"Choose a free address in {', '.join(each.cidr for each in first)}."
    try:
        address = ip_address(ip_address(text).packed)  # without an IPv6 zone
    except ValueError:
        raise InvalidArgument(f"invalid IP address {text[:64]!r}", hint=hint) from None
    if others and address.version == 6:
        raise InvalidArgument(
            f"an IPv6 address on network {network.name} is derived from the IPv4 address", hint=hint
        )
    for each in first:
        if address in (subnet := ip_network(each.cidr)):
            if address in (subnet[0], subnet[-1]) or int(address) in allocatable_range(each)[2]:
                raise InvalidArgument(f"address {address} is reserved on network {network.name}", hint=hint)
            if int(address) >> 32 != allocatable_range(each)[0] >> 32:  # two endpoints could share a MAC
                block = IPv6Network((allocatable_range(each)[0], _MAX_DUAL_STACK_PREFIX), strict=False)
                raise InvalidArgument(
                    f"the addresses on network {network.name} may differ only in their last four bytes",
                    hint=f"Choose a free address in {block}.",
                )
            ipv6_subnets = (IPv6Network(other.cidr) for other in chain.from_iterable(others))
            paired = (f"{paired_ipv6(str(address), other)}/{other.prefixlen}" for other in ipv6_subnets)
            return f"{address}/{subnet.prefixlen}", *paired
    raise InvalidArgument(f"address {address} is in no subnet of network {network.name}", hint=hint)


_BLOCK_BITS: Final = 8
_BLOCK: Final = 1 << _BLOCK_BITS
MAX_FREED: Final = 4096
"""The number of freed addresses that a network remembers. An older one counts as never used."""
Lease: TypeAlias = tuple[str, str, bool]
"""A network id, an address with its prefix length, and whether the address's user has ended."""


class TakenAddresses:
    """The taken addresses of each network, updated while a command is applied."""

    def __init__(self) -> None:
        self._networks: dict[str, Taken] = defaultdict(Taken)

    def on(self, network_id: str) -> Taken:
        return self._networks.get(network_id) or Taken()

    def replace(self, before: list[Lease], after: list[Lease]) -> None:
        """Mark the overlay addresses in `after` as taken by one object, and release those in `before`."""
        for network_id, address, ended in after:
            # A snapshot of state format 1 has no freed addresses, but its ended tasks tell the latest.
            if address and not (ended and before):
                self._networks[network_id].take(bare(address))
                if ended:
                    self._networks[network_id].release(bare(address))
        for network_id, address, ended in before:
            if address and not ended and network_id in self._networks:
                self._networks[network_id].release(bare(address))

    def allocate_last(self, network_id: str, address: str) -> None:
        """Put a free address behind all others, as if it had just been freed."""
        self._networks[network_id].take(address)
        self._networks[network_id].release(address)

    def replace_network(self, old: types.Network | None, new: types.Network | None) -> None:
        """Forget a network's addresses if the change removed it."""
        if old is not None and new is None:
            self._networks.pop(old.meta.id, None)

    def freeze(self) -> Callable[[], bytes]:
        """Return a function that encodes the current order of freed addresses, for a snapshot."""
        return partial(_encode, {id_: list(each.freed) for id_, each in self._networks.items() if each.freed})

    def restore(self, encoded: bytes) -> None:
        freed = json.loads(encoded)
        for network_id in self._networks.keys() | freed.keys():
            self._networks[network_id].set_freed(freed.get(network_id, []))

    def replace_stored(self, old: types.NetworkEndpoint | None, new: types.NetworkEndpoint | None) -> None:
        """Update the taken addresses after a NetworkEndpoint was created, changed or removed."""
        self.replace(_leases(old), _leases(new))


def _encode(freed: dict[str, list[int]]) -> bytes:
    return json.dumps(freed, sort_keys=True, separators=(",", ":")).encode()


def _leases(endpoint: types.NetworkEndpoint | None) -> list[Lease]:
    return [] if endpoint is None else [(endpoint.interface.network_id, endpoint.interface.address, False)]


class Taken:
    """The addresses in use on one network.

    Clients may have cached a freed address, so unused ones come first, and then the least recently freed.
    Used addresses are kept as bitmaps of 256, so that finding a free one is fast in a subnet of any size.
    """

    def __init__(self) -> None:
        self._held: dict[int, int] = {}
        """The number of users of each address."""
        self.freed: dict[int, None] = {}
        """The freed addresses, oldest first. Read-only."""
        self._blocks: dict[int, int] = {}

    def take(self, address: str) -> None:
        number = _number(address)
        self._held[number] = self._held.get(number, 0) + 1
        self.freed.pop(number, None)
        self._update_bit(number)

    def release(self, address: str) -> None:
        number = _number(address)
        users = self._held.pop(number, 0)
        if users > 1:
            self._held[number] = users - 1
        elif users:
            self.freed[number] = None
            if len(self.freed) > MAX_FREED:
                oldest = next(iter(self.freed))
                del self.freed[oldest]
                self._update_bit(oldest)

    def is_held(self, address: str) -> bool:
        return _number(address) in self._held

    def count_users(self, address: str) -> int:
        return self._held.get(_number(address), 0)

    def set_freed(self, numbers: list[int]) -> None:
        before, self.freed = self.freed, {each: None for each in numbers if each not in self._held}
        for number in chain(before, numbers):
            self._update_bit(number)

    def _update_bit(self, number: int) -> None:
        block, bit = number >> _BLOCK_BITS, 1 << (number % _BLOCK)
        others = self._blocks.pop(block, 0) & ~bit
        if number in self._held or number in self.freed:
            self._blocks[block] = others | bit
        elif others:
            self._blocks[block] = others

    def free_addresses(self, subnets: Iterable[types.Subnet]) -> Iterator[tuple[str, ...]]:
        """Yield the free addresses for successive endpoints: one CIDR for each of the network's IP versions,
        IPv4 first.
        """
        first, *others = by_version(subnets)
        ipv6_subnets = [IPv6Network(each.cidr) for each in chain.from_iterable(others)]
        for address in self.free(first):
            yield (
                address,
                *(f"{paired_ipv6(bare(address), each)}/{each.prefixlen}" for each in ipv6_subnets),
            )

    def free(self, subnets: Iterable[types.Subnet]) -> Iterator[str]:
        """Yield each free address once, with its prefix length, such as "10.0.1.3/24"."""
        parsed = [(ip_network(each.cidr), *allocatable_range(each)) for each in subnets]
        for subnet, first, last, reserved in parsed:
            address_type = type(subnet.network_address)
            for number in self._never_used(first, last):
                if number not in reserved:
                    yield f"{address_type(number)}/{subnet.prefixlen}"
        for number in list(self.freed):
            for subnet, first, last, reserved in parsed:
                if first <= number <= last and number not in reserved:
                    yield f"{type(subnet.network_address)(number)}/{subnet.prefixlen}"

    def _never_used(self, first: int, last: int) -> Iterator[int]:
        for block in range(first >> _BLOCK_BITS, (last >> _BLOCK_BITS) + 1):
            start = block << _BLOCK_BITS
            room = (1 << min(last - start + 1, _BLOCK)) - (1 << max(first - start, 0))
            free = room & ~self._blocks.get(block, 0)
            while free:
                lowest = free & -free
                yield start + lowest.bit_length() - 1
                free ^= lowest


def _number(address: str) -> int:
    """Convert an address to an integer, three times as fast as ipaddress. A manager parses thousands at
    start.
    """
    if ":" in address:
        return int(ip_address(address))
    a, b, c, d = address.split(".")
    return int(a) << 24 | int(b) << 16 | int(c) << 8 | int(d)


def bare(address: str) -> str:
    """Return the address without its prefix length."""
    return address.partition("/")[0]


def _subnets_of(networks: Iterable[types.Network]) -> Iterator[tuple[IPNetwork, str]]:
    for network in networks:
        for subnet in network.subnets:
            yield _parse_cached(subnet.cidr), f"network {network.name}"


@lru_cache(MAX_NETWORKS)
def _parse_cached(cidr: str) -> IPNetwork:
    """Parse a stored subnet, with a cache: each new network is compared with thousands of existing ones."""
    return ip_network(cidr)


def _overlap(a: IPNetwork, b: IPNetwork) -> bool:
    return (
        a.version == b.version
        and int(a.network_address) <= int(b.broadcast_address)
        and (int(b.network_address) <= int(a.broadcast_address))
    )


def _as_message(subnet: IPNetwork) -> types.Subnet:
    return types.Subnet(cidr=str(subnet), gateway=str(subnet[1]))


def next_index(used: AbstractSet[int], given: int, last: int, what: str) -> int:
    """Return the first unused index after the last one `given`, wrapping from `last` to 1.

    Raise ResourceExhausted if all are used. `what` names the indexed objects, such as networks.
    """
    given = given or max(used, default=0)
    for index in chain(range(given + 1, last + 1), range(1, last + 1)):
        if index not in used:
            return index
    raise ResourceExhausted(
        f"the swarm has reached its limit of {last} {what}", hint=f"Remove unused {what}."
    )
