"""The simulated network between gossip nodes."""

from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from random import Random
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from tests.sim.cluster import Node

SEGMENTS_S: Final = (1.0, 1.0, 0.2, 0.2, 0.2)
"""The retransmission delay for each lost segment of a sync: SYN, SYN-ACK, challenge, request, reply.

The values are RFC 6298's initial timeout and Linux's minimum timeout.
"""


@dataclass
class Wire:
    """A network's faults. `delay` is a range in seconds, and `cut(source, target)` blocks that direction."""

    loss: float = 0.0
    duplication: float = 0.0
    delay: tuple[float, float] = (0.0002, 0.002)
    cut: Callable[[str, str], bool] | None = None

    def loses(self, random: Random, source: Node, target: Node, payload: bytes) -> bool:
        return random.random() < self.loss

    def segments(self, random: Random, source: Node, target: Node) -> Sequence[bool]:
        """Return, for each TCP segment of a sync, whether its first transmission is lost."""
        return [random.random() < self.loss for _ in SEGMENTS_S]


def groups(*parts: Iterable[str]) -> Callable[[str, str], bool]:
    """Return a partition between the groups, for Wire.cut. Nodes in no group still reach all others."""
    of = {name: index for index, part in enumerate(parts) for name in part}
    return lambda source, target: source in of and target in of and of[source] != of[target]
