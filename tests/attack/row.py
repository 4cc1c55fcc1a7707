"""One row of the attack table: an attack, run under background traffic, and its result."""

from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from enum import Enum
from functools import partial
from itertools import cycle
from typing import Any, Final

from tests.attack.testbed import A, B, Seen, Testbed

Shot = Callable[[], None]
"""A function that sends one packet."""
_DIRECTIONS: Final = ((A, 1, 2), (A, 2, 1), (B, 1, 2), (B, 2, 1))
NOT_MEASURED: Final = "not measured"


class Expected(Enum):
    NOTHING = "nothing may be delivered or leaked"
    ALL_IN = "a control: all that is sent is delivered"
    ALL_OUT = "a control: as much leaks as is sent"
    OPEN = "told without a bound"


@dataclass(frozen=True, slots=True)
class Row:
    """An attack and its expected outcome. `attack` takes the testbed and the packet count of each kind.

    `sabotage` removes a protection: during the attack, or before it for a control. `renew` resets the testbed
    afterwards. `quiet` allows background traffic to be lost; otherwise all of it must arrive.
    """

    case: str
    attack: Callable[[Testbed, int], Iterable[Shot]]
    expected: Expected = Expected.NOTHING
    network: str = "encrypted"
    sabotage: Callable[[Testbed], None] | None = None
    renew: bool = False
    quiet: bool = False
    docker: str = NOT_MEASURED

    def run(self, testbed: Testbed, count: int) -> Result:
        shots = list(self.attack(testbed, count))
        if self.sabotage is not None:
            at = len(shots) // 4 if self.expected is Expected.NOTHING else 0
            shots.insert(at, partial(self.sabotage, testbed))
        with testbed.watched() as seen:
            traffic_sent = _under_traffic(testbed, shots)
        if self.expected is Expected.NOTHING and not self.quiet:
            testbed.wait_for_traffic(seen, traffic_sent)
        if self.renew:
            testbed.renew()
        return Result(self, len(shots) - (self.sabotage is not None), traffic_sent, seen)


def _under_traffic(testbed: Testbed, shots: Sequence[Shot]) -> int:
    """Interleave the shots with task traffic, and return the number of datagrams that tasks sent.

    One more datagram in each direction follows the last shot.
    """
    before, directions = testbed.traffic_sent, cycle(_DIRECTIONS)
    for shot in shots:
        testbed.send_datagram(*next(directions))
        shot()
    for direction in _DIRECTIONS:
        testbed.send_datagram(*direction)
    return testbed.traffic_sent - before


@dataclass(frozen=True, slots=True)
class Result:
    row: Row
    sent: int
    traffic_sent: int
    seen: Seen

    @property
    def ok(self) -> bool | None:
        """True if the outcome is as expected, or None if the row has no expectation."""
        if self.row.expected is Expected.OPEN:
            return None
        if self.sent == 0:
            return False
        match self.row.expected:
            case Expected.NOTHING:
                nothing = self.seen.alien == self.seen.leaked == 0
                return nothing and (self.row.quiet or self.seen.received == self.traffic_sent)
            case Expected.ALL_IN:
                return self.seen.alien >= self.sent
            case Expected.ALL_OUT:
                return self.seen.leaked >= self.sent

    def figure(self) -> dict[str, Any]:
        """Return the row's JSON record. For a control, `target` is the minimum to be delivered or leaked."""
        expected = self.row.expected
        bound = {Expected.NOTHING: 0, Expected.OPEN: None}.get(expected, self.sent)
        return {
            "bench": "attack",
            "case": self.row.case,
            "network": self.row.network,
            "unit": "packets",
            "sent": self.sent,
            "delivered": self.seen.alien,
            "leaked": self.seen.leaked,
            "traffic_sent": self.traffic_sent,
            "traffic_heard": self.seen.received,
            "docker_swarm": self.row.docker,
            "target": bound,
            "target_is": expected.value,
            "reach": bound,
            "reach_is": expected.value,
            "ok": self.ok,
        }
