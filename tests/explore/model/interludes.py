"""A worker that stalls or restarts within a watched action, which must lose no request for that."""

from collections.abc import Sequence
from math import inf
from typing import Final, NamedTuple

from tests.explore.model.excuses import NEWS_S, RECEIPT_S
from tests.explore.model.history import pace_of, tolerated_silence_s
from tests.explore.model.state import Fault, Kind, Model, Setup, require

_LONGEST_S: Final = 10.0
_KINDS: Final = {"--stall": Kind.PAUSED, "--restart": Kind.RESTARTING}


class Interlude(NamedTuple):
    """`--stall=HOST:SECONDS[:DELAY]`, or `--restart` likewise. Without a delay, it precedes the work."""

    kind: Kind
    host: str
    seconds: float
    delay_s: float = 0

    @property
    def noun(self) -> str:
        return "stall" if self.kind is Kind.PAUSED else "restart"

    def expect(self, model: Model) -> None:
        require(self.host in model.setup.workers and self.seconds <= longest_s(model.setup))
        require(self.kind is Kind.PAUSED or (self.host, "worker") not in model.setup.spared)
        # After a delay, the work may have shut the leader down. A new root ends the worker's session.
        has_session = not (self.delay_s or model.changes.rotating_root)
        fault = Fault(self.kind, self.host, "worker", announced=self.kind is Kind.RESTARTING and has_session)
        model.changes.passing.append(fault)
        model.changes.faults.add(fault)
        model.changes.faulty.add(self.host)


def split_interlude(words: Sequence[str]) -> tuple[list[str], Interlude | None]:
    """Return a line's other arguments, and the interlude that its last one describes."""
    option, _, value = words[-1].partition("=") if words else ("", "", "")
    if option not in _KINDS:
        return list(words), None
    host, *times = value.split(":")
    return list(words[:-1]), Interlude(_KINDS[option], host, *map(float, times))


def longest_s(setup: Setup) -> float:
    """Return the longest interlude, which must not get the worker marked down."""
    return min(_LONGEST_S, tolerated_silence_s(setup) - 1)


def given_up_at(began: float, back: float, setup: Setup, load: float) -> float:
    """Return when the peers may have stopped waiting for the worker. Usually they may not."""
    pace = pace_of(setup if setup.emulated or setup.qemu else Setup(), load)
    return began + RECEIPT_S if back + pace.limit_s(NEWS_S) > began + RECEIPT_S else inf
