"""The index of the storage that workers report, by name."""

from collections.abc import Iterable, Mapping, Sequence
from copy import deepcopy
from itertools import chain

from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.errors import InvalidArgument
from swarmnet.core.ids import check_name
from swarmnet.core.orchestrator.slots.volumes.names import LOCATION
from swarmnet.core.orchestrator.slots.volumes.records import MAX_USERS
from swarmnet.core.orchestrator.storage import holds_slot


class Records:
    """One list of the reports. A node has two records of a name if processes and containers both used it."""

    def __init__(self, prefix: str = "") -> None:
        self._prefix = prefix
        self._records: dict[str, dict[str, list[types.VolumeCopy]]] = {}

    def of(self, name: str) -> Mapping[str, Sequence[types.VolumeCopy]]:
        """Return the records of a name, by node id."""
        return self._records.get(name, {})

    def on(self, name: str, node_id: str) -> Sequence[types.VolumeCopy]:
        return self.of(name).get(node_id, ())

    def replace(
        self, node_id: str, old: Iterable[types.VolumeCopy], new: Iterable[types.VolumeCopy]
    ) -> set[str]:
        """Replace a node's records, and return the names that it no longer has."""
        before = {name for each in old if node_id in self.of(name := self._prefix + each.name)}
        for name in before:
            del self._records[name][node_id]
            if not self._records[name]:
                del self._records[name]
        for record in filter(_is_valid, new):
            self._records.setdefault(self._prefix + record.name, {}).setdefault(node_id, []).append(record)
        return {name for name in before if node_id not in self.of(name)}


class Reports:
    """The workers' records, as in `VolumeReport`."""

    def __init__(self) -> None:
        self.copies, self.missing, self.mounts = Records(), Records(), Records(LOCATION)
        self.out_of_reach = Records()
        self.foreign = Records()
        """The foreign ones of `copies`."""

    def holds_slots(self, name: str, node_id: str) -> bool:
        """Report whether a volume is the node's own. Until it has said, the other nodes' word counts."""
        here = list(filter(_is_telling, self.copies.on(name, node_id)))
        records = here or filter(_is_telling, chain.from_iterable(self.copies.of(name).values()))
        verdicts = (holds_slot(record.storage) for record in records)
        return bool(self.missing.on(name, node_id)) or next(verdicts, True) or any(verdicts)

    def replace(self, node_id: str, old: types.VolumeReport, new: types.VolumeReport) -> set[str]:
        """Replace a node's report, and return the names of the volumes that it no longer has."""
        if old == new:
            return set()
        new = deepcopy(new)  # a submessage would keep its whole command in memory
        self.missing.replace(node_id, old.missing, new.missing)
        self.mounts.replace(node_id, old.mounts, new.mounts)
        self.out_of_reach.replace(node_id, old.out_of_reach, new.out_of_reach)
        self.foreign.replace(node_id, old.copies, (each for each in new.copies if each.foreign))
        removed = self.copies.replace(node_id, old.copies, new.copies)
        return set() if new.omitted else removed


def _is_telling(record: types.VolumeCopy) -> bool:
    """Report whether a record says what a volume is. A bound directory in format 6 may be anything."""
    return bool(record.storage) or not record.bound


def _is_valid(record: types.VolumeCopy) -> bool:
    """Report whether a worker's names are fit for messages and suggested commands."""
    try:
        for name in record.name, *(each.service for each in record.users), *filter(None, [record.container]):
            check_name(name, "volume", longest=255)
    except InvalidArgument:
        return False
    return len(record.users) <= MAX_USERS
