"""What the gossip protocol gives out: messages to send, sealed, and what a user of it may want to know."""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import TypeAlias

from swarmnet.core.network.gossip.broadcast import Broadcast, Fanout
from swarmnet.core.network.gossip.limits import MAX_DATAGRAM_BYTES, MIN_DATAGRAM_BYTES
from swarmnet.core.network.gossip.members import Member
from swarmnet.core.network.gossip.randomness import Randomness, some
from swarmnet.core.network.gossip.seal import OVERHEAD_BYTES, Refused, Sealer

Datagram: TypeAlias = tuple[str, bytes]
"""Address and payload, to be sent by UDP; may be lost."""


@dataclass(frozen=True, slots=True)
class SyncRequest:
    """To be done by TCP: the listener's challenge belongs into `sync_begun`, which gives what to send, and
    the reply, or that there was none, into `sync_answered`."""

    ticket: int
    address: str


@dataclass(frozen=True, slots=True)
class MemberUp:
    """New, or back."""

    node_id: str


@dataclass(frozen=True, slots=True)
class MemberChanged:
    """It has another address, or says something else of itself."""

    node_id: str


@dataclass(frozen=True, slots=True)
class MemberDown:
    """Failed, or left by its own word."""

    node_id: str
    left: bool


@dataclass(frozen=True, slots=True)
class EndpointsChanged:
    """`endpoints(network_id)` is another one now."""

    network_id: str


Event: TypeAlias = MemberUp | MemberChanged | MemberDown | EndpointsChanged


@dataclass(slots=True)
class Output:
    """All that became due since the last `take`."""

    datagrams: list[Datagram] = field(default_factory=list)
    syncs: list[SyncRequest] = field(default_factory=list)
    events: list[Event] = field(default_factory=list)


class Outbox:
    """`room`: bytes of a body."""

    def __init__(self, sealer: Sealer, randomness: Randomness, counters: Counter[str]) -> None:
        self._sealer = sealer
        self._randomness = randomness
        self._counters = counters
        self._out = Output()
        self.room = MAX_DATAGRAM_BYTES - OVERHEAD_BYTES
        self.sent = 0

    def take(self) -> Output:
        out, self._out = self._out, Output()
        self.sent += len(out.datagrams)
        return out

    def limit_datagrams(self, most_bytes: int) -> None:
        """Some path carries no more than that in one datagram."""
        self.room = min(self.room, max(most_bytes, MIN_DATAGRAM_BYTES) - OVERHEAD_BYTES)

    def tell(self, event: Event) -> None:
        self._out.events.append(event)

    def ask(self, request: SyncRequest) -> None:
        self._out.syncs.append(request)

    def send(self, scope: str, member: Member, body: bytes) -> None:
        """Nothing without a key of the scope; counted, if the member has none that this node may use."""
        if not self._sealer.can_seal(scope):
            return
        try:
            payload = self._sealer.seal(scope, body, member.to)
        except Refused as refused:
            self._counters[refused.why.value] += 1
        else:
            self._out.datagrams.append((member.rumor.address, payload))

    def spread(
        self, scope: str, news: Broadcast, fanout: Fanout, members: Sequence[Member], now: float
    ) -> None:
        if not members:
            news.clear()  # whoever comes compares the digest, and asks
            return
        for body in news.round(self.room, len(members), now):
            planned = body.first and fanout.of(members, body.fanout)
            for member in planned or some(self._randomness, members, body.fanout):
                self.send(scope, member, body.frames)
