"""The endpoints that all nodes on a network should have, and what one node's answer lacks of them."""

from collections.abc import Mapping
from enum import Enum, auto
from typing import Final, NamedTuple

from swarmnet.api.v1 import dispatcher_pb2 as dispatcher
from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.network.dns.endpoint_digests import Known, bucket_of, can_be_renamed
from swarmnet.core.network.endpoints import signed_names
from swarmnet.core.network.index import EndpointIndex
from swarmnet.core.orchestrator.task_table import find_task
from swarmnet.core.orchestrator.tasks import is_ended, is_wanted
from swarmnet.core.store.state import State

_ENDPOINTS_PER_BUCKET: Final = 8


class Phase(Enum):
    """A stored task's state, by what it demands of the nodes on its networks."""

    STARTING = auto()
    """Nothing. This includes an unreachable task, which only some nodes may still reach."""
    SERVING = auto()
    """It is in their forwarding, DNS and load balancing."""
    STOPPING = auto()
    """It gets no new connections."""
    ENDED = auto()
    """It is in no DNS record. This includes a retained lease, whose container has stopped."""


def phase_of(task: types.Task | None) -> Phase:
    if task is None or is_ended(task) or task.retained:
        return Phase.ENDED
    if task.unreachable:
        return Phase.STARTING
    if not is_wanted(task):
        return Phase.STOPPING
    return Phase.SERVING if task.state == types.TASK_STATE_RUNNING else Phase.STARTING


class Lacks(NamedTuple):
    """The endpoints that one node has wrong on one network. Both map an endpoint's id to its node's."""

    missing: Mapping[str, str]
    outdated: Mapping[str, str]


class _Expected(NamedTuple):
    phase: Phase
    known: Known


class ExpectedEndpoints:
    """A snapshot of one network's stored endpoints, taken node by node. `version` counts its changes."""

    def __init__(self, state: State, network_id: str) -> None:
        self._state, self._network_id = state, network_id
        count = len(state.get_index(EndpointIndex).objects_on(network_id)) // _ENDPOINTS_PER_BUCKET + 1
        self._buckets: list[dict[str, _Expected]] = [{} for _ in range(count)]
        self._by_node: dict[str, set[_Expected]] = {}
        self.digests = dispatcher.EndpointDigests(network_id=network_id, buckets=[0] * count)
        self.version = 0

    def read(self, node_id: str) -> None:
        """Replace the snapshot of a node's endpoints with those that are stored now."""
        ids = self._state.get_index(EndpointIndex).ids_on(self._network_id, node_id)
        old, new = self._by_node.get(node_id, set()), set(filter(None, map(self._stored, ids)))
        self._by_node[node_id] = new
        self.version += old != new
        for each in (*(old - new), *(new - old)):
            bucket = bucket_of(each.known.id, len(self._buckets))
            self.digests.buckets[bucket] ^= each.known.digest()
            if each in new:
                self._buckets[bucket][each.known.id] = each
            else:
                self._buckets[bucket].pop(each.known.id, None)

    def lacks(self, found: dispatcher.EndpointDifferences, before: Lacks | None) -> Lacks:
        """Judge a node's differences from this version. `before` is the result for its previous answer.

        A difference that a later change explains is none. Only the first answer can bring up an outdated
        endpoint that is not in the snapshot, or tasks that keep starting and ending would prolong the wait.
        """
        buckets = (self._buckets[each] for each in set(found.buckets) if each < len(self._buckets))
        expected = {id_: each for bucket in buckets for id_, each in bucket.items()}
        known = {e.id: Known(e.id, e.node_id, e.use, tuple(e.names)) for e in found.endpoints}
        missing = {
            id_: each.known.node_id
            for id_, each in expected.items()
            if each.phase is Phase.SERVING and known.get(id_) != each.known and self._stored(id_) == each
        }
        outdated = {}
        for id_, each in known.items():
            if id_ in expected:
                is_wrong = expected[id_].phase is Phase.STOPPING and each.use != dispatcher.ENDPOINT_USE_IDLE
                is_wrong = is_wrong and self._phase(id_) is not Phase.SERVING
            else:
                is_wrong = (before is None or id_ in before.outdated) and self._phase(id_) is Phase.ENDED
            if is_wrong:
                outdated[id_] = each.node_id
        return Lacks(missing, outdated)

    def _phase(self, id_: str) -> Phase:
        return phase_of(find_task(self._state, id_))

    def _stored(self, id_: str) -> _Expected | None:
        task = find_task(self._state, id_)
        if task is None or (phase := phase_of(task)) is Phase.ENDED:
            return None
        use = dispatcher.ENDPOINT_USE_SERVING if phase is Phase.SERVING else dispatcher.ENDPOINT_USE_IDLE
        for each in task.attachments:
            if each.network_id == self._network_id:
                names = signed_names(each.names, each.signature) if can_be_renamed(id_) else ()
                return _Expected(phase, Known(id_, task.node_id, use, names))
        return None
