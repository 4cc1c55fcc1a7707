"""The ring of workers from which each gets its gossip seeds. A change of one node affects few others."""

from bisect import bisect_left, bisect_right, insort
from collections.abc import Iterable
from typing import Final, TypeAlias

from swarmnet.api.v1 import types_pb2 as types

GOSSIP_SEEDS: Final = 5
_Position: TypeAlias = tuple[int, str]
"""A worker's position on the ring: its index and id."""


class Workers:
    """The swarm's workers on a ring ordered by node index, from which their gossip seeds are chosen."""

    def __init__(self, nodes: Iterable[types.Node]) -> None:
        self._nodes: dict[str, types.Node] = {}
        self._ring: list[_Position] = []
        self._seeds: list[_Position] = []
        """The positions of the workers that can serve as gossip seeds."""
        for node in sorted(nodes, key=_position):
            self.put(node)

    def get(self, node_id: str) -> types.Node | None:
        return self._nodes.get(node_id)

    def seeds_for(self, node: types.Node) -> list[types.Node]:
        """Return the node's gossip seeds: the next few on the ring, so that no worker is the seed of all
        others.
        """
        after = bisect_right(self._seeds, _position(node))
        around = (self._seeds[after:] + self._seeds[:after])[: GOSSIP_SEEDS + 1]
        others = [node_id for _, node_id in around if node_id != node.meta.id]
        return [self._nodes[node_id] for node_id in others[:GOSSIP_SEEDS]]

    def put(self, node: types.Node) -> set[str]:
        """Add or update a node. Return the ids of the nodes whose gossip seeds may have changed."""
        before = self._nodes.get(node.meta.id)
        if node.role != types.ROLE_WORKER:
            return self.remove(node.meta.id)
        if before is not None and _as_seed(before) == _as_seed(node) and before.index == node.index:
            self._nodes[node.meta.id] = node
            return set()
        affected = self.remove(node.meta.id)
        self._nodes[node.meta.id] = node
        insort(self._ring, _position(node))
        if _as_seed(node):
            affected |= self._seeded_by(_position(node))
            insort(self._seeds, _position(node))
        return affected

    def remove(self, node_id: str) -> set[str]:
        """Remove a former worker. Return the ids of the nodes whose gossip seeds may have changed."""
        if (node := self._nodes.pop(node_id, None)) is None:
            return set()
        _remove_position(self._ring, _position(node))
        if not _as_seed(node):
            return set()
        _remove_position(self._seeds, _position(node))
        return self._seeded_by(_position(node))

    def _seeded_by(self, position: _Position) -> set[str]:
        """Return the ids of the nodes whose gossip seeds would include a worker at this ring position."""
        if len(self._seeds) < GOSSIP_SEEDS:
            return set(self._nodes)
        first = self._seeds[
            bisect_left(self._seeds, position) - GOSSIP_SEEDS
        ]  # a negative index wraps around
        start, end = bisect_left(self._ring, first), bisect_left(self._ring, position)
        between = self._ring[start:end] if start < end else self._ring[start:] + self._ring[:end]
        return {node_id for _, node_id in between}


def _position(node: types.Node) -> _Position:
    return node.index, node.meta.id


def _as_seed(node: types.Node) -> tuple[str, bytes] | None:
    """Return the node's gossip address and pair key, or None if it cannot serve as a seed."""
    is_usable = node.state == types.NODE_STATE_READY and node.address
    return (node.address, node.pair_key) if is_usable else None


def _remove_position(row: list[_Position], position: _Position) -> None:
    at = bisect_left(row, position)
    assert row[at] == position, "the position is on the ring"
    del row[at]
