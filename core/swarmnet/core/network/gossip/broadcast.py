"""Broadcast queues: each update is sent to a few members and retransmitted, more often in larger clusters.

  idle   an update is sent immediately and retransmitted shortly after
  busy   rounds are spaced out, so that updates share datagrams; the fanout is smaller, and an update
         that also arrived from another member is not retransmitted

A token bucket (`Pace`) limits the rate of rounds. It refills more slowly when this node runs its rounds late,
so an overloaded host packs more into fewer datagrams and the swarm's load falls without tuning.

The first transmission follows a graph that all nodes compute alike, so that no node is skipped by chance.
Node p of n, in id order, sends to d*p, d*p + 1 ... d*p + d-1 (mod n). Each node then has d senders and is
reached in ceil(log_d n) hops from anywhere, whereas random choice would skip e^-d of the nodes in a round. If
member lists differ, or only some nodes are busy, the graph is as good as random choice. Retransmissions go to
random members and cover for packet loss and for a malicious worker that withholds updates.

Source: Imase, Itoh, "Design to Minimize Diameter on Building-Block Network" (IEEE Trans. Computers, 1981).
"""

from collections.abc import Hashable, Sequence
from math import ceil, inf, log10
from typing import NamedTuple

from swarmnet.core.network.gossip.limits import MAX_QUEUED, MAX_ROUND_DATAGRAMS
from swarmnet.core.network.gossip.members import Member
from swarmnet.core.network.gossip.randomness import Randomness
from swarmnet.core.network.gossip.timing import Timing

_MIN_ROUNDS = 2
_DUPLICATE_WAIT_ROUNDS = 3
"""The number of rounds that a busy node waits for duplicates before it retransmits an update."""
_MIN_FILL = 0.75
"""The fraction of a datagram that a busy node must fill, unless it is the round's only datagram."""
_SLACK_S = 0.005
"""Updates that are due within this time join the current round."""


class _Item:
    __slots__ = ("due", "duplicated", "frame", "to_all", "transmits")

    def __init__(self, frame: bytes, due: float, *, to_all: int) -> None:
        self.frame = frame
        self.to_all = to_all
        self.due = due
        self.transmits = 0
        self.duplicated = False


class Body(NamedTuple):
    """The frames of one datagram, to be sent to `fanout` members, or `to_all`.

    `first` is set if any of the frames has never been sent.
    """

    frames: bytes
    first: bool
    fanout: int
    to_all: bool = False


class _Pack:
    """Queued gossip updates that share a datagram. `first` is set if any of them has never been sent."""

    __slots__ = ("bytes", "first", "items", "to_all")

    def __init__(self) -> None:
        self.items: list[tuple[Hashable, _Item]] = []
        self.bytes = 0
        self.first = False
        self.to_all = False

    def add(self, key: Hashable, item: _Item) -> None:
        self.items.append((key, item))
        self.bytes += len(item.frame)
        self.first = self.first or not item.transmits
        self.to_all = self.to_all or item.transmits < item.to_all


class Broadcast:
    """A bounded queue of frames to gossip. A new frame replaces the queued frame with the same key.

    Frames can be concatenated to form a message body.
    """

    def __init__(self, timing: Timing, pace: Pace) -> None:
        self._timing = timing
        self._pace = pace
        self._items: dict[Hashable, _Item] = {}
        self.due = inf
        """The time at which the next round is due."""

    def __len__(self) -> int:
        return len(self._items)

    def __contains__(self, key: Hashable) -> bool:
        return key in self._items

    @property
    def has_unsent(self) -> bool:
        """Report whether any queued frame has never been sent."""
        return any(not item.transmits for item in self._items.values())

    def put(self, key: Hashable, frame: bytes, now: float, *, to_all: int = 0) -> None:
        """Queue a frame for the next round, which is due immediately unless the rate limit delays it.

        Its first `to_all` transmissions go to every member.
        """
        self._items.pop(key, None)
        if len(self._items) >= MAX_QUEUED:
            del self._items[next(iter(self._items))]
        self._items[key] = _Item(frame, now, to_all=to_all)
        self.due = min(self.due, self._pace.ready(now))

    def mark_duplicate(self, key: Hashable) -> None:
        """Note that the update also arrived from another member, so a busy node need not retransmit it."""
        if (item := self._items.get(key)) is not None:
            item.duplicated = True

    def frames(self, room: int) -> bytes:
        """Return frames to piggyback on another datagram: at most `room` bytes, least transmitted first."""
        if not self._items:
            return b""
        taken = []
        for item in sorted(self._items.values(), key=lambda each: each.transmits):
            if len(item.frame) <= room:
                room -= len(item.frame)
                taken.append(item.frame)
        return b"".join(taken)

    def round(self, room: int, members: int, now: float) -> list[Body]:
        """Return this round's datagram bodies, each of at most `room` bytes, and schedule the next round."""
        busy = self._pace.spend(self.due, now)
        rounds = rounds_for(members)
        fanout = self._timing.busy_fanout if busy else self._timing.fanout + rounds - _MIN_ROUNDS
        packs = _packs(self._take_due(busy=busy, now=now), room)[:MAX_ROUND_DATAGRAMS]
        if busy and len(packs) > 1 and packs[-1].bytes < _MIN_FILL * room:
            packs.pop()  # wait for the next round to fill the datagram
        for pack in packs:
            for key, item in pack.items:
                self._count_transmit(key, item, rounds, busy=busy, now=now)
        self._schedule(now)
        return [
            Body(b"".join(item.frame for _, item in pack.items), pack.first, fanout, pack.to_all)
            for pack in packs
        ]

    def clear(self) -> None:
        self._items.clear()
        self.due = inf

    def _take_due(self, *, busy: bool, now: float) -> list[tuple[Hashable, _Item]]:
        """Return the gossip updates that are due. If `busy`, do not resend those that others spread."""
        due = [(key, item) for key, item in self._items.items() if item.due <= now + _SLACK_S]
        if not busy:
            return due
        for key, item in due:
            if item.transmits and item.duplicated:
                del self._items[key]
        return [(key, item) for key, item in due if not (item.transmits and item.duplicated)]

    def _count_transmit(self, key: Hashable, item: _Item, rounds: int, *, busy: bool, now: float) -> None:
        item.transmits += 1
        if item.transmits >= rounds:
            del self._items[key]
            return
        repeat_s = self._timing.repeat_s[min(item.transmits, len(self._timing.repeat_s)) - 1]
        if busy:
            repeat_s = max(repeat_s, _DUPLICATE_WAIT_ROUNDS * self._pace.period_s)
        item.due = now + self._pace.jitter(repeat_s)

    def _schedule(self, now: float) -> None:
        due = min((item.due for item in self._items.values()), default=inf)
        self.due = max(due, self._pace.ready(now)) if due < inf else inf


def _packs(items: list[tuple[Hashable, _Item]], room: int) -> list[_Pack]:
    packs: list[_Pack] = []
    for key, item in items:
        if not packs or packs[-1].bytes + len(item.frame) > room:
            packs.append(_Pack())
        packs[-1].add(key, item)
    return packs


def rounds_for(members: int) -> int:
    """Return how often to gossip an update: twice up to about 300 members, three times up to 100,000.

    Anti-entropy repairs whatever these rounds miss.
    """
    return max(_MIN_ROUNDS, 1 + ceil(log10(members + 1) / 2.5))


class Fanout:
    """Chooser of the members to which node `me` sends an update first."""

    def __init__(self, me: str) -> None:
        self._me = me
        self._members: Sequence[Member] = ()
        self._chosen: dict[int, Sequence[Member]] = {}

    def of(self, members: Sequence[Member], degree: int) -> Sequence[Member]:
        """Return the `degree` members that get this node's first transmissions.

        The result is cached by the identity of `members`: pass a new list whenever the membership changes.
        """
        if members is not self._members:
            self._members, self._chosen = members, {}
        if degree not in self._chosen:
            self._chosen[degree] = self._choose(members, degree)
        return self._chosen[degree]

    def _choose(self, members: Sequence[Member], degree: int) -> Sequence[Member]:
        if len(members) <= degree:
            return members
        ring = sorted(members, key=lambda each: each.node_id)
        place = sum(each.node_id < self._me for each in ring)
        size = len(ring) + 1
        steps = (degree * place + step for step in range(degree + 1))
        others = (target - (target > place) for step in steps if (target := step % size) != place)
        return [ring[each] for each, _ in zip(others, range(degree), strict=False)]


class Pace:
    """A token bucket that limits broadcast rounds. All scopes share one, as they share the CPU."""

    def __init__(self, timing: Timing, randomness: Randomness) -> None:
        self._timing = timing
        self._randomness = randomness
        self._tokens = float(timing.burst_rounds)
        self._refilled_at = 0.0
        self.period_s = timing.round_period_s

    def ready(self, now: float) -> float:
        """Return the earliest time at which the next round may be sent."""
        self._refill(now)
        return now if self._tokens >= 1 else now + (1 - self._tokens) * self.period_s

    def spend(self, due: float, now: float) -> bool:
        """Take a token for a gossip round scheduled for `due`. Return True if the token bucket is now empty.

        A late round lengthens the refill period, and a punctual one shortens it.
        """
        self._refill(now)
        late = now - due
        if late > self.period_s / 2:
            self.period_s = min(self.period_s * 1.5, self._timing.slowest_round_period_s)
        else:
            self.period_s = max(self.period_s * 0.9, self._timing.round_period_s)
        self._tokens = max(self._tokens - 1, 0.0)
        return self._tokens < 1

    def jitter(self, seconds: float) -> float:
        """Return `seconds` with 30% jitter, so that nodes do not retransmit an update in lockstep."""
        return seconds * (0.7 + 0.6 * self._randomness.random())

    def _refill(self, now: float) -> None:
        gained = max(now - self._refilled_at, 0.0) / self.period_s
        self._tokens = min(self._tokens + gained, float(self._timing.burst_rounds))
        self._refilled_at = max(now, self._refilled_at)
