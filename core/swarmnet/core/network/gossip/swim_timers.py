"""What becomes due in the membership (swim.py)."""

from __future__ import annotations

from dataclasses import dataclass
from typing import TypeAlias


@dataclass(frozen=True, slots=True)
class ProbeDue:
    """The next member's turn."""


@dataclass(frozen=True, slots=True)
class PingAgain:
    """Half of the time is over: perhaps only a datagram was lost."""

    sequence: int


@dataclass(frozen=True, slots=True)
class AckLate:
    """Time to ask others."""

    sequence: int


@dataclass(frozen=True, slots=True)
class ProbeOver:
    sequence: int


@dataclass(frozen=True, slots=True)
class PingLost:
    """A ping to a suspected member got no answer. That alone accuses nobody."""

    sequence: int


@dataclass(frozen=True, slots=True)
class RelayLate:
    """Time to tell the asker that the target does not answer."""

    sequence: int


@dataclass(frozen=True, slots=True)
class PingSuspect:
    """Once more, and see whether it answered the one before."""

    node_id: str
    incarnation: int


@dataclass(frozen=True, slots=True)
class SuspicionOver:
    node_id: str
    incarnation: int


Timer: TypeAlias = (
    ProbeDue | PingAgain | AckLate | ProbeOver | PingLost | RelayLate | PingSuspect | SuspicionOver
)
