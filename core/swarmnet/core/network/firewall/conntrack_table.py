"""The size of a host's conntrack table, and when it counts as too full.

All network namespaces share one hash table and one limit, but the kernel compares each namespace's own count
with that limit. So the host, its mesh sandbox and each task's sandbox can run out separately.
"""

import math
from dataclasses import dataclass
from typing import Final, NamedTuple

_BYTES_PER_ENTRY: Final = 8192
"""Of the host's memory. An entry takes about 400 bytes, so a full table takes a twentieth."""
_MOST_ENTRIES: Final = 1 << 20
_ENTRIES_PER_BUCKET: Final = 4
"""As in kube-proxy. More buckets would slow down every dump, which walks even the empty ones."""
NEARLY_FULL_PERCENT: Final = 80
PORT_QUOTA: Final = "published-ports"
"""The name of the quota that limits the open flows of each published port."""
HOLD_S: Final = 60
"""A condition outlasts its cause by this long, because each change is a write to the managers' store."""


class Size(NamedTuple):
    """The values of nf_conntrack_max and nf_conntrack_buckets. A limit of 0 `entries` is none."""

    entries: int
    buckets: int


def wanted_size(found: Size, memory_bytes: int) -> Size:
    """Return the size for a host with that much memory. No part is smaller than what was `found`."""
    entries = min(memory_bytes // _BYTES_PER_ENTRY // 1024 * 1024, _MOST_ENTRIES)
    return Size(
        found.entries and max(found.entries, entries), max(found.buckets, entries // _ENTRIES_PER_BUCKET)
    )


@dataclass(frozen=True, slots=True)
class Fill:
    """The history of one namespace's table. Times are monotonic."""

    entries: int = 0
    drops: int | None = None
    """The kernel's count at the last reading that had one."""
    new_drops: int = 0
    nearly_full_at: float = -math.inf
    dropped_at: float = -math.inf

    def needs_drops(self, entries: int, limit: int) -> bool:
        """Report whether a lack of entries can explain drops. The kernel's counter has rare other causes."""
        return limit <= 2 * max(self.entries, entries)

    def after(self, now: float, entries: int, limit: int, drops: int | None, *, refused: bool) -> Fill:
        """Return the history with a new reading. `refused` means that a published port is at its quota."""
        new = 0
        if drops is not None and self.drops is not None and self.needs_drops(entries, limit):
            new = max(drops - self.drops, 0)
        is_nearly_full = limit * NEARLY_FULL_PERCENT < entries * 100
        return Fill(
            entries,
            self.drops if drops is None else drops,
            new,
            now if is_nearly_full else self.nearly_full_at,
            now if new or refused else self.dropped_at,
        )

    def is_dropping(self, now: float) -> bool:
        return now - self.dropped_at < HOLD_S

    def is_short(self, now: float) -> bool:
        """Report whether the table is nearly full or drops, or did so within `HOLD_S`."""
        return now - max(self.nearly_full_at, self.dropped_at) < HOLD_S
