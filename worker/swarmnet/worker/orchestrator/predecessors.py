"""The rule for which of a node's tasks must end before another starts there.

The managers order the tasks that they know to be on a node. They cannot wait for one that they orphaned or
deleted, or for one of a service that was removed and created again.
"""

from collections import defaultdict
from collections.abc import Mapping
from dataclasses import dataclass

from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.orchestrator.mounts import DataUse, data_use, is_single_writer


@dataclass(frozen=True, slots=True)
class Claim:
    """The slot and the named volumes that a task occupies until its last process has exited.

    `name` is like `web.1`. `service_id` is empty if it is unknown, or the task has no service.
    """

    name: str = ""
    service_id: str = ""
    volumes: frozenset[str] = frozenset()

    @classmethod
    def of(cls, name: str, service_id: str, spec: types.ServiceSpec) -> Claim:
        named = (each.source for each in spec.mounts if each.type == types.MOUNT_TYPE_VOLUME)
        return cls(name, service_id, frozenset(filter(None, named)))

    def is_of_service(self, other: Claim) -> bool:
        if self.service_id and other.service_id:
            return self.service_id == other.service_id
        return self.name.rpartition(".")[0] == other.name.rpartition(".")[0]

    def is_in_slot(self, other: Claim) -> bool:
        return self.is_of_service(other) and self.name.rpartition(".")[2] == other.name.rpartition(".")[2]


def keeps_data(task: types.Task) -> bool:
    """Report whether a second copy of a service's task could damage data."""
    return bool(task.service_id) and data_use(task.spec) is DataUse.WRITES


class Occupants:
    """The tasks that may have processes on a node. `assigned` has those that the managers expect there."""

    def __init__(self, claims: Mapping[str, Claim], assigned: Mapping[str, types.Task]) -> None:
        self._claims = claims
        self._desired = {id_: each.desired_state for id_, each in assigned.items()}
        self._stopping: list[str] = []
        self._wanted = defaultdict[str, list[str]](list)
        for id_, claim in claims.items():
            (self._wanted[claim.name] if self._is_wanted(id_) else self._stopping).append(id_)

    def find_blocker(self, task: types.Task, name: str) -> str:
        """Return the id of a task that must end before `task` starts, or an empty string."""
        if not task.service_id:
            return ""
        claim = Claim.of(name, task.service_id, task.spec)
        others = (id_ for id_ in (*self._stopping, *self._wanted.get(name, ())) if id_ != task.meta.id)
        return next((id_ for id_ in others if self._blocks(id_, task, claim)), "")

    def _is_wanted(self, task_id: str) -> bool:
        return self._desired.get(task_id, types.TASK_STATE_REMOVE) <= types.TASK_STATE_RUNNING

    def _blocks(self, other_id: str, task: types.Task, claim: Claim) -> bool:
        other = self._claims[other_id]
        is_removed = self._desired.get(other_id, types.TASK_STATE_REMOVE) == types.TASK_STATE_REMOVE
        shares_volume = not claim.volumes.isdisjoint(other.volumes)
        if not claim.is_of_service(other):  # services that exist together may share a volume on purpose
            return shares_volume and (is_removed or other.name == claim.name)
        if not claim.is_in_slot(other):
            return False
        if self._is_wanted(other_id):  # in a start-first update or rollback, it stops only after this start
            return False
        return task.spec.update.order != types.UPDATE_ORDER_START_FIRST or (
            is_removed and (shares_volume or is_single_writer(task.spec))
        )
