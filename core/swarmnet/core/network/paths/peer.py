"""The record of one peer: its tunnels' paths, and whether their silence is a fault of the underlay.

    RUNNING -> RESTARTED      gossip shows a new process, which may not probe yet
    RESTARTED -> RUNNING      after the time that a start takes
    any -> ABSENT             gossip does not list it as alive
    ABSENT -> UNREACHABLE     for longer than a restart takes, so its link may be lost
    UNREACHABLE -> CUT_OFF    for as long as makes a tunnel blocked
    any absence -> RUNNING    gossip lists it again; or RESTARTED, with a new process

Silence leads to a fallback only while the peer is RUNNING. It is not reported while the peer is down, and a
block is not remembered while the peer is unreachable. Both excuses outlast their cause by BLOCKED_TICKS.
"""

from enum import IntEnum
from typing import Final

from swarmnet.core.network.paths.path import BLOCKED_TICKS, Path

_RESTART_TICKS: Final = 10
"""The time that a restarted worker gets between its first gossip and its first probe."""
_REMEMBER_TICKS: Final = 120
"""The time for which a removed tunnel stays blocked. An update of a service removes tunnels briefly."""


class Presence(IntEnum):
    """A peer's worker as gossip shows it."""

    RUNNING = 0
    RESTARTED = 1
    ABSENT = 2
    UNREACHABLE = 3
    CUT_OFF = 4


class PeerPath:
    """The state of the way to one peer. `paths` holds that of each tunnel, by the tunnel's name."""

    def __init__(self) -> None:
        self.paths: dict[str, Path] = {}
        self.presence = Presence.RUNNING
        self._boot: int | None = None
        self._now = self._since = 0
        self._reports_from = self._remembers_from = 0
        self._remembered: dict[str, int] = {}
        """The tick until which each removed tunnel would start as blocked."""

    @property
    def reports_silence(self) -> bool:
        return self._now >= self._reports_from

    @property
    def is_idle(self) -> bool:
        """True if a new record would behave the same."""
        return not (self.paths or self._remembered) and self.reports_silence

    def blocked(self) -> list[str]:
        """Return the names of the tunnels that are silent although the peer is up and reachable."""
        is_explained = self._now < self._remembers_from
        return [] if is_explained else [name for name, path in self.paths.items() if path.blocked]

    def remember_block(self, name: str) -> None:
        self._remembered[name] = self._now + _REMEMBER_TICKS

    def add(self, name: str, path: Path) -> None:
        self.paths[name] = path
        if self._remembered.pop(name, 0):
            path.assume_blocked()

    def remove(self, name: str) -> None:
        if name in self.blocked():
            self.remember_block(name)
        del self.paths[name]

    def tick(self, boot: int | None, *, is_down: bool) -> bool:
        """Advance by TICK_S, and report whether the peer's conditions may have changed.

        `boot` identifies the peer's process, and is None unless gossip lists it as alive.
        """
        before = self.presence, self.reports_silence, self._now < self._remembers_from
        self._now = now = self._now + 1
        if self._remembered:
            self._remembered = {name: until for name, until in self._remembered.items() if until > now}
        self._follow(boot)
        if is_down:
            self._reports_from = now + BLOCKED_TICKS
        if is_down or self.presence >= Presence.UNREACHABLE:
            self._remembers_from = now + BLOCKED_TICKS
        return before != (self.presence, self.reports_silence, now < self._remembers_from)

    def _follow(self, boot: int | None) -> None:
        now, presence = self._now, self.presence
        if not self.paths:
            self.presence = Presence.RUNNING
        elif boot is None:
            if presence < Presence.ABSENT:
                self.presence, self._since = Presence.ABSENT, now
            elif now - self._since >= BLOCKED_TICKS - 1:
                self.presence = Presence.CUT_OFF
            elif now - self._since >= _RESTART_TICKS:
                self.presence = Presence.UNREACHABLE
        elif self._boot not in (None, boot):
            self.presence, self._since = Presence.RESTARTED, now
        elif presence is not Presence.RESTARTED or now - self._since >= _RESTART_TICKS:
            self.presence = Presence.RUNNING
        if boot is not None:
            self._boot = boot
