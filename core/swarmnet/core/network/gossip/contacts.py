"""Who may be there and is not known to be: seeds, by the managers' word, and members that failed."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from math import inf

from swarmnet.core.network.gossip.randomness import Randomness, some
from swarmnet.core.network.gossip.swim import Swim
from swarmnet.core.network.gossip.timing import Timing


class Contacts:
    """`ask(node id, address)` begins a sync of the members."""

    def __init__(
        self, swim: Swim, timing: Timing, randomness: Randomness, ask: Callable[[str, str], None]
    ) -> None:
        self._swim = swim
        self._timing = timing
        self._randomness = randomness
        self._ask = ask
        self._seeds: dict[str, str] = {}
        self._digest = 0
        self._changed_at = 0.0
        self._started_at = 0.0

    def join(self, seeds: Iterable[tuple[str, str]]) -> None:
        """(id, IP:port) of nodes: some are tried at once, and all again while they are absent."""
        self._seeds = {node_id: address for node_id, address in seeds if node_id != self._swim.me.node_id}
        self.try_some()

    def try_some(self, most: int | None = None) -> None:
        for node_id, address in some(self._randomness, self._absent(), most or self._timing.indirect_probes):
            self._ask(node_id, address)

    def try_again(self) -> float:
        """Join again while no member is reachable. Returns in how many seconds to call this again."""
        if self._swim.members.reachable():
            return self._timing.reconnect_period_s
        self.try_some()
        return self._timing.join_retry_s

    def settle(self, now: float, agreed_at: float) -> float:
        """A node that has just started asks another one, once news has ceased, whether that was all. Returns
        when to call this again; inf if that was all. `agreed_at`: when a sync last showed that another node
        has the same."""
        if self._swim.digest != self._digest:
            self._digest, self._changed_at = self._swim.digest, now
        self._started_at = self._started_at or now
        calm_at = self._changed_at + self._timing.calm_s
        if now < calm_at:
            return calm_at
        if agreed_at <= self._changed_at:
            for member in some(self._randomness, self._swim.members.reachable(), 1):
                self._ask(member.node_id, member.address)
        elif now - self._started_at > self._timing.settled_s:
            return inf
        return now + self._timing.calm_s

    def _absent(self) -> list[tuple[str, str]]:
        known = self._swim.members
        dead = {member.node_id: member.address for member in known.dead()}
        return [
            (node_id, address)
            for node_id, address in (dead | self._seeds).items()
            if (member := known.get(node_id)) is None or not member.reachable
        ]
