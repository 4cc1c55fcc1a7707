"""The ring of workers from which each gets its gossip seeds. A change of one node affects few others."""

from __future__ import annotations

from bisect import bisect_left, bisect_right, insort
from collections.abc import Iterable
from typing import Final, TypeAlias

from swarmnet.api.v1 import types_pb2 as types

GOSSIP_SEEDS: Final = 5
_Place: TypeAlias = tuple[int, str]
"""A worker's place on the ring: index and id."""


class Workers:
    """`put` and `remove` are the only places that change them."""

    def __init__(self, nodes: Iterable[types.Node]) -> None:
        self._nodes: dict[str, types.Node] = {}
        self._ring: list[_Place] = []
        self._seeds: list[_Place] = []
        """Places on the ring of workers that others can begin to gossip with."""
        for node in sorted(nodes, key=_place):
            self.put(node)

    def get(self, node_id: str) -> types.Node | None:
        return self._nodes.get(node_id)

    def seeds_for(self, node: types.Node) -> list[types.Node]:
        """The next few workers after the node, by index and around, so that nobody is everybody's seed."""
        after = bisect_right(self._seeds, _place(node))
        around = (self._seeds[after:] + self._seeds[:after])[: GOSSIP_SEEDS + 1]
        others = [node_id for _, node_id in around if node_id != node.meta.id]
        return [self._nodes[node_id] for node_id in others[:GOSSIP_SEEDS]]

    def put(self, node: types.Node) -> set[str]:
        """Called when the node is new, or has changed. Returns the ids of the nodes that may have other seeds
        now."""
        before = self._nodes.get(node.meta.id)
        if node.role != types.ROLE_WORKER:
            return self.remove(node.meta.id)
        if before is not None and _as_seed(before) == _as_seed(node) and before.index == node.index:
            self._nodes[node.meta.id] = node
            return set()
        affected = self.remove(node.meta.id)
        self._nodes[node.meta.id] = node
        insort(self._ring, _place(node))
        if _as_seed(node):
            affected |= self._looking_at(_place(node))
            insort(self._seeds, _place(node))
        return affected

    def remove(self, node_id: str) -> set[str]:
        """Called when the node is gone, or no worker any more. Returns what `put` returns."""
        if (node := self._nodes.pop(node_id, None)) is None:
            return set()
        _take_out(self._ring, _place(node))
        if not _as_seed(node):
            return set()
        _take_out(self._seeds, _place(node))
        return self._looking_at(_place(node))

    def _looking_at(self, place: _Place) -> set[str]:
        """Ids of the nodes whose next seeds have that place among them, or would, were there one."""
        if len(self._seeds) < GOSSIP_SEEDS:
            return set(self._nodes)
        first = self._seeds[bisect_left(self._seeds, place) - GOSSIP_SEEDS]  # below 0 it is around
        start, end = bisect_left(self._ring, first), bisect_left(self._ring, place)
        between = self._ring[start:end] if start < end else self._ring[start:] + self._ring[:end]
        return {node_id for _, node_id in between}


def _place(node: types.Node) -> _Place:
    return node.index, node.meta.id


def _as_seed(node: types.Node) -> tuple[str, bytes] | None:
    """The address at which others begin to gossip with the node, and its pair key; None if they cannot."""
    is_there = node.state == types.NODE_STATE_READY and not node.fenced and node.address
    return (node.address, node.pair_key) if is_there else None


def _take_out(row: list[_Place], place: _Place) -> None:
    at = bisect_left(row, place)
    assert row[at] == place, "it was put there"
    del row[at]
