"""An in-memory network between managers, with one stream per pair and direction, as in wire.py.

A stream delivers in order or breaks, losing the messages in flight. A harsh network also does what wire.py
rules out: it reorders, duplicates, and delivers messages from streams that broke long ago.
"""

from collections.abc import Iterable
from dataclasses import dataclass, field
from itertools import permutations
from typing import Final, Protocol

from tests.sim.raft_world import World

from swarmnet.api.v1 import raft_pb2 as raft

_RETRY_S: Final = (0.02, 0.3)
_STALE_S: Final = 2.0


class Host(Protocol):
    """A running manager."""

    name: str

    def knows(self, peer: str) -> bool:
        """Report whether this manager considers `peer` a member or presumed member."""

    def connected(self, peer: str) -> None: ...
    def disconnected(self, peer: str, *, refused: bool) -> None: ...
    def received(self, peer: str, message: raft.RaftMessage) -> None: ...


@dataclass(slots=True)
class Conditions:
    """Network conditions: delays in seconds, and probabilities per message."""

    delay: tuple[float, float] = (0.0003, 0.002)
    spike: float = 0.0
    spike_s: float = 0.5
    disorder: float = 0.0
    duplicated: float = 0.0
    stale: float = 0.0
    timeout: tuple[float, float] = (0.2, 3.0)
    """The time after which a blocked stream breaks."""


@dataclass(slots=True)
class _Link:
    """The stream from one manager to another."""

    up: bool = False
    session: int = 0
    free_at: float = 0.0
    held: list[raft.RaftMessage] = field(default_factory=list)


class Network:
    def __init__(self, world: World, conditions: Conditions, names: Iterable[str]) -> None:
        self.conditions = conditions
        self.hosts: dict[str, Host] = {}
        self._world = world
        self._links = {pair: _Link() for pair in permutations(names, 2)}
        self._blocked: set[tuple[str, str]] = set()

    # Called by managers

    def joined(self, host: Host) -> None:
        """Register a started manager and begin dialing its peers."""
        self.hosts[host.name] = host
        for source, target in self._links:
            if source == host.name:
                self._dial(source, target)

    def gone(self, name: str) -> None:
        """Unregister a crashed manager. Its streams end now, and streams to it when their senders notice."""
        del self.hosts[name]
        for (source, target), link in self._links.items():
            if source == name:
                self._end(link)
            elif target == name and link.up:
                self._break_later((0.0, 0.01), source, target, link.session)

    def placed(self, source: str) -> None:
        """Close a manager's streams to hosts that are no longer its members."""
        for target in {each for one, each in self._links if one == source}:
            if not self.hosts[source].knows(target):
                self._break(source, target, refused=False)

    def send(self, source: str, target: str, message: raft.RaftMessage) -> None:
        link = self._links[source, target]
        if not link.up:
            return
        if (source, target) in self._blocked:
            link.held.append(message)
        else:
            self._carry(source, target, link, message)

    def is_open(self, one: str, other: str) -> bool:
        return self._blocked.isdisjoint(((one, other), (other, one)))

    # Called by faults

    def block(self, source: str, target: str) -> None:
        """Block one direction of a link. Its stream breaks after a timeout."""
        if (source, target) not in self._blocked:
            self._blocked.add((source, target))
            if (link := self._links[source, target]).up:
                self._break_later(self.conditions.timeout, source, target, link.session)

    def heal(self) -> None:
        blocked, self._blocked = self._blocked, set()
        for source, target in sorted(blocked):
            if (link := self._links[source, target]).up:
                for message in link.held:
                    self._carry(source, target, link, message)
                link.held.clear()

    # Private methods

    def _dial(self, source: str, target: str) -> None:
        """Try to open the stream, and keep retrying while `source` runs."""
        link = self._links[source, target]
        session = link.session
        self._world.after(
            self._world.random.uniform(*_RETRY_S), lambda: self._try(source, target, link, session)
        )

    def _try(self, source: str, target: str, link: _Link, session: int) -> None:
        if source not in self.hosts or link.up or link.session != session:
            return
        here, there = self.hosts[source], self.hosts.get(target)
        is_open = self.is_open(source, target)
        if there is None or not is_open or not here.knows(target) or not there.knows(source):
            self._dial(source, target)
            return
        link.up = True
        link.free_at = self._world.now
        here.connected(target)

    def _carry(self, source: str, target: str, link: _Link, message: raft.RaftMessage) -> None:
        conditions, world = self.conditions, self._world
        delay = world.random.uniform(*conditions.delay)
        if conditions.spike and world.chance(conditions.spike):
            delay += world.random.uniform(0.0, conditions.spike_s)
        arrival = world.now + delay
        if not (conditions.disorder and world.chance(conditions.disorder)):
            arrival = link.free_at = max(arrival, link.free_at)
        session = link.session
        world.at(arrival, lambda: self._arrive(source, target, link, session, message))
        if conditions.duplicated and world.chance(conditions.duplicated):
            again = arrival + world.random.uniform(0.0, _STALE_S)
            world.at(again, lambda: self._arrive(source, target, link, session, message))

    def _arrive(self, source: str, target: str, link: _Link, session: int, message: raft.RaftMessage) -> None:
        host = self.hosts.get(target)
        if host is None:
            return
        if link.session != session and not (
            self.conditions.stale and self._world.chance(self.conditions.stale)
        ):
            return
        if host.knows(source):
            host.received(source, message)
        elif link.session == session:
            self._break(source, target, refused=True)

    def _break_later(self, within: tuple[float, float], source: str, target: str, session: int) -> None:
        """Break the stream after a delay, unless it has been replaced or the fault has ended by then."""
        link = self._links[source, target]

        def broken() -> None:
            still_down = target not in self.hosts or (source, target) in self._blocked
            if link.session == session and link.up and still_down:
                self._break(source, target, refused=False)

        self._world.after(self._world.random.uniform(*within), broken)

    def _break(self, source: str, target: str, *, refused: bool) -> None:
        link = self._links[source, target]
        if not link.up:
            return
        self._end(link)
        if (host := self.hosts.get(source)) is not None:
            host.disconnected(target, refused=refused)
            self._dial(source, target)

    def _end(self, link: _Link) -> None:
        link.up = False
        link.session += 1
        link.held.clear()
