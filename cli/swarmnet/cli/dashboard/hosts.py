"""What the nodes' hosts have in use, as the dashboard's page is told of it."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Final, TypedDict

from swarmnet.api.v1 import control_pb2 as control
from swarmnet.api.v1 import health_pb2 as health
from swarmnet.cli.dashboard.snapshot import memoized
from swarmnet.core.text.timestamps import seconds


class Host(TypedDict):
    """Sizes in bytes."""

    cpu: float | None
    """The share of CPU time that was used since the last reading; null: not known, or that reading is too
    old."""
    memory: int
    memory_total: int
    disk: int
    disk_total: int
    """The size of the disk with the state directory; 0: not told."""


_LONGEST_S: Final = 60.0


@memoized
def hosts(
    nodes: Sequence[control.NodeView],
    told: control.GetHealthResponse | None,
    before: control.GetHealthResponse | None,
) -> Mapping[str, Host]:
    """What each node's host has in use, by node id. A manager has the figures of the worker on its host.
    Nodes that did not tell are left out."""
    earlier = {each.node_id: each for each in before.nodes} if before is not None else {}
    answers = told.nodes if told is not None else ()
    use = {each.node_id: _host(each, earlier.get(each.node_id)) for each in answers if each.HasField("use")}
    pairs = ((each.node.host_manager_id, each.node.meta.id) for each in nodes)
    return use | {manager: use[worker] for manager, worker in pairs if manager and worker in use}


def _host(node: health.NodeHealth, before: health.NodeHealth | None) -> Host:
    return {
        "cpu": None if before is None else _busy(node, before),
        "memory": node.use.memory_bytes,
        "memory_total": node.use.memory_total_bytes,
        "disk": node.disk.total_bytes - node.disk.free_bytes,
        "disk_total": node.disk.total_bytes,
    }


def _busy(node: health.NodeHealth, before: health.NodeHealth) -> float | None:
    """The share of CPU time since `before`. A host that was started anew counts from 0 again."""
    busy = seconds(node.use.busy) - seconds(before.use.busy)
    whole = busy + seconds(node.use.idle) - seconds(before.use.idle)
    recent = seconds(node.clock) - seconds(before.clock) < _LONGEST_S
    return (
        round(busy / whole, 3) if recent and before.HasField("use") and 0 <= busy <= whole and whole else None
    )
