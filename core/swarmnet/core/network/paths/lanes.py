"""The choice of the lanes by which traffic may go to one peer.

Each end sends a probe through every lane, and its ordinary probes report the lanes on which it hears the
other end. A lane is used only while the peer reports it. Other flows take the ordinary SA, so a change loses
nothing. A set of lanes is a bit mask.
"""

from enum import IntEnum
from typing import Final

_HEARD_TICKS: Final = 7
_PERIOD_TICKS: Final = 2
"""The least time between two rounds, so that urgent probes do not multiply the lanes' probes."""
_DROP_TICKS: Final = 7
"""The time for which reports must lack a lane. It covers a lost probe, and the restart of either worker."""
_RETURN_TICKS: Final = 20


class Offer(IntEnum):
    """A worker's answer to whether it takes lanes with a peer. RELEASE stands for an unknown one."""

    RELEASE = 0
    READY = 1
    NAT = 2
    OPTION = 3


class Lanes:
    """One end of the lanes to a peer. `count` is the most that a shared network has.

    `obstacle` is why the lanes are not all `used`: the name of an Offer, "blocked", or "" if none is known.
    """

    def __init__(self, offer: Offer) -> None:
        self.offer = offer
        self.count = self.used = 0
        self.obstacle = ""
        self._is_agreed = False
        self._heard_at: dict[int, int] = {}
        self._disputed_since: dict[int, int] = {}
        """The tick since which the peer's reports differ from `used`, by lane."""
        self._failed = self._due = 0
        self._complete_at: int | None = None

    def resize(self, count: int) -> None:
        self.used &= (1 << count) - 1 if self.offer is Offer.READY else 0
        if count != self.count:
            self.count, self.obstacle, self._complete_at = count, "", None
            self._disputed_since, self._failed = {}, 0

    def hear(self, now: int, lane: int) -> bool:
        """Note the arrival of a lane's probe, and report whether that is news."""
        is_news = not self.heard(now) >> lane & 1
        if lane < self.count:
            self._heard_at[lane] = now
        return is_news and lane < self.count

    def heard(self, now: int) -> int:
        return sum(1 << lane for lane, at in self._heard_at.items() if now - at < _HEARD_TICKS)

    def take_due(self, now: int) -> range:
        """Return the lanes to probe in this tick."""
        if not self._is_agreed or now < self._due:
            return range(0)
        self._due = now + _PERIOD_TICKS
        return range(self.count)

    def answer(self, now: int, offer: int, heard: int) -> None:
        """Take the peer's offer, and its report of the lanes on which it hears this end."""
        theirs = Offer(offer) if offer <= max(Offer) else Offer.RELEASE
        refusal = theirs if self.offer is Offer.READY else self.offer
        self._is_agreed = refusal is Offer.READY
        if not self._is_agreed:
            self.used, self._complete_at = 0, None
            self.obstacle = refusal.name.lower() if self.count else ""
            return
        for lane in range(self.count):
            self._follow(now, lane, is_heard=bool(heard >> lane & 1))
        if self._complete_at is None or self.used == (1 << self.count) - 1:
            self._complete_at = now
        is_lasting = self._failed & ~self.used or now - self._complete_at >= _RETURN_TICKS
        self.obstacle = "blocked" if is_lasting else ""

    def _follow(self, now: int, lane: int, *, is_heard: bool) -> None:
        bit = 1 << lane
        if is_heard == bool(self.used & bit):
            self._disputed_since.pop(lane, None)
            return
        wait = _DROP_TICKS if not is_heard else _RETURN_TICKS if self._failed & bit else 0
        if now - self._disputed_since.setdefault(lane, now) >= wait:
            del self._disputed_since[lane]
            self.used ^= bit
            self._failed |= 0 if is_heard else bit
