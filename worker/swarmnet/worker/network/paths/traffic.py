"""Detection of the networks on which this host sends, from the counters of their VXLAN devices.

Probes leave through the host's own sockets, so these counters do not include them.
"""

import math
from collections import deque
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Final

from swarmnet.core.network.datapath.desired import Peer
from swarmnet.core.network.datapath.layout import VXLAN_NAMES
from swarmnet.worker.network.overlay.namespaces import in_namespace_at

_PERIOD_TICKS: Final = 4
_BATCH_NETWORKS: Final = 8
_MAX_BATCHES: Final = 4
"""Many networks are read in turns, but each more often than a busy path sends a full-size probe."""
_DEVICES: Final = frozenset(each.encode() for each in VXLAN_NAMES)
_SENT: Final = slice(9, 12)
"""Packets, errors and drops. A packet that this host refuses as too large counts only in the last two."""


def count_sent(namespace: Path) -> int | None:
    """Return the number of packets that a network's tunnels have tried to send, or None if it is unknown."""
    try:
        # Unlike netlink, this file does not wait for the lock that changes of the data path hold.
        with in_namespace_at(str(namespace)), open("/proc/thread-self/net/dev", "rb", buffering=0) as file:
            rows = [each.partition(b":") for each in file.read().splitlines()]
    except OSError:
        return None
    return sum(sum(map(int, rest.split()[_SENT])) for name, _, rest in rows if name.strip() in _DEVICES)


class Traffic:
    """Watches the networks' counters. `count` is like `count_sent`, but takes a network's ID."""

    def __init__(self, count: Callable[[str], int | None]) -> None:
        self._count = count
        self._peers: Mapping[str, tuple[Peer, ...]] = {}
        self._turns = deque[tuple[str, int | None]]()
        """Each network's ID and last count, the next to be read first."""

    def set_networks(self, peers: Mapping[str, tuple[Peer, ...]]) -> None:
        """Take the peers of each network, by its ID."""
        if peers.keys() != self._peers.keys():
            self._turns = deque(each for each in self._turns if each[0] in peers)
            self._turns.extend((id_, 0) for id_ in peers if id_ not in self._peers)
        self._peers = peers

    def tick(self, tick: int) -> set[str]:
        """Return the IDs of the peers to which this host may have sent since the previous reading."""
        found: set[str] = set()
        if tick % _PERIOD_TICKS == 0:
            total = len(self._turns)
            for _ in range(min(total, max(_BATCH_NETWORKS, math.ceil(total / _MAX_BATCHES)))):
                id_, before = self._turns.popleft()
                self._turns.append((id_, count := self._count(id_)))
                if count is None or count != before:
                    found.update(each.node_id for each in self._peers[id_])
        return found
