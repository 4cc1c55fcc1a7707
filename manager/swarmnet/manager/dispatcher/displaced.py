"""The down workers whose data path address is of no use to their peers any more."""

from collections import Counter
from collections.abc import Iterable
from ipaddress import ip_address

from swarmnet.api.v1 import types_pb2 as types


class DisplacedWorkers:
    """The `ids` of the down workers that could not register again at their address.

    Another worker has taken it, as after a reinstall, or the others have moved to the other IP version.
    """

    def __init__(self, nodes: Iterable[types.Node]) -> None:
        self.ids: frozenset[str] = frozenset()
        self._down: dict[str, bytes] = {}
        self._live: dict[str, bytes] = {}
        self._taken = Counter[bytes]()
        for node in nodes:
            self._add(node)
        self._update()

    def replace(self, node_id: str, new: types.Node | None) -> frozenset[str]:
        """Apply a change of a node. Return the ids that have entered or left `ids`."""
        self._down.pop(node_id, None)
        if address := self._live.pop(node_id, None):
            self._taken[address] -= 1
            if not self._taken[address]:
                del self._taken[address]
        if new is not None:
            self._add(new)
        before = self.ids
        self._update()
        return before ^ self.ids

    def _add(self, node: types.Node) -> None:
        if node.role != types.ROLE_WORKER or not node.data_path_address:
            return
        address = ip_address(node.data_path_address).packed
        if node.state == types.NODE_STATE_DOWN:
            self._down[node.meta.id] = address
        else:
            self._live[node.meta.id] = address
            self._taken[address] += 1

    def _update(self) -> None:
        length = len(next(iter(self._taken), b""))
        self.ids = frozenset(
            id_ for id_, each in self._down.items() if each in self._taken or length not in (0, len(each))
        )
