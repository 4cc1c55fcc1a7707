"""CPU, memory and disk usage of each host, for the dashboard."""

from collections.abc import Mapping, Sequence
from typing import Final, TypedDict

from swarmnet.api.v1 import control_pb2 as control
from swarmnet.api.v1 import health_pb2 as health
from swarmnet.cli.dashboard.snapshot import memoized
from swarmnet.core.text.timestamps import seconds


class Host(TypedDict):
    """Resource usage of a host. Sizes are in bytes."""

    cpu: float | None
    """Fraction of CPU time used since the previous sample, or null if there is no recent one."""
    memory: int
    memory_total: int
    disk: int
    disk_total: int
    """Size of the disk that holds the state directory, or 0 if not reported."""


_MAX_SAMPLE_AGE_S: Final = 60.0


@memoized
def hosts(
    nodes: Sequence[control.NodeView],
    current: control.GetHealthResponse | None,
    before: control.GetHealthResponse | None,
) -> Mapping[str, Host]:
    """Return each host's CPU, memory and disk usage by node ID, omitting nodes that reported none.

    CPU usage is measured since the sample `before`. A manager gets the figures of the worker on its host.
    """
    earlier = {each.node_id: each for each in before.nodes} if before is not None else {}
    answers = current.nodes if current is not None else ()
    use = {each.node_id: _host(each, earlier.get(each.node_id)) for each in answers if each.HasField("use")}
    pairs = ((each.node.host_manager_id, each.node.meta.id) for each in nodes)
    return use | {manager: use[worker] for manager, worker in pairs if manager and worker in use}


def _host(node: health.NodeHealth, before: health.NodeHealth | None) -> Host:
    return {
        "cpu": None if before is None else _cpu_fraction(node, before),
        "memory": node.use.memory_bytes,
        "memory_total": node.use.memory_total_bytes,
        "disk": node.disk.total_bytes - node.disk.free_bytes,
        "disk_total": node.disk.total_bytes,
    }


def _cpu_fraction(node: health.NodeHealth, before: health.NodeHealth) -> float | None:
    """Return the fraction of CPU time used between two samples, or None after a reboot or a long gap."""
    busy = seconds(node.use.busy) - seconds(before.use.busy)
    total = busy + seconds(node.use.idle) - seconds(before.use.idle)
    recent = seconds(node.clock) - seconds(before.clock) < _MAX_SAMPLE_AGE_S
    return (
        round(busy / total, 3) if recent and before.HasField("use") and 0 <= busy <= total and total else None
    )
