"""The index of the volumes that workers report, by name."""

from __future__ import annotations

from collections.abc import Mapping, Sequence

from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.errors import InvalidArgument
from swarmnet.core.ids import check_name
from swarmnet.core.orchestrator.slots.volumes.records import MAX_USERS


class Reports:
    """The workers' records. A node has two of one name if both processes and containers used that name."""

    def __init__(self) -> None:
        self._records: dict[str, dict[str, list[types.VolumeCopy]]] = {}

    def of(self, name: str) -> Mapping[str, Sequence[types.VolumeCopy]]:
        """Return the records of a volume, by node id."""
        return self._records.get(name, {})

    def replace(self, node_id: str, old: types.VolumeReport, new: types.VolumeReport) -> set[str]:
        """Replace a node's report, and return the names of the volumes that it no longer has."""
        if old == new:
            return set()
        before = {each.name for each in old.copies if node_id in self.of(each.name)}
        for name in before:
            del self._records[name][node_id]
            if not self._records[name]:
                del self._records[name]
        # Copied, because a submessage would keep its whole command in memory.
        for record in filter(_is_valid, types.VolumeReport(copies=new.copies).copies):
            self._records.setdefault(record.name, {}).setdefault(node_id, []).append(record)
        return set() if new.omitted else {name for name in before if node_id not in self.of(name)}


def _is_valid(record: types.VolumeCopy) -> bool:
    """Report whether a worker's names are fit for messages and suggested commands."""
    try:
        for name in record.name, *(each.service for each in record.users):
            check_name(name, "volume", longest=255)
    except InvalidArgument:
        return False
    return len(record.users) <= MAX_USERS
