"""The way out: how tasks reach what is on none of their networks, and are reached at published ports.

    task   eth<n>, 172.18.0.5/32 ── default route ──► sn-egress, 172.18.0.1/16 ── the host's own routes

A task that has it gets one more interface, its last. The other end is a port of a bridge in the host's own
namespace, which passes frames between a task and the host only; the host routes and masquerades. The address
is the task's for as long as it runs, and nobody but its host knows it.

The IPv6 address is made of the IPv4 one, as on a network (endpoints.py).

Link-local addresses and the swarm's own ports are not for tasks: with their host's address they would speak
for it, to a cloud's metadata service or to managers. Who is on a network with the option `open-egress` has an
address in the last eighth of the subnet, which the firewall lets through: its rules stay as they are when
tasks come and go.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from functools import cache
from ipaddress import IPv4Network, IPv6Network, ip_network
from typing import Final

from swarmnet.core.errors import FailedPrecondition, InvalidArgument, ResourceExhausted
from swarmnet.core.network.datapath.interface import Interface
from swarmnet.core.network.endpoints import mac_of, paired_ipv6
from swarmnet.core.text.cidr import ip_of, subnet_of

EGRESS: Final = "sn-egress"
"""The bridge; among the networks of a task's interfaces it stands for the way out."""
_CANDIDATES: Final = (
    *(f"172.{second}.0.0/16" for second in range(18, 31)),
    *(f"192.168.{third}.0/20" for third in range(0, 256, 16)),
    *(f"fd73:6e65:{number:x}::/64" for number in range(1, 17)),
)
"""Docker chooses the subnets of its bridges from the same list, and looks for a free one, too."""
LOOPBACK: Final = "127.0.0.0/8"
_LONGEST_PREFIX: Final = {4: 28, 6: 96}
_OPEN_BITS: Final = 3
"""The open part is so many bits smaller than the subnet."""


@dataclass(frozen=True, slots=True)
class Gateway:
    """The bridge: its addresses as CIDRs, IPv4 first, and its MTU in bytes. `gated`: it has the programs of
    gate.py."""

    addresses: tuple[str, ...]
    mtu: int
    gated: bool = False


@dataclass(frozen=True, slots=True)
class EgressPool:
    """The way out on this host. `subnets`: one of IPv4, and one of IPv6 if the host has it; `assigned`: the IPv4
    addresses that tasks have there by now, by the name of their namespace. `gated`: the firewall marks the
    packets that it admits, so the bridge can require the mark."""

    subnets: tuple[str, ...]
    assigned: Mapping[str, str] = field(default_factory=dict)
    gated: bool = False


def parse_subnets(texts: Iterable[str]) -> tuple[str, ...]:
    """At most one subnet of each IP version, as an operator gave them. InvalidArgument."""
    subnets: dict[int, str] = {}
    for text in texts:
        try:
            subnet = ip_network(text)
        except ValueError as error:
            raise InvalidArgument(
                f"invalid egress subnet {text!r}: {error}", hint="Write it as CIDR, such as 172.30.0.0/16."
            ) from None
        if subnet.prefixlen > _LONGEST_PREFIX[subnet.version] or subnet.version in subnets:
            raise InvalidArgument(
                f"egress subnet {text} is too small, or the second one of IPv{subnet.version}",
                hint="Give one of IPv4, /28 or larger, and one of IPv6, /96 or larger.",
            )
        subnets[subnet.version] = text
    return tuple(subnets[version] for version in sorted(subnets))


def choose_subnets(
    configured: Sequence[str], now: Sequence[str], taken: Iterable[str], versions: Iterable[int]
) -> tuple[str, ...]:
    """A subnet of each IP version that overlaps nothing of `taken`: the configured one, or the one in use
    `now`, or the first that is free. FailedPrecondition if the configured one overlaps, or none is free."""
    others = _places(taken)
    return tuple(_choose(configured, now, others, version) for version in versions)


def _places(routes: Iterable[str]) -> list[IPv4Network | IPv6Network]:
    """Without halves of all addresses: they are how VPNs write a default route."""
    return [each for each in map(ip_network, routes) if each.prefixlen > 1]


def _choose(
    configured: Sequence[str], now: Sequence[str], taken: Sequence[IPv4Network | IPv6Network], version: int
) -> str:
    of_version = [each for each in taken if each.version == version]
    assigned = [each for each in configured if ip_network(each).version == version]
    for text in assigned or (*now, *_CANDIDATES):
        subnet = ip_network(text)
        if subnet.version != version:
            continue
        in_the_way = next((each for each in of_version if subnet.overlaps(each)), None)
        if in_the_way is None:
            return text
        if assigned:
            raise FailedPrecondition(
                f"the egress subnet {text} overlaps {in_the_way}, which this host or a network of it uses",
                hint="Start swarmnet-worker with another --egress-subnet, or none: it then finds a free one.",
            )
    raise FailedPrecondition(
        f"no IPv{version} subnet is free for tasks' way out",
        hint="Name one with swarmnet-worker --egress-subnet CIDR.",
    )


def shadowed(subnets: Iterable[str], taken: Iterable[str]) -> dict[str, str]:
    """The widest of `taken` that each subnet overlaps, if any: what tasks on the subnet send there stays on
    their network.

    >>> shadowed(["10.0.1.0/24", "172.17.0.0/24"], ["0.0.0.0/1", "172.17.0.1/32", "172.17.0.0/16"])
    {'172.17.0.0/24': '172.17.0.0/16'}
    """
    routes = sorted(_places(taken), key=lambda each: each.prefixlen)
    widest: dict[str, str] = {}
    for text in subnets:
        subnet = ip_network(text)
        for route in routes:
            if route.version == subnet.version and subnet.overlaps(route):
                widest[text] = str(route)
                break
    return widest


def gateway(subnets: Sequence[str], mtu: int, *, ipv6: bool) -> Gateway:
    """The first address of each subnet; an IPv6 one only if a task needs it."""
    needed = (each for each in map(_parsed, subnets) if each.version == 4 or ipv6)
    return Gateway(tuple(f"{subnet[1]}/{subnet.prefixlen}" for subnet in needed), mtu)


def open_ranges(subnets: Sequence[str]) -> tuple[str, ...]:
    """The part of each subnet with the addresses of tasks that may reach everything, IPv4 first.

    >>> open_parts(["172.18.0.0/16", "fd73:6e65:1::/64"])
    ('172.18.224.0/19', 'fd73:6e65:1::ac12:e000/115')
    """
    ipv4, *others = (ip_network(each) for each in subnets)
    assert isinstance(ipv4, IPv4Network), "IPv4 comes first"
    part = _open_part(ipv4)
    ipv6 = (paired_ipv6(str(part[0]), each) for each in others if isinstance(each, IPv6Network))
    return (str(part), *(f"{each}/{part.prefixlen + 96}" for each in ipv6))


@cache
def _parsed(subnet: str) -> IPv4Network | IPv6Network:
    """A host has its two egress subnets for as long as it runs, and each pass asks about them."""
    return ip_network(subnet)


@cache
def _open_part(subnet: IPv4Network) -> IPv4Network:
    *_, last = subnet.subnets(prefixlen_diff=_OPEN_BITS)
    return last


def assign_addresses(
    sandboxes: Mapping[str, Sequence[Interface]], pool: EgressPool, opened: Collection[str] = ()
) -> dict[str, tuple[str, ...]]:
    """Addresses for each task, by name: its IPv4 one, with an IPv6 one if it has IPv6 on a network. Those
    `opened` have theirs in the open part. ResourceExhausted."""
    ipv6 = next((each for each in map(_parsed, pool.subnets) if isinstance(each, IPv6Network)), None)
    assigned = _addresses(sandboxes, pool, opened)
    addresses: dict[str, tuple[str, ...]] = {}
    for name, interfaces in sandboxes.items():
        if name not in assigned:
            raise ResourceExhausted(
                f"no free address in the egress subnet {_ipv4(pool)}",
                hint="Start swarmnet-worker with a larger --egress-subnet.",
            )
        addresses[name] = (f"{assigned[name]}/32",)
        if has_ipv6(interfaces) and ipv6 is not None:
            addresses[name] += (f"{paired_ipv6(assigned[name], ipv6)}/128",)
    return addresses


def without_address(sandboxes: Collection[str], pool: EgressPool, opened: Collection[str] = ()) -> list[str]:
    """Those for whom `assign_addresses` would have no address."""
    assigned = _addresses(sandboxes, pool, opened)
    return [name for name in sandboxes if name not in assigned]


def _ipv4(pool: EgressPool) -> IPv4Network:
    (found,) = (each for each in map(_parsed, pool.subnets) if isinstance(each, IPv4Network))
    return found


def _addresses(sandboxes: Iterable[str], pool: EgressPool, opened: Collection[str]) -> dict[str, str]:
    """An IPv4 address for each task, by name, while there are any: the one that it has, or a free one."""
    ipv4 = _ipv4(pool)
    part = _open_part(ipv4)
    names = list(sandboxes)
    has = {name: ip_of(pool.assigned.get(name, "::")) for name in names}
    kept = {
        name: str(each) for name, each in has.items() if each in ipv4 and (each in part) is (name in opened)
    }
    used, open_from = frozenset(kept.values()), ipv4.num_addresses - part.num_addresses
    free = {
        False: _free(ipv4, range(2, open_from), used),
        True: _free(ipv4, range(open_from, ipv4.num_addresses - 1), used),
    }
    found = ((name, kept.get(name) or next(free[name in opened], "")) for name in names)
    return {name: address for name, address in found if address}


def has_ipv6(interfaces: Iterable[Interface]) -> bool:
    return any(":" in address for each in interfaces for address in each.addresses)


def _free(subnet: IPv4Network, numbers: Iterable[int], used: frozenset[str]) -> Iterator[str]:
    """Free addresses among those with these numbers in the subnet. The first address is the bridge's."""
    hosts = (str(subnet[n]) for n in numbers)
    return (each for each in hosts if each not in used)


def egress_mac(addresses: Sequence[str]) -> str:
    return mac_of(addresses[0].partition("/")[0])


def blocked_subnets(interfaces: Iterable[Interface]) -> tuple[str, ...]:
    """Subnets that no packet of the task may go to by the way out: those of its networks. Should one of its
    other interfaces be gone, what was meant for the network stays here rather than leave in clear.

    And the host's loopback, which its kernel lets pass there for published ports. The firewall keeps tasks
    from it as well, but others may empty that at any time."""
    subnets = {
        subnet
        for interface in interfaces
        for subnet in (*(subnet_of(a) for a in interface.addresses), *interface.routes)
        if interface.network != EGRESS
    }
    return tuple(sorted({LOOPBACK, *subnets}))
