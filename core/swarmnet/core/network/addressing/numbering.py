"""An index of the subnets, underlay addresses and indices in use, so that allocation scans no table."""

from bisect import bisect_left, bisect_right
from collections import Counter
from collections.abc import Iterable
from collections.abc import Set as AbstractSet
from contextlib import suppress
from ipaddress import ip_network
from typing import TypeAlias

from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.network.addressing.host_routes import reported_routes
from swarmnet.core.text.hostport import host_of

Numbered: TypeAlias = types.Network | types.Node


class Ranges:
    """A set of integers, stored as sorted ranges that neither overlap nor touch."""

    def __init__(self) -> None:
        self._firsts: list[int] = []
        self._lasts: list[int] = []

    def add(self, first: int, last: int) -> None:
        """Add all numbers from `first` to `last`, inclusive. Some may already be in the set."""
        low, high = bisect_left(self._lasts, first - 1), bisect_right(self._firsts, last + 1)
        if low < high:
            first, last = min(first, self._firsts[low]), max(last, self._lasts[high - 1])
        self._firsts[low:high], self._lasts[low:high] = [first], [last]

    def remove(self, first: int, last: int) -> None:
        """Remove all numbers from `first` to `last`, inclusive."""
        low, high = bisect_left(self._lasts, first), bisect_right(self._firsts, last)
        if low < high:
            pieces = (self._firsts[low], first - 1), (last + 1, self._lasts[high - 1])
            left = [(begin, end) for begin, end in pieces if begin <= end]
            self._firsts[low:high], self._lasts[low:high] = [b for b, _ in left], [e for _, e in left]

    def end_of_taken(self, first: int, last: int) -> int | None:
        """Return the end of the last range that overlaps `first` to `last`, or None if none does."""
        at = bisect_right(self._firsts, last) - 1
        return self._lasts[at] if at >= 0 and self._lasts[at] >= first else None


class TakenBlocks:
    """A reference-counted set of IPv4 and IPv6 subnets and addresses. Entries are identical or disjoint."""

    def __init__(self, cidrs: Iterable[str] = ()) -> None:
        self._ranges = {4: Ranges(), 6: Ranges()}
        self._counts: Counter[str] = Counter()
        for each in cidrs:
            self.count(each, 1)

    def count(self, cidr: str, step: int) -> None:
        """Add (`step` 1) or remove (-1) one user of the subnet or address. Text that is neither is
        ignored."""
        before = self._counts[cidr]
        self._counts[cidr] += step
        if before and before + step:
            return
        with suppress(ValueError):
            block = ip_network(cidr)
            change = self._ranges[block.version].remove if before else self._ranges[block.version].add
            change(int(block.network_address), int(block.broadcast_address))
        if before:
            del self._counts[cidr]

    def end_of_taken(self, version: int, first: int, last: int) -> int | None:
        """Return the end of the last taken range of this IP version that overlaps `first` to
        `last`, or None."""
        return self._ranges[version].end_of_taken(first, last)


class HostRoutes:
    """The reference-counted destinations that the nodes reach outside the overlay. They may be nested."""

    def __init__(self, routes: Iterable[str] = ()) -> None:
        self._by_length: dict[int, TakenBlocks] = {}
        self.count(routes, 1)

    def count(self, routes: Iterable[str], step: int) -> None:
        """Add (`step` 1) or remove (-1) one node's routes."""
        for route in reported_routes(routes):
            self._by_length.setdefault(route.prefixlen, TakenBlocks()).count(str(route), step)

    def widest_first(self) -> list[TakenBlocks]:
        """Return the routes, grouped by prefix length."""
        return [self._by_length[each] for each in sorted(self._by_length)]


class Numbering:
    """An index of the network numbers, node numbers, subnets and underlay addresses that are allocated."""

    def __init__(self) -> None:
        self.subnets, self.underlay = TakenBlocks(), TakenBlocks()
        self.routes = HostRoutes()
        self._networks: dict[int, str] = {}
        self._nodes: dict[int, str] = {}

    @property
    def networks(self) -> AbstractSet[int]:
        """The network indices in use, including those of lanes."""
        return self._networks.keys()

    @property
    def nodes(self) -> AbstractSet[int]:
        return self._nodes.keys()

    def replace_network(self, old: types.Network | None, new: types.Network | None) -> None:
        """Update the allocated numbers and subnets for a network that was created, changed or removed."""
        _renumber(self._networks, old, new)
        before = [each.cidr for each in old.subnets] if old is not None else []
        after = [each.cidr for each in new.subnets] if new is not None else []
        if before != after:
            _recount(self.subnets, before, after)

    def replace_node(self, old: types.Node | None, new: types.Node | None) -> None:
        """Update the allocated numbers and addresses for a node that was created, changed or removed."""
        _renumber(self._nodes, old, new)
        before = old.data_path_address if old is not None else ""
        after = new.data_path_address if new is not None else ""
        if before != after:
            _recount(self.underlay, filter(None, (before,)), filter(None, (after,)))
        for was, now in zip(_destinations(old), _destinations(new), strict=True):
            if was != now:
                self.routes.count(now, 1)
                self.routes.count(was, -1)


def _destinations(node: types.Node | None) -> tuple[list[str], list[str]]:
    """Return a node's routes, and its advertised address, which is all that a manager reports."""
    return ([], []) if node is None else (list(node.capabilities.routes), [host_of(node.address)])


def _renumber(indices: dict[int, str], old: Numbered | None, new: Numbered | None) -> None:
    if old is not None:
        for index in _indices(old):
            if indices.get(index) == old.meta.id:
                del indices[index]
    if new is not None:
        indices.update(dict.fromkeys(_indices(new), new.meta.id))


def _indices(of: Numbered) -> tuple[int, ...]:
    return (of.index, *of.lane_indices) if isinstance(of, types.Network) else (of.index,)


def _recount(blocks: TakenBlocks, before: Iterable[str], after: Iterable[str]) -> None:
    for network in after:
        blocks.count(network, 1)
    for network in before:
        blocks.count(network, -1)
