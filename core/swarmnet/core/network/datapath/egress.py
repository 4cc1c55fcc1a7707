"""Egress: the subnets and addresses by which sandboxes reach the outside, and published ports reach them.

    sandbox   eth<n>, 172.18.0.5/32 ── default route ──► sn-egress, 172.18.0.1/16 ── the host's routes

A sandbox with egress gets one more interface, its last. The other end is a port of a bridge in the host's
namespace, which passes frames only between a sandbox and the host. The host routes and masquerades. The
address is stable while the sandbox exists and is known only to its host. The IPv6 address derives from the
IPv4 one, as on a network (endpoints.py).

Sandboxes may not reach link-local addresses or the swarm's own ports: masqueraded, they could pose as the
host to a cloud metadata service or to managers. Sandboxes on a network with the option `open-egress` get an
address in the open range, the last eighth of the subnet, which the firewall exempts. So its rules do not
change as tasks come and go. Attached containers can change their networks, and are exempted by address.
"""

from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from functools import cache, lru_cache
from ipaddress import IPv4Network, IPv6Network, ip_network
from itertools import chain
from typing import Final

from swarmnet.core.errors import FailedPrecondition, InvalidArgument, ResourceExhausted
from swarmnet.core.limits import PLAIN_VXLAN_PORT
from swarmnet.core.network.datapath.desired import DesiredSandbox
from swarmnet.core.network.datapath.interface import Interface
from swarmnet.core.network.endpoints import mac_of, paired_ipv6
from swarmnet.core.text.cidr import ip_of, subnet_of

EGRESS: Final = "sn-egress"
"""The name of the egress bridge. It is also the `Interface.network` of an egress interface."""
_CANDIDATES: Final = (
    *(f"172.{second}.0.0/16" for second in range(18, 31)),
    *(f"192.168.{third}.0/20" for third in range(0, 256, 16)),
    *(f"fd73:6e65:{number:x}::/64" for number in range(1, 17)),
)
"""The subnets to try, in order. Docker picks free subnets for its bridges from the same IPv4 ranges."""
USUAL_SUBNET: Final = _CANDIDATES[0]
LOOPBACK: Final = "127.0.0.0/8"
_LONGEST_PREFIX: Final = {4: 28, 6: 96}
_OPEN_BITS: Final = 3
"""The prefix of the open range is this many bits longer than the subnet's."""


@dataclass(frozen=True, slots=True)
class Gateway:
    """The egress bridge: its addresses as CIDRs (IPv4 first), its MTU, and whether gate.py filters it."""

    addresses: tuple[str, ...]
    mtu: int
    gated: bool = False
    vxlan_port: int = PLAIN_VXLAN_PORT
    """The port that the gate closes; the default without a gate."""


@dataclass(frozen=True, slots=True)
class EgressPool:
    """The pool of addresses from which this host's sandboxes connect to the outside.

    `subnets` has one IPv4 subnet, and one IPv6 subnet if the host has IPv6. `assigned` holds the IPv4
    addresses in use, by sandbox name. `gated` means that the firewall marks the packets it accepts, so the
    egress bridge can drop unmarked ones.
    """

    subnets: tuple[str, ...]
    assigned: Mapping[str, str] = field(default_factory=dict)
    gated: bool = False
    vxlan_port: int = PLAIN_VXLAN_PORT


def parse_subnets(texts: Iterable[str]) -> tuple[str, ...]:
    """Validate an operator's egress subnets, at most one per IP version. Raise InvalidArgument."""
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
                f"egress subnet {text} is too small, or is the second one for IPv{subnet.version}",
                hint="Give at most one IPv4 subnet (/28 or larger) and one IPv6 subnet (/96 or larger).",
            )
        subnets[subnet.version] = text
    return tuple(subnets[version] for version in sorted(subnets))


def choose_subnets(
    configured: Sequence[str], current: Sequence[str], taken: Iterable[str], versions: Iterable[int]
) -> tuple[str, ...]:
    """Return an egress subnet for each IP version that overlaps none of `taken`.

    Use the configured subnet, else the `current` one, else the first free candidate. Raise FailedPrecondition
    if the configured one overlaps or none is free.
    """
    others = _parse_routes(taken)
    return tuple(_choose(configured, current, others, version) for version in versions)


def _parse_routes(routes: Iterable[str]) -> list[IPv4Network | IPv6Network]:
    """Parse route destinations, except /1 routes, which VPNs use as a default route."""
    return [each for each in map(ip_network, routes) if each.prefixlen > 1]


def _choose(
    configured: Sequence[str],
    current: Sequence[str],
    taken: Sequence[IPv4Network | IPv6Network],
    version: int,
) -> str:
    of_version = [each for each in taken if each.version == version]
    assigned = [each for each in configured if ip_network(each).version == version]
    for text in assigned or (*current, *_CANDIDATES):
        subnet = ip_network(text)
        if subnet.version != version:
            continue
        conflict = next((each for each in of_version if subnet.overlaps(each)), None)
        if conflict is None:
            return text
        if assigned:
            raise FailedPrecondition(
                f"the egress subnet {text} overlaps {conflict}, which this host or one of its networks uses",
                hint="Start swarmnet-worker with another --egress-subnet, or omit it to pick a free one.",
            )
    raise FailedPrecondition(
        f"no IPv{version} subnet is free for the egress of containers",
        hint="Choose one with swarmnet-worker --egress-subnet CIDR.",
    )


def shadowed(subnets: Iterable[str], taken: Iterable[str]) -> dict[str, str]:
    """Map each of `subnets` that overlaps a route in `taken` to the widest such route.

    Containers on that subnet cannot reach the overlapped addresses outside.

    >>> shadowed(["10.0.1.0/24", "172.17.0.0/24"], ["0.0.0.0/1", "172.17.0.1/32", "172.17.0.0/16"])
    {'172.17.0.0/24': '172.17.0.0/16'}
    """
    routes = sorted(_parse_routes(taken), key=lambda each: each.prefixlen)
    widest: dict[str, str] = {}
    for text in subnets:
        subnet = ip_network(text)
        for route in routes:
            if route.version == subnet.version and subnet.overlaps(route):
                widest[text] = str(route)
                break
    return widest


def gateway(subnets: Sequence[str], mtu: int, *, ipv6: bool) -> Gateway:
    """Return the egress bridge with the first address of each subnet; the IPv6 one only if `ipv6`."""
    needed = (each for each in map(_parsed, subnets) if each.version == 4 or ipv6)
    return Gateway(tuple(f"{subnet[1]}/{subnet.prefixlen}" for subnet in needed), mtu)


def open_ranges(subnets: Sequence[str]) -> tuple[str, ...]:
    """Return the part of each egress subnet that is exempt from the egress restrictions, IPv4 first.

    >>> open_ranges(["172.18.0.0/16", "fd73:6e65:1::/64"])
    ('172.18.224.0/19', 'fd73:6e65:1::ac12:e000/115')
    """
    ipv4, *others = (ip_network(each) for each in subnets)
    assert isinstance(ipv4, IPv4Network), "IPv4 comes first"
    part = _open_range(ipv4)
    ipv6 = (paired_ipv6(str(part[0]), each) for each in others if isinstance(each, IPv6Network))
    return (str(part), *(f"{each}/{part.prefixlen + 96}" for each in ipv6))


def is_open(address: str, subnets: Sequence[str]) -> bool:
    """Report whether an IPv4 egress address is exempt from the egress restrictions."""
    return bool(subnets) and ip_of(address) in _parsed(open_ranges(subnets)[0])


def uses_open_range(sandbox: DesiredSandbox) -> bool:
    """Report whether a sandbox's address belongs in the open range."""
    return sandbox.open_egress and not sandbox.foreign


@cache
def _parsed(subnet: str) -> IPv4Network | IPv6Network:
    """Parse a subnet. Cached, because every reconciliation parses the same two."""
    return ip_network(subnet)


@cache
def _open_range(subnet: IPv4Network) -> IPv4Network:
    *_, last = subnet.subnets(prefixlen_diff=_OPEN_BITS)
    return last


def assign_addresses(
    sandboxes: Mapping[str, Sequence[Interface]], pool: EgressPool, opened: Collection[str] = ()
) -> dict[str, tuple[str, ...]]:
    """Return the egress addresses of each sandbox by name. Raise ResourceExhausted if the pool runs out.

    A sandbox gets an IPv6 address only if it has IPv6 on a network. Those in `opened` get addresses from the
    range that is exempt from the egress restrictions.
    """
    subnets = pool.subnets if has_ipv6(chain.from_iterable(sandboxes.values())) else ()
    ipv6 = next((each for each in map(_parsed, subnets) if isinstance(each, IPv6Network)), None)
    assigned = _addresses(sandboxes, pool, opened)
    addresses: dict[str, tuple[str, ...]] = {}
    for name, interfaces in sandboxes.items():
        if name not in assigned:
            raise exhausted(pool)
        addresses[name] = (f"{assigned[name]}/32",)
        if ipv6 is not None and has_ipv6(interfaces):
            addresses[name] += (f"{paired_ipv6(assigned[name], ipv6)}/128",)
    return addresses


def exhausted(pool: EgressPool) -> ResourceExhausted:
    """Return the error for a sandbox for which no egress address is left."""
    return ResourceExhausted(
        f"no free address in the egress subnet {_ipv4(pool)}",
        hint="Start swarmnet-worker with a larger --egress-subnet.",
    )


def without_address(sandboxes: Collection[str], pool: EgressPool, opened: Collection[str] = ()) -> list[str]:
    """Return the sandboxes for which no egress address is left."""
    if len(sandboxes) < _open_range(_ipv4(pool)).num_addresses:  # even the smaller range has room for all
        return []
    assigned = _addresses(sandboxes, pool, opened)
    return [name for name in sandboxes if name not in assigned]


def _ipv4(pool: EgressPool) -> IPv4Network:
    (found,) = (each for each in map(_parsed, pool.subnets) if isinstance(each, IPv4Network))
    return found


def _addresses(sandboxes: Iterable[str], pool: EgressPool, opened: Collection[str]) -> dict[str, str]:
    """Return each sandbox's egress IPv4 address: its current one or a free one. Omit it if none is left."""
    ipv4 = _ipv4(pool)
    part = _open_range(ipv4)
    names = list(sandboxes)
    subnet, has = str(ipv4), pool.assigned
    kept = {e: has[e] for e in names if e in has and _is_in_range(has[e], subnet, e in opened)}
    used, open_from = frozenset(kept.values()), ipv4.num_addresses - part.num_addresses
    free = {
        False: _free(ipv4, range(2, open_from), used),
        True: _free(ipv4, range(open_from, ipv4.num_addresses - 1), used),
    }
    found = ((name, kept.get(name) or next(free[name in opened], "")) for name in names)
    return {name: address for name, address in found if address}


@lru_cache(4096)
def _is_in_range(address: str, subnet: str, is_opened: bool) -> bool:
    """Report whether an address is in a subnet's open range if `is_opened`, or else in the rest of it."""
    return ip_of(address) in _parsed(subnet) and is_open(address, [subnet]) is is_opened


def has_ipv6(interfaces: Iterable[Interface]) -> bool:
    return any(":" in address for each in interfaces for address in each.addresses)


def _free(subnet: IPv4Network, numbers: Iterable[int], used: frozenset[str]) -> Iterator[str]:
    """Yield the unused addresses among those at the given offsets in the subnet."""
    first, taken = int(subnet[0]), {int(ip_of(each)) for each in used}
    yield from (str(subnet[n]) for n in numbers if first + n not in taken)


def egress_mac(addresses: Sequence[str]) -> str:
    return mac_of(addresses[0].partition("/")[0])


def blocked_subnets(interfaces: Iterable[Interface]) -> tuple[str, ...]:
    """Return the subnets that a sandbox with these interfaces may not reach through egress.

    These are its networks' subnets, so that their traffic cannot leave in plaintext if an interface is lost,
    and the host's loopback, which is routable on the bridge for published ports. The firewall also blocks
    loopback, but can be flushed.
    """
    subnets = {
        subnet
        for interface in interfaces
        for subnet in (*(subnet_of(a) for a in interface.addresses), *interface.routes)
        if interface.network != EGRESS
    }
    return tuple(sorted({LOOPBACK, *subnets}))
