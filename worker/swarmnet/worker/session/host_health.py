"""The health report of this host: clock, disk, CPU and memory use, and gossip members."""

import os
import time
from collections.abc import Iterable
from importlib.metadata import version
from pathlib import Path
from typing import Final

from swarmnet.api.v1 import health_pb2 as health
from swarmnet.core.network.gossip.members import Rumor
from swarmnet.core.text.timestamps import duration, stamp
from swarmnet.host.aio.disk_thread import DiskThread
from swarmnet.host.system import disk

_PROC: Final = Path("/proc")
_IDLE: Final = (3, 4)
"""The indices of idle and iowait on the `cpu` line of /proc/stat. The guest columns repeat others."""


async def read_health(state_dir: Path, members: Iterable[Rumor], thread: DiskThread) -> health.NodeHealth:
    """Return this host's health report. Raise OSError if the state directory is unwritable or stalled."""
    sync_s, space = await thread.run(lambda: (disk.measure_sync_s(state_dir), _disk_space(state_dir)))
    return health.NodeHealth(
        disk_sync=duration(sync_s),
        members=[
            health.MemberSeen(
                node_id=member.node_id,
                address=member.address,
                state=member.state.name.lower(),
                version=_version(member.meta),
            )
            for member in members
        ],
        version=version("swarmnet"),
        clock=stamp(time.time()),
        disk=space,
        use=read_host_use(_PROC),
    )


def _disk_space(state_dir: Path) -> health.DiskRoom:
    room = disk.room(state_dir)
    return health.DiskRoom(free_bytes=room.free_bytes, low_bytes=room.low_bytes, total_bytes=room.total_bytes)


def read_host_use(proc: Path) -> health.HostUse:
    """Return the host's CPU time and memory use, read from the procfs mounted at `proc`."""
    ticks = [int(each) for each in (proc / "stat").read_text().partition("\n")[0].split()[1:9]]
    idle = sum(ticks[i] for i in _IDLE)
    lines = (line.split() for line in (proc / "meminfo").read_text().splitlines())
    memory = {name: 1024 * int(size) for name, size, *_ in lines}
    per_s = os.sysconf("SC_CLK_TCK")
    return health.HostUse(
        busy=duration((sum(ticks) - idle) / per_s),
        idle=duration(idle / per_s),
        memory_bytes=memory["MemTotal:"] - memory["MemAvailable:"],
        memory_total_bytes=memory["MemTotal:"],
    )


def _version(meta: bytes) -> str:
    """Return the version in a member's gossip metadata, or an empty string if it is not printable ASCII."""
    return meta.decode() if meta.isascii() and meta.decode().isprintable() else ""
