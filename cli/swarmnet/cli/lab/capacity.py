"""What a large lab needs of the one kernel that all its hosts share."""

import math
from collections.abc import Callable
from pathlib import Path
from typing import Final

from swarmnet.cli.lab import guest

_DAEMONS_PER_GIB: Final = 6
"""Each with its host's init process, its namespaces and a few small tasks."""
_DEFAULT_NEIGHBOURS: Final = 1024
_NEIGHBOURS_PER_PAIR: Final = 4
"""One entry on the underlay, and room for tasks that talk to each other."""


def guest_memory_bytes(daemons: int) -> int:
    """Return the memory that user-mode-linux or qemu gets for a lab with that many daemons."""
    return max(guest.MEMORY_BYTES, (1 + math.ceil(daemons / _DAEMONS_PER_GIB)) << 30)


def raise_neighbour_limits(
    hosts: int, report: Callable[[str], None], sysctl: Path = Path("/proc/sys")
) -> None:
    """Make room in the neighbour tables for every pair of hosts, or `report` how to.

    By default all namespaces share 1,024 entries, which 33 hosts fill. A lab's workers cannot raise the limit
    as real ones do, because only the machine's own namespace has the setting.
    """
    needed = _NEIGHBOURS_PER_PAIR * hosts * hosts
    if needed <= _DEFAULT_NEIGHBOURS:
        return
    raised, refused = [], []
    for name in (f"net.ipv{version}.neigh.default.gc_thresh{n}" for version in (4, 6) for n in (3, 2)):
        path = sysctl / name.replace(".", "/")
        try:
            if path.parents[2].exists() and int(path.read_text()) < needed:  # IPv6 may be disabled
                path.write_text(str(needed))
                raised.append(f"{name}={needed}")
        except OSError:  # read-only or hidden, as in a container
            refused.append(f"{name}={needed}")
    if raised:
        report(f"raised this kernel's limits for {hosts} hosts: {' '.join(raised)}")
    if refused:
        report(
            f"cannot raise the neighbour table limits from here, so {hosts} hosts may lose packets; "
            f"if the machine's are lower, run `sysctl -w {' '.join(refused)}` on it"
        )
