"""Garbage collection in a manager: higher thresholds, and a periodic full collection.

An ended gRPC stream is in a reference cycle, and may hold a connection, such as one to the former leader.
Python collects only as objects accumulate, so a quiet manager would keep that connection for hours.
"""

import gc
from typing import Final

from swarmnet.host.runtime.memory import trim_heap

COLLECTION_PERIOD_S: Final = 30.0


def freeze_startup_objects() -> None:
    """Exclude existing objects from collections, and collect less often. Call before any connection opens."""
    gc.freeze()
    gc.set_threshold(5_000, 5, 250)


def collect_garbage() -> None:
    """Free all unreachable objects, and return their memory to the kernel."""
    gc.collect()
    trim_heap()
