"""Cluster membership: SWIM with Lifeguard's local health, and two additional rules.

  ALIVE --failed probe, or a rumor--> SUSPECT --timeout, or a dead or left rumor--> DEAD | LEFT
    ^------ the member refutes with a higher incarnation ------|---------------------'

Each probe period, one member is pinged (probe_order.py). The ping is repeated if the ack is slow, since a
datagram may be lost. If no ack arrives in time, the member is probed indirectly and over TCP. Without any
answer it becomes suspect, and every node that learns of this pings it immediately to confirm the suspicion.

The first rule: a rumor alone never takes a member down. A dead or left rumor only makes the member suspect,
and it is declared down once it fails to answer this node too. A confirmation counts only if the accuser sent
it. A malicious worker therefore can neither evict a live member nor pose as several accusers.

The second rule: a node whose timers fire late has stalled, so it reads its pending datagrams before it acts
on a timeout.

Sources: Das, Gupta, Motivala, "SWIM" (DSN 2002); Dadgar, Phillips, Currey, "Lifeguard" (DSN-W 2018).
"""

from collections.abc import Callable, Container
from dataclasses import dataclass
from math import inf
from typing import TypeAlias

from swarmnet.core.network.gossip.awareness import Awareness
from swarmnet.core.network.gossip.broadcast import Broadcast
from swarmnet.core.network.gossip.digests import hash_version
from swarmnet.core.network.gossip.limits import MAX_JUMP, MAX_MEMBERS, MAX_PROBES, MAX_RELAYS
from swarmnet.core.network.gossip.members import Member, Members, Rumor, State
from swarmnet.core.network.gossip.messages import Ack, Nack, Ping, PingRequest, ack_frame, rumor_frame
from swarmnet.core.network.gossip.outbox import Event, MemberChanged, MemberDown, MemberUp
from swarmnet.core.network.gossip.probe_order import ProbeOrder
from swarmnet.core.network.gossip.randomness import Randomness, sample_up_to
from swarmnet.core.network.gossip.suspicion import Suspicion
from swarmnet.core.network.gossip.timers import Handle, Timers
from swarmnet.core.network.gossip.timing import Timing
from swarmnet.core.network.gossip.wire_ids import handle_number


@dataclass(frozen=True, slots=True)
class ProbeDue:
    """Timer: probe the next member."""


@dataclass(frozen=True, slots=True)
class PingAgain:
    """Timer: half of the ack timeout has passed, so repeat the ping in case it was lost."""

    sequence: int


@dataclass(frozen=True, slots=True)
class AckLate:
    """Timer: the ack timeout has passed, so probe indirectly and over TCP."""

    sequence: int


@dataclass(frozen=True, slots=True)
class ProbeOver:
    """Timer: the indirect probes got no ack either, so suspect the member."""

    sequence: int


@dataclass(frozen=True, slots=True)
class PingLost:
    """Timer: stop waiting for the ack of a ping whose loss does not count against the member."""

    sequence: int


@dataclass(frozen=True, slots=True)
class RelayLate:
    """Timer: a relayed ping got no ack, so send the requester a nack."""

    sequence: int


@dataclass(frozen=True, slots=True)
class PingSuspect:
    """Timer: ping a suspect again, and check whether it answered the earlier pings."""

    node_id: str
    incarnation: int


@dataclass(frozen=True, slots=True)
class SuspicionOver:
    """Timer: the suspicion timeout may have expired."""

    node_id: str
    incarnation: int


Timer: TypeAlias = (
    ProbeDue | PingAgain | AckLate | ProbeOver | PingLost | RelayLate | PingSuspect | SuspicionOver
)


@dataclass(frozen=True, slots=True)
class SwimCallbacks:
    """The functions through which SWIM calls the rest of the protocol.

    `probe_tcp` probes a member over TCP, `on_member` receives a member's new boot id and keys, `ping` builds
    a ping with the digests to compare, and `sign` signs this node's rumor.
    """

    send: Callable[[Member, bytes], None]
    probe_tcp: Callable[[Member], None]
    on_event: Callable[[Event], None]
    on_member: Callable[[Rumor], None]
    ping: Callable[[str, int], Ping]
    sign: Callable[[Rumor], Rumor]


@dataclass(slots=True)
class _Probe:
    """A ping that awaits its ack. `at` is when it was sent, and `timer` is its next timeout."""

    target: str
    at: float
    timer: Handle
    nacks_expected: int = 0
    nacks: int = 0
    is_late: bool = False


@dataclass(frozen=True, slots=True)
class _Relay:
    """A ping sent on behalf of `requester` (an indirect probe) that awaits its ack."""

    target: str
    requester: str
    requester_sequence: int


class Swim:
    """One node's SWIM failure detector and member list. `me` is the node's latest rumor about itself."""

    def __init__(
        self, me: Rumor, timing: Timing, randomness: Randomness, rumors: Broadcast, callbacks: SwimCallbacks
    ) -> None:
        self.me = me
        self.members = Members()
        self.rumors = rumors
        self.timers: Timers[Timer] = Timers()
        self.awareness = Awareness(timing.max_awareness)
        self.joining = False
        """True from this node's start until a peer has confirmed its member list (join.py)."""
        self.unresponsive: frozenset[str] = frozenset()
        """The suspects that have missed this node's latest ping. It is replaced only when it changes."""
        self._grown_at = -inf
        self._timing = timing
        self._randomness = randomness
        self._callbacks = callbacks
        self._sequence = 0
        self._probes: dict[int, _Probe] = {}
        self._relays: dict[int, _Relay] = {}
        self._probe_order = ProbeOrder(me.node_id, timing.probe_period_s, me.incarnation)
        self._accused = False
        self._hashed_rumor: Rumor | None = None
        self._own_hash = 0

    def start(self, now: float) -> None:
        """Start probing at a random point in the period, so that nodes do not probe in lockstep."""
        self._probe_order.start(now)
        self.timers.set(now + self._timing.probe_period_s * self._randomness.random(), ProbeDue())

    def tick(self, now: float) -> None:
        stalled = False
        while (due := self.timers.due(now)) is not None:
            if now - due.at > self._timing.late_s and not due.postponed:
                self.awareness.add(0 if stalled else 1)  # one stall makes many timers late
                stalled = True
                self.timers.set(now + self._timing.late_s, due.value, postponed=True)
            else:
                self._on_timer(due.value, now)

    def _on_timer(self, timer: Timer, now: float) -> None:
        match timer:
            case ProbeDue():
                self._probe_next(now)
            case PingAgain(sequence):
                self._ping_again(sequence, now)
            case AckLate(sequence):
                self._probe_indirectly(sequence, now)
            case ProbeOver(sequence):
                self._probe_over(sequence, now)
            case PingLost(sequence):
                self._probes.pop(sequence, None)
            case RelayLate(sequence):
                self._relay_late(sequence)
            case PingSuspect(node_id, incarnation):
                self._ping_suspect(node_id, incarnation, now)
            case SuspicionOver(node_id, incarnation):
                self._suspicion_over(node_id, incarnation, now)

    @property
    def digest(self) -> int:
        """Return a digest of all reachable members, including this node."""
        if self.me.state is not State.ALIVE:
            return self.members.digest
        if self._hashed_rumor is not self.me:
            self._hashed_rumor = self.me
            self._own_hash = hash_version(handle_number(self.me.node_id), self.me.incarnation)
        return self.members.digest ^ self._own_hash

    def is_growing(self, now: float) -> bool:
        """Report whether this node learned of a new member within the last probe period."""
        return now - self._grown_at < self.awareness.scale(self._timing.probe_period_s)

    def pending_pings(self) -> int:
        """Return the number of own and relayed pings that await an ack."""
        return len(self._probes) + len(self._relays)

    def doubted(self) -> frozenset[str]:
        """Return the members that are unresponsive, or become so unless a pending ping is answered."""
        probes = (e for e in self._probes.values() if e.is_late or self.members.suspicion(e.target))
        return self.unresponsive.union(each.target for each in probes)

    # Probe messages

    def on_ping(self, member: Member, ping: Ping) -> None:
        if self.me.state is State.ALIVE:
            body = ack_frame(ping.sequence, self.digest)
            if self._accused:
                body += rumor_frame(self.me)
                self._accused = False
            self._callbacks.send(member, body)

    def on_ack(self, member: Member, ack: Ack, now: float) -> None:
        """Handle an ack: relay it if the ping was sent for another member, or else complete the probe."""
        if (relay := self._relays.get(ack.sequence)) is not None and relay.target == member.node_id:
            del self._relays[ack.sequence]
            if (requester := self.members.get(relay.requester)) is not None:
                self._callbacks.send(requester, Ack(relay.requester_sequence).frame())
        elif (probe := self._probes.pop(ack.sequence, None)) is not None:
            self.timers.drop(probe.timer)
            self.awareness.add(-1)
            if not self.joining:  # verifying the member list delays acks
                self.awareness.record_rtt(now - probe.at)
            if (target := self.members.get(probe.target)) is not None and target.suspicion is not None:
                target.suspicion.answered()
                self._mark(probe.target, unresponsive=False)

    def on_nack(self, nack: Nack) -> None:
        if (probe := self._probes.get(nack.sequence)) is not None:
            probe.nacks += 1

    def on_ping_request(self, member: Member, request: PingRequest, now: float) -> None:
        target = self.members.get(request.target)
        sequence = self._next_sequence()
        if target is not None and len(self._relays) < MAX_RELAYS:
            self._relays[sequence] = _Relay(target.node_id, member.node_id, request.sequence)
            self._send_ping(target, sequence)
            self.timers.set(now + 0.8 * self._timing.probe_timeout_s, RelayLate(sequence))

    def on_tcp_contact(self, node_id: str) -> None:
        """Complete all probes of a node that has just proved over TCP that it is alive."""
        for sequence in [s for s, probe in self._probes.items() if probe.target == node_id]:
            self.timers.drop(self._probes.pop(sequence).timer)
        member = self.members.get(node_id)
        if member is not None and member.suspicion is not None:
            member.suspicion.answered()
            self._mark(node_id, unresponsive=False)

    def _mark(self, node_id: str, *, unresponsive: bool) -> None:
        if unresponsive != (node_id in self.unresponsive):
            self.unresponsive = self.unresponsive.symmetric_difference((node_id,))

    # Rumors

    def on_rumor(self, rumor: Rumor, now: float, sender: str = "") -> bool:
        """Apply, refute or ignore a rumor. Return False if its incarnation is implausibly high.

        `sender` is the member that delivered the rumor. If it is empty, the accuser in the rumor is trusted.
        """
        member = self.members.get(rumor.node_id)
        known = member.rumor if member else self.me
        if rumor is known:
            return True  # the common case: syncs repeat all rumors, and decoding is cached
        if rumor.incarnation > known.incarnation + MAX_JUMP:
            return False
        if rumor.node_id == self.me.node_id:
            self._on_rumor_about_self(rumor, now)
        elif rumor.state is State.ALIVE:
            self._on_alive(rumor, member, now)
        elif member is not None and member.reachable and rumor.incarnation >= member.rumor.incarnation:
            left = None if rumor.state is State.SUSPECT else rumor.state is State.LEFT
            accuser = rumor.suspected_by or sender or rumor.node_id
            if sender not in ("", accuser):  # second-hand: count the sender, and only to start a suspicion
                is_first = member.suspicion is None or rumor.incarnation > known.incarnation
                accuser = sender if is_first else ""
            self._suspect(member, rumor, now, accuser, verdict_left=left)
        return True

    def leave(self, now: float) -> None:
        """Announce that this node leaves the cluster, and stop answering pings."""
        self._announce(self.me.in_state(State.LEFT), now)

    def announce(self, now: float, *, boot: int | None = None, meta: bytes | None = None) -> None:
        """Broadcast this node's rumor with the next incarnation, and a new boot id or metadata if given."""
        updated = self.me._replace(incarnation=self.me.incarnation + 1)
        updated = updated if boot is None else updated._replace(boot=boot)
        self._announce(updated if meta is None else updated._replace(meta=meta), now)

    def known(self, node_id: str) -> Rumor | None:
        """Return the latest rumor about a node, which may be this one, or None if the node is unknown."""
        member = self.members.get(node_id)
        return member.rumor if member is not None else self.me if node_id == self.me.node_id else None

    def all_rumors(self) -> list[Rumor]:
        """Return the latest rumor about this node, then about every other member."""
        return [self.me, *(member.rumor for member in self.members)]

    def frames(self) -> list[bytes]:
        """Return the encoded rumors about this node and all other members, for a sync."""
        return [rumor_frame(self.me), *(rumor_frame(member.rumor) for member in self.members)]

    def missing_frames(self, known: Container[str]) -> list[bytes]:
        """Return the encoded rumors about members that are neither in `known` nor queued for broadcast."""
        skip = self.rumors
        return [rumor_frame(m.rumor) for m in self.members if not (m.node_id in known or m.node_id in skip)]

    def recent(self, since: float) -> list[Rumor]:
        """Return this node's rumor and those of members that changed since the given time, newest first."""
        changed = sorted((m for m in self.members if m.since >= since), key=lambda m: -m.since)
        return [self.me, *(member.rumor for member in changed)]

    def _announce(self, rumor: Rumor, now: float) -> None:
        self.me = self._callbacks.sign(rumor)
        self._broadcast(self.me, now)

    def _on_rumor_about_self(self, rumor: Rumor, now: float) -> None:
        wrong = rumor.state is not State.ALIVE or _self_reported(rumor) != _self_reported(self.me)
        if self.me.state is not State.ALIVE:
            return
        if rumor.incarnation < self.me.incarnation:
            self._accused = self._accused or wrong  # a peer missed the refutation
            return
        if wrong or rumor.incarnation > self.me.incarnation:
            if rumor.state is State.SUSPECT:
                self.awareness.add(1)
            self._accused = True
            self._announce(self.me._replace(incarnation=rumor.incarnation + 1), now)

    def _on_alive(self, rumor: Rumor, member: Member | None, now: float) -> None:
        if member is None:
            if len(self.members) >= MAX_MEMBERS:
                return
            self._grown_at = now
        elif rumor.incarnation <= member.rumor.incarnation:
            return
        is_up = member is None or not member.reachable
        changed = member is not None and _self_reported(member.rumor) != _self_reported(rumor)
        restarted = member is not None and member.rumor.boot != rumor.boot
        self.members.put(rumor._replace(suspected_by="") if rumor.suspected_by else rumor, now)
        self._mark(rumor.node_id, unresponsive=False)
        self._callbacks.on_member(rumor)
        if is_up:
            self._callbacks.on_event(MemberUp(rumor.node_id, restarted))
        elif changed:
            self._callbacks.on_event(MemberChanged(rumor.node_id))
        # To a joining node all members are new, but rarely news to others. Relaying a few is cheap.
        if member is not None or not self.joining or len(self.members) <= self._timing.fanout:
            self._broadcast(rumor, now)

    def _suspect(
        self, member: Member, rumor: Rumor, now: float, accuser: str, *, verdict_left: bool | None = None
    ) -> None:
        """Mark a member as suspect, and count a confirmation by `accuser` unless that is empty.

        `verdict_left` is True for a left rumor, False for a dead rumor and None for a suspect rumor. The
        rumor's address and boot id are adopted only if the member signed them.
        """
        newer = rumor.incarnation > member.rumor.incarnation or rumor.state is State.LEFT
        known = rumor if rumor.signature and newer else member.rumor
        updated = known._replace(
            incarnation=rumor.incarnation, state=State.SUSPECT, suspected_by=rumor.suspected_by or accuser
        )
        if updated.boot != member.rumor.boot:
            self._callbacks.on_member(updated)
        member = self.members.put(updated, now)
        fresh = member.suspicion is None
        if member.suspicion is None:
            member.suspicion = Suspicion(len(self.members.reachable()) + 1, self._timing, now)
        suspicion = member.suspicion
        if verdict_left is not None:
            suspicion.verdict_left = verdict_left
        if suspicion.evidence and suspicion.verdict_left is not None:
            self._declare_down(member, now)
            return
        if accuser and suspicion.confirm(accuser):
            if fresh or accuser == self.me.node_id:
                self._broadcast(member.rumor, now)
            self.timers.set(suspicion.deadline, SuspicionOver(member.node_id, member.rumor.incarnation))
        if fresh:
            self._ping_suspected(member, now)

    def _accuse(self, member: Member, now: float) -> None:
        """Suspect a member because it did not answer this node's pings."""
        me = self.me.node_id
        self._suspect(member, member.rumor.in_state(State.SUSPECT, by=me), now, me)

    def _ping_suspect(self, node_id: str, incarnation: int, now: float) -> None:
        member = self.members.get(node_id)
        if member is None or member.suspicion is None or member.rumor.incarnation != incarnation:
            return  # refuted, or already declared down
        suspicion = member.suspicion
        self._mark(node_id, unresponsive=suspicion.awaits_answer)
        suspicion.silent += 1
        if suspicion.silent >= self._timing.silent_pings and not suspicion.evidence:
            suspicion.evidence = True
            self._accuse(member, now)
        if self.members.suspicion(node_id) is not None:
            self._ping_suspected(member, now)

    def _ping_suspected(self, member: Member, now: float) -> None:
        wait_s = self.awareness.timeout(self._timing.probe_timeout_s)
        if member.suspicion is not None:
            member.suspicion.awaits_answer = True
        self._probe(member, 3 * wait_s, PingLost, now)
        self.timers.set(now + wait_s, PingSuspect(member.node_id, member.rumor.incarnation))

    def _suspicion_over(self, node_id: str, incarnation: int, now: float) -> None:
        member = self.members.get(node_id)
        if member is None or member.suspicion is None or member.rumor.incarnation != incarnation:
            return
        if now < member.suspicion.deadline:
            return
        member.suspicion.verdict_left = member.suspicion.verdict_left or False
        if member.suspicion.evidence:
            self._declare_down(member, now)

    def _declare_down(self, member: Member, now: float) -> None:
        left = bool(member.suspicion and member.suspicion.verdict_left)
        self.members.put(member.rumor.in_state(State.LEFT if left else State.DEAD), now)
        self._broadcast(member.rumor, now)
        self._mark(member.node_id, unresponsive=False)
        self._callbacks.on_event(MemberDown(member.node_id, left))

    def _broadcast(self, rumor: Rumor, now: float) -> None:
        self.rumors.put(rumor.node_id, rumor_frame(rumor), now)

    # Probes

    def _probe_next(self, now: float) -> None:
        reachable = self.members.reachable()
        target, next_at = self._probe_order.next((member.node_id for member in reachable), reachable, now)
        self.timers.set(next_at, ProbeDue())
        member = self.members.get(target) if target is not None else None
        if member is None or member.suspicion is not None:
            return
        if self.joining and self.is_growing(now):
            # The member may not know this node yet, so its silence proves nothing.
            self._probe(member, self._timing.probe_period_s, PingLost, now)
        else:
            self._probe(member, self.awareness.timeout(self._timing.probe_timeout_s) / 2, PingAgain, now)

    def _probe(self, member: Member, wait_s: float, then: type[PingAgain | PingLost], now: float) -> None:
        """Ping a member and set the timer `then` for a missing ack. Do nothing at MAX_PROBES."""
        if len(self._probes) < MAX_PROBES:
            sequence = self._next_sequence()
            timer = self.timers.set(now + wait_s, then(sequence))
            self._probes[sequence] = _Probe(member.node_id, now, timer)
            self._send_ping(member, sequence)

    def _send_ping(self, member: Member, sequence: int) -> None:
        body = self._callbacks.ping(member.node_id, sequence).frame()
        if member.state is not State.ALIVE:
            body += rumor_frame(member.rumor)  # so that the member can refute it
        self._callbacks.send(member, body)

    def _ping_again(self, sequence: int, now: float) -> None:
        probe = self._probes.get(sequence)
        target = self.members.get(probe.target) if probe else None
        if probe is not None and target is not None:
            late = now + self.awareness.timeout(self._timing.probe_timeout_s) / 2
            probe.timer = self.timers.set(late, AckLate(sequence))
            self._send_ping(target, sequence)

    def _probe_indirectly(self, sequence: int, now: float) -> None:
        probe = self._probes.get(sequence)
        target = self.members.get(probe.target) if probe else None
        if probe is None or target is None:
            return
        others = [m for m in self.members.reachable() if m.state is State.ALIVE and m is not target]
        chosen = sample_up_to(self._randomness, others, self._timing.indirect_probes)
        probe.is_late, probe.nacks_expected = True, len(chosen)
        request = PingRequest(sequence, target.node_id).frame()
        for member in chosen:
            self._callbacks.send(member, request)
        self._send_ping(target, sequence)
        self._callbacks.probe_tcp(target)
        over = now + self.awareness.timeout(self._timing.probe_timeout_s)
        probe.timer = self.timers.set(over, ProbeOver(sequence))

    def _relay_late(self, sequence: int) -> None:
        relay = self._relays.pop(sequence, None)
        if relay is not None and (requester := self.members.get(relay.requester)) is not None:
            self._callbacks.send(requester, Nack(relay.requester_sequence).frame())

    def _probe_over(self, sequence: int, now: float) -> None:
        probe = self._probes.pop(sequence, None)
        member = self.members.get(probe.target) if probe else None
        if probe is None or member is None or not member.reachable or member.suspicion is not None:
            return
        missed = max(probe.nacks_expected - probe.nacks, 0)
        self.awareness.add(missed if probe.nacks_expected else 1)
        self._accuse(member, now)
        if (suspicion := self.members.suspicion(member.node_id)) is not None:
            suspicion.evidence = True
            self._mark(member.node_id, unresponsive=True)

    def _next_sequence(self) -> int:
        self._sequence = self._sequence % 0xFFFF_FFFF + 1
        return self._sequence


def _self_reported(rumor: Rumor) -> tuple[str, int, bytes]:
    """Return the fields of a rumor that only the member itself may set."""
    return rumor.address, rumor.boot, rumor.meta
