"""Rules that decide whether the run's own actions explain a stopped task or a node that is marked down.

The rules do no I/O. Each replicated change is judged against the state at the time of that change.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Final

from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.limits import HEARTBEAT_PERIOD_S, HEARTBEATS_MISSED_DOWN

FAILS: Final = "soak.fails"
"""The label of services whose tasks are expected to exit."""
BYSTANDER: Final = "bystander"
"""A global service on no network, which the run never changes. Only an outage of its node may stop a task."""
SILENCE_S: Final = HEARTBEATS_MISSED_DOWN * HEARTBEAT_PERIOD_S
_EARLY_S: Final = HEARTBEAT_PERIOD_S + 1.0
"""The time by which a node's last heartbeat may precede the start of its outage."""
_LATE_S: Final = 5.0
"""The time from the end of an outage until the managers, and then this process, see the node again."""


def was_stopped(before: types.Task, after: types.Task) -> bool:
    """Report whether a task that was meant to run has now stopped or been told to stop."""
    was_active = before.desired_state <= types.TASK_STATE_RUNNING and before.state <= types.TASK_STATE_RUNNING
    is_active = after.desired_state <= types.TASK_STATE_RUNNING and after.state <= types.TASK_STATE_RUNNING
    return was_active and not is_active


def cause(task: types.Task, service: types.Service | None, node: types.Node | None, lost_s: float) -> str:
    """Return the action of the run that explains why the task stopped, or an empty string if none does.

    `lost_s` is the time since the task's node was last marked down. That event is judged separately.
    """
    if service is None:
        return "its service was removed"
    if service.spec.mode == types.SERVICE_MODE_REPLICATED and task.slot > service.spec.replicas:
        return "its service was scaled down"
    if task.spec_version != service.spec_version:
        return "its service was updated"
    if FAILS in service.spec.labels:
        return "it may fail"
    if node is None and task.node_id:
        return "its node was removed"
    if node is not None and node.availability == types.AVAILABILITY_DRAIN:
        return "its node is drained"
    if lost_s < _LATE_S or (node is not None and node.state == types.NODE_STATE_DOWN):
        return "its node was marked down"
    return ""


@dataclass
class Outage:
    """A period in which the run kept a node from sending heartbeats, in seconds since the run started."""

    begin_s: float
    end_s: float | None = None
    seen: bool = False
    """True once the node has been marked down for this outage. An outage explains only one such event."""

    def explains(self, at_s: float) -> bool:
        if self.seen:
            return False
        long_enough = at_s >= self.begin_s + SILENCE_S - _EARLY_S
        return long_enough and (self.end_s is None or at_s <= self.end_s + _LATE_S)


@dataclass
class Outages:
    """The outages of each host. The lists only grow, so one thread may read while another writes."""

    _by_host: dict[str, list[Outage]] = field(default_factory=dict)

    def begin(self, host: str, now_s: float) -> Outage:
        outage = Outage(now_s)
        self._by_host.setdefault(host, []).append(outage)
        return outage

    def in_outage(self, host: str) -> bool:
        return any(each.end_s is None for each in tuple(self._by_host.get(host, ())))

    def recently_affected(self, host: str, now_s: float) -> bool:
        """Report whether the host is in an outage, or one has just ended."""
        return any(
            outage.begin_s <= now_s and (outage.end_s is None or now_s <= outage.end_s + _LATE_S)
            for outage in tuple(self._by_host.get(host, ()))
        )

    def explain(self, host: str, at_s: float) -> bool:
        """Report whether an outage explains marking the host down at `at_s`, and if so mark it as used."""
        for outage in tuple(self._by_host.get(host, ())):
            if outage.explains(at_s):
                outage.seen = True
                return True
        return False


def settled(service: types.Service, tasks: Mapping[str, types.Task], nodes: Mapping[str, types.Node]) -> bool:
    """Report whether every slot of the service runs a task of the latest spec, with no update in progress."""
    if service.update_status.state in (types.UPDATE_STATE_UPDATING, types.UPDATE_STATE_ROLLBACK_STARTED):
        return False
    running = [
        task
        for task in tasks.values()
        if task.service_id == service.meta.id
        and task.state == types.TASK_STATE_RUNNING
        and task.desired_state == types.TASK_STATE_RUNNING
        and task.spec_version == service.spec_version
    ]
    if service.spec.mode == types.SERVICE_MODE_REPLICATED:
        return len(running) == service.spec.replicas
    workers = [each for each in nodes.values() if each.role == types.ROLE_WORKER]
    return len(running) == sum(each.state == types.NODE_STATE_READY for each in workers)
