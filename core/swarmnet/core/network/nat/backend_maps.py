"""The nftables maps that hold a sandbox's backends, and the rules that choose from them.

A frontend (a virtual IP, or a port of the routing mesh) with n backends has the map keys (frontend, 0) to
(frontend, n - 1). The rules do not know n. They look up random slots until one exists, in ranges that halve
from the map's capacity down to 1, which gives each backend its share to within 1%.

So adding a backend adds one element, whatever the number of services. A verdict map with a chain for each n
would make the kernel validate all its elements on each change. The retries also cover the instant in which
some kernels miss an element that is being replaced.

nftables 1.0.2 refuses a random number within a key. With `via_priority`, the rules first store the slot in
the priority of the connection's first packet, which the kernel resets when the packet leaves the sandbox.
"""

import struct
from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence
from functools import lru_cache
from ipaddress import ip_address
from typing import Final, NamedTuple, TypeAlias

from swarmnet.core.network.datapath.balancing import Balancer, MeshPort, VirtualIp
from swarmnet.core.network.firewall.model import PROTOCOL_NUMBERS, version_of
from swarmnet.core.network.firewall.nftables import FAMILY

_MIN_CAPACITY: Final = 8
_TRIES: Final = 7
"""The lookups in each range. Over half of the smallest range that covers all slots is in use."""
_PORT: Final = "meta l4proto . th dport"
_RANDOM: Final = "numgen random mod"
_SLOT: Final = struct.Struct("=I")

Elements: TypeAlias = Mapping[str, Mapping[bytes, bytes]]
"""The values of elements, by the name of their set or map and their key."""


class BackendMap(NamedTuple):
    """The map of one IP version's backends: those of mesh ports, or else those of virtual IPs.

    Its companion holds the target port of each mesh port, or the virtual IPs that have no backend.
    """

    of_ports: bool
    version: int

    @property
    def name(self) -> str:
        return f"{'port' if self.of_ports else 'vip'}_backends{self.version}"

    @property
    def companion(self) -> str:
        return f"{'port_targets' if self.of_ports else 'vips_refused'}{self.version}"

    def declarations(self, *, via_priority: bool = False) -> Iterator[str]:
        if via_priority:
            address = f"ipv{self.version}_addr"
            frontend = "inet_proto . inet_service" if self.of_ports else address
            yield f"map {self.name} {{ type {frontend} . classid : {address}; }}"
        else:
            yield f"map {self.name} {{ typeof {self._key(f'{_RANDOM} 1')} : {FAMILY[self.version]} daddr; }}"
        if self.of_ports:  # nft 1.0.6 cannot reuse a map whose values are an address and a port
            yield f"map {self.companion} {{ type inet_proto . inet_service : inet_service; }}"
        else:
            yield f"set {self.companion} {{ type ipv{self.version}_addr; }}"

    def translations(self, capacity: int, *, via_priority: bool = False) -> Iterator[str]:
        """Yield the DNAT statements for frontends with up to `capacity` backends, a power of two."""
        port = f" : {_PORT} map @{self.companion}" if self.of_ports else ""
        ranges = [capacity >> shift for shift in range(capacity.bit_length())]
        for slots in (*(each for each in ranges for _ in range(min(each - 1, _TRIES))), 1, 1):
            draw, slot = "", f"{_RANDOM} {slots}"
            if via_priority:  # old versions also want a protocol match before a port mapping
                draw = f"{'meta l4proto { 6, 17 } ' * self.of_ports}meta priority set {slot} "
                slot = "meta priority"
            yield f"{draw}dnat {FAMILY[self.version]} to {self._key(slot)} map @{self.name}{port}"

    def _key(self, slot: str) -> str:
        frontend = _PORT if self.of_ports else f"{FAMILY[self.version]} daddr"
        return f"{frontend} . {slot}"


def capacities(balancer: Balancer) -> dict[BackendMap, int]:
    """Return the maps that a balancer uses, each with the capacity that its largest frontend needs."""
    needed: dict[BackendMap, int] = {}
    for backend_map, _, targets in _frontends(balancer.virtuals, balancer.ports):
        capacity = 1 << (len(targets) - 1).bit_length()
        needed[backend_map] = max(capacity, needed.get(backend_map, _MIN_CAPACITY))
    return needed


def element_changes(before: Balancer, after: Balancer) -> tuple[Elements, Elements]:
    """Return the elements to delete, and then those to add, to turn one balancer into another."""
    old, new = _elements(before), _elements(after)
    return _without(old, new), _without(new, old)


def _without(these: Elements, others: Elements) -> Elements:
    return {name: dict(each.items() - others.get(name, {}).items()) for name, each in these.items()}


def _elements(balancer: Balancer) -> Elements:
    elements = defaultdict[str, dict[bytes, bytes]](dict)
    for backend_map, frontend, targets in _frontends(balancer.virtuals, balancer.ports):
        if isinstance(frontend, MeshPort):
            key = struct.pack("!B3xH2x", PROTOCOL_NUMBERS[frontend.protocol], frontend.number)
            elements[backend_map.companion][key] = frontend.target.to_bytes(2, "big")
        else:
            key = _packed(frontend.address)
            if not targets:
                elements[backend_map.companion][key] = b""
        elements[backend_map.name] |= {key + _SLOT.pack(n): _packed(each) for n, each in enumerate(targets)}
    return elements


def _frontends(
    virtuals: Iterable[VirtualIp], ports: Iterable[MeshPort]
) -> Iterator[tuple[BackendMap, VirtualIp | MeshPort, Sequence[str]]]:
    for virtual in virtuals:
        yield BackendMap(of_ports=False, version=version_of(virtual.address)), virtual, virtual.targets
    for port in ports:
        for version in (4, 6):
            if targets := port.of_version(version):
                yield BackendMap(of_ports=True, version=version), port, targets


@lru_cache(maxsize=1 << 14)
def _packed(address: str) -> bytes:
    return ip_address(address).packed
