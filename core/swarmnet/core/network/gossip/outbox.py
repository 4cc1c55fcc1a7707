"""The output of the gossip protocol: encrypted datagrams, sync requests and events."""

from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass
from typing import TypeAlias

from swarmnet.core.network.gossip.broadcast import Broadcast, Fanout
from swarmnet.core.network.gossip.limits import MAX_DATAGRAM_BYTES, MIN_DATAGRAM_BYTES
from swarmnet.core.network.gossip.members import Member
from swarmnet.core.network.gossip.randomness import Randomness, sample_up_to
from swarmnet.core.network.gossip.seal import OVERHEAD_BYTES, Refusal, Refused, Sealer

Datagram: TypeAlias = tuple[str, bytes]
"""A destination (IP:port) and a payload to send over UDP."""


@dataclass(frozen=True, slots=True)
class SyncRequest:
    """A request for the I/O layer to run a sync with `address` over TCP.

    Pass the listener's challenge to `sync_begun`, send the result, and pass the reply, or None on failure, to
    `sync_answered`.
    """

    ticket: int
    address: str


@dataclass(frozen=True, slots=True)
class MemberUp:
    """Event: a member joined or came back. It has `restarted` if it came back with another boot id."""

    node_id: str
    restarted: bool = False


@dataclass(frozen=True, slots=True)
class MemberChanged:
    """Event: a member's address, boot id or metadata changed."""

    node_id: str


@dataclass(frozen=True, slots=True)
class MemberDown:
    """Event: a member was declared dead, or announced that it `left`."""

    node_id: str
    left: bool


@dataclass(frozen=True, slots=True)
class EndpointsChanged:
    """Event: other nodes' endpoints on the network changed, or the receipts that are awaited or owed."""

    network_id: str


@dataclass(frozen=True, slots=True)
class ReceiptMissed:
    """Event: a withdrawal went on without the receipt of a peer that it had waited for."""

    node_id: str


Event: TypeAlias = MemberUp | MemberChanged | MemberDown | EndpointsChanged | ReceiptMissed


class Output:
    """The datagrams, sync requests and events produced since the last `take`."""

    def __init__(self) -> None:
        self.datagrams: list[Datagram] = []
        self.syncs: list[SyncRequest] = []
        self.events: list[Event] = []


class Outbox:
    """Encrypts outgoing datagrams and collects the protocol's output. `room` is the largest body in bytes."""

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

    def limit_datagrams(self, max_bytes: int) -> None:
        """Lower the datagram size limit to `max_bytes`, but not below MIN_DATAGRAM_BYTES."""
        self.room = min(self.room, max(max_bytes, MIN_DATAGRAM_BYTES) - OVERHEAD_BYTES)

    def emit(self, event: Event) -> None:
        self._out.events.append(event)

    def request_sync(self, request: SyncRequest) -> None:
        self._out.syncs.append(request)

    def send(self, scope: str, member: Member, body: bytes) -> None:
        """Encrypt and queue a datagram for a member.

        Do nothing if the scope has no current key. Count a drop if there is no usable pair key for the
        member.
        """
        if not self._sealer.can_seal(scope):
            return
        try:
            payload = self._sealer.seal(scope, body, member.to)
        except Refused as refused:
            self._counters[refused.why.value] += 1
        else:
            self._out.datagrams.append((member.rumor.address, payload))

    def send_round(
        self, scope: str, queue: Broadcast, fanout: Fanout, members: Sequence[Member], now: float
    ) -> None:
        if not members:
            queue.clear()  # a member that joins later catches up by anti-entropy
            return
        for body in queue.round(self.room, len(members), now):
            if body.to_all:
                self._send_to_all(scope, members, body.frames)
                continue
            planned = body.first and fanout.of(members, body.fanout)
            for member in planned or sample_up_to(self._randomness, members, body.fanout):
                self.send(scope, member, body.frames)

    def _send_to_all(self, scope: str, members: Sequence[Member], body: bytes) -> None:
        if not self._sealer.can_seal(scope):
            return
        addresses = {member.to: member.rumor.address for member in members}
        sealed = self._sealer.seal_for_all(scope, body, addresses)
        self._out.datagrams += [(addresses[to], payload) for to, payload in sealed.items()]
        self._counters[Refusal.UNVOUCHED.value] += len(addresses) - len(sealed)
