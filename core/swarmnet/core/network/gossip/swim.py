"""Membership: SWIM with Lifeguard's local health, and two rules of its own.

    ALIVE --own probe failed, or a rumor--> SUSPECT --time is up, or a verdict--> DEAD | LEFT
      ^------- the member itself refutes with a higher incarnation ------|------------'

Every probe period one member is pinged, by a plan (probe_order.py), and again if the ack does not come soon:
a lost datagram costs another one. If none comes in time, others are asked to try, too, and it is asked by
TCP; without any answer it is suspected, and everybody who hears of it pings it at once and confirms or not.

The first rule of its own: nobody is given up on hearsay. A rumor that a member is dead or has left only
makes it suspected here, and pinged; it is given up once it does not answer this node either. So a worker
that turns bad cannot talk a live one out of the others' tables, nor speak for several accusers: each counts
by its own word only. The second: who was held up itself, as its own late timers tell, concludes nothing
before it has read what came meanwhile.

Sources: Das, Gupta, Motivala, "SWIM" (DSN 2002); Dadgar, Phillips, Currey, "Lifeguard" (DSN-W 2018).
"""

from __future__ import annotations

from collections.abc import Callable, Container
from dataclasses import dataclass
from typing import TypeAlias

from swarmnet.core.network.gossip.awareness import Awareness
from swarmnet.core.network.gossip.broadcast import Broadcast
from swarmnet.core.network.gossip.digests import mark
from swarmnet.core.network.gossip.limits import MAX_JUMP, MAX_MEMBERS, MAX_PROBES, MAX_RELAYS
from swarmnet.core.network.gossip.members import Member, Members, Rumor, State
from swarmnet.core.network.gossip.messages import Ack, Nack, Ping, PingRequest, ack_frame, rumor_frame
from swarmnet.core.network.gossip.outbox import Event, MemberChanged, MemberDown, MemberUp
from swarmnet.core.network.gossip.probe_order import ProbeOrder
from swarmnet.core.network.gossip.randomness import Randomness, some
from swarmnet.core.network.gossip.suspicion import Suspicion
from swarmnet.core.network.gossip.timers import Handle, Timers
from swarmnet.core.network.gossip.timing import Timing
from swarmnet.core.network.gossip.wire_ids import handle_number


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


@dataclass(frozen=True, slots=True)
class SwimCallbacks:
    """What the membership needs of the protocol. `ask` probes a member by TCP; `meet` is called with what is
    now known of a member; `ping` makes a ping with the digests to compare; `sign` signs this node's rumor."""

    send: Callable[[Member, bytes], None]
    ask: Callable[[Member], None]
    happened: Callable[[Event], None]
    meet: Callable[[Rumor], None]
    ping: Callable[[str, int], Ping]
    sign: Callable[[Rumor], Rumor] = lambda rumor: rumor


@dataclass(slots=True)
class _Probe:
    """`timer` is when something follows from there being no answer yet."""

    target: str
    at: float
    timer: Handle
    nacks_expected: int = 0
    nacks: int = 0


@dataclass(frozen=True, slots=True)
class _Relay:
    """A ping sent on behalf of `requester` (an indirect probe) that awaits its ack."""

    target: str
    requester: str
    requester_sequence: int


class Swim:
    """The membership as one node sees it. `me` is what it says of itself."""

    def __init__(
        self, me: Rumor, timing: Timing, randomness: Randomness, rumors: Broadcast, callbacks: SwimCallbacks
    ) -> None:
        self.me = me
        self.members = Members()
        self.rumors = rumors
        self.timers: Timers[Timer] = Timers()
        self.awareness = Awareness(timing.max_awareness)
        self._timing = timing
        self._randomness = randomness
        self._callbacks = callbacks
        self._sequence = 0
        self._probes: dict[int, _Probe] = {}
        self._relays: dict[int, _Relay] = {}
        self._probe_order = ProbeOrder(me.node_id, timing.probe_period_s, me.incarnation)
        self._accused = False
        self._marked: Rumor | None = None
        self._mark = 0

    def start(self, now: float) -> None:
        """Begin to probe at a random point of the period: nodes started together must not beat together."""
        self._probe_order.start(now)
        self.timers.set(now + self._timing.probe_period_s * self._randomness.random(), ProbeDue())

    def tick(self, now: float) -> None:
        while (due := self.timers.due(now)) is not None:
            if now - due.at > self._timing.late_s and not due.postponed:
                self.awareness.add(1)
                self.timers.set(now + self._timing.late_s, due.value, postponed=True)
            else:
                self._do(due.value, now)

    def _do(self, timer: Timer, now: float) -> None:
        match timer:
            case ProbeDue():
                self._probe_next(now)
            case PingAgain(sequence):
                self._ping_again(sequence, now)
            case AckLate(sequence):
                self._ask_others(sequence, now)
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
        """A digest of all living members, including this node."""
        if self.me.state is not State.ALIVE:
            return self.members.digest
        if self._marked is not self.me:
            self._marked = self.me
            self._mark = mark(handle_number(self.me.node_id), self.me.incarnation)
        return self.members.digest ^ self._mark

    def load(self) -> int:
        """Probes and relays under way."""
        return len(self._probes) + len(self._relays)

    # -- what others ask and answer ------------------------------------------------------------------------

    def on_ping(self, member: Member, ping: Ping) -> None:
        if self.me.state is State.ALIVE:
            body = ack_frame(ping.sequence, self.digest)
            if self._accused:
                body += rumor_frame(self.me)
                self._accused = False
            self._callbacks.send(member, body)

    def on_ack(self, member: Member, ack: Ack, now: float) -> None:
        """Handles the answer of the target itself, or of a member that pinged it for this node."""
        if (relay := self._relays.get(ack.sequence)) is not None and relay.target == member.node_id:
            del self._relays[ack.sequence]
            if (requester := self.members.get(relay.requester)) is not None:
                self._callbacks.send(requester, Ack(relay.requester_sequence).frame())
        elif (probe := self._probes.pop(ack.sequence, None)) is not None:
            self.timers.drop(probe.timer)
            self.awareness.add(-1)
            self.awareness.answered(now - probe.at)
            if (target := self.members.get(probe.target)) is not None and target.suspicion is not None:
                target.suspicion.answered()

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

    def spoke(self, node_id: str) -> None:
        """Called when the node has just proved by TCP that it is alive."""
        for sequence in [s for s, probe in self._probes.items() if probe.target == node_id]:
            self.timers.drop(self._probes.pop(sequence).timer)
        member = self.members.get(node_id)
        if member is not None and member.suspicion is not None:
            member.suspicion.answered()

    # -- rumors --------------------------------------------------------------------------------------------

    def on_rumor(self, rumor: Rumor, now: float, teller: str = "") -> bool:
        """Take it over, refute it or leave it; False if it cannot be anybody's honest word. `teller`: the
        member that tells it; empty: whoever accuses there."""
        member = self.members.get(rumor.node_id)
        known = member.rumor if member else self.me
        if rumor is known:
            return True  # most are: every sync has all of them, and each is decoded once
        if rumor.incarnation > known.incarnation + MAX_JUMP:
            return False
        if rumor.node_id == self.me.node_id:
            self._about_me(rumor, now)
        elif rumor.state is State.ALIVE:
            self._alive(rumor, member, now)
        elif member is not None and member.reachable and rumor.incarnation >= member.rumor.incarnation:
            left = None if rumor.state is State.SUSPECT else rumor.state is State.LEFT
            accuser = rumor.suspected_by or teller or rumor.node_id
            if teller not in ("", accuser):  # hearsay: its teller stands for it, once
                is_first = member.suspicion is None or rumor.incarnation > known.incarnation
                accuser = teller if is_first else ""
            self._suspect(member, rumor, now, accuser, verdict_left=left)
        return True

    def leave(self, now: float) -> None:
        """Say goodbye; from now on this node answers no ping."""
        self._say(self.me.in_state(State.LEFT), now)

    def say(self, now: float, *, boot: int | None = None, meta: bytes | None = None) -> None:
        """This node has another boot from now on, or says something else of itself, and everybody is to
        know."""
        said = self.me._replace(incarnation=self.me.incarnation + 1)
        said = said if boot is None else said._replace(boot=boot)
        self._say(said if meta is None else said._replace(meta=meta), now)

    def known(self, node_id: str) -> Rumor | None:
        """What is known of a node, which may be this one."""
        member = self.members.get(node_id)
        return member.rumor if member is not None else self.me if node_id == self.me.node_id else None

    def everything(self) -> list[Rumor]:
        """This node and all it knows."""
        return [self.me, *(member.rumor for member in self.members)]

    def frames(self) -> list[bytes]:
        """All members as a sync carries them."""
        return [rumor_frame(self.me), *(rumor_frame(member.rumor) for member in self.members)]

    def untold(self, known: Container[str]) -> list[bytes]:
        """Rumors about other members that the peer does not know, and that this node is not sending
        anyway."""
        told = self.rumors
        return [rumor_frame(m.rumor) for m in self.members if not (m.node_id in known or m.node_id in told)]

    def recent(self, since: float) -> list[Rumor]:
        """What has changed since then, the newest first."""
        changed = sorted((m for m in self.members if m.since >= since), key=lambda m: -m.since)
        return [self.me, *(member.rumor for member in changed)]

    def _say(self, rumor: Rumor, now: float) -> None:
        self.me = self._callbacks.sign(rumor)
        self._tell(self.me, now)

    def _about_me(self, rumor: Rumor, now: float) -> None:
        wrong = rumor.state is not State.ALIVE or about(rumor) != about(self.me)
        if self.me.state is not State.ALIVE:
            return
        if rumor.incarnation < self.me.incarnation:
            self._accused = self._accused or wrong  # refuted before, and somebody has not heard it
            return
        if wrong or rumor.incarnation > self.me.incarnation:
            if rumor.state is State.SUSPECT:
                self.awareness.add(1)
            self._accused = True
            self._say(self.me._replace(incarnation=rumor.incarnation + 1), now)

    def _alive(self, rumor: Rumor, member: Member | None, now: float) -> None:
        if member is None:
            if len(self.members) >= MAX_MEMBERS:
                return
        elif rumor.incarnation <= member.rumor.incarnation:
            return
        came = member is None or not member.reachable
        changed = member is not None and about(member.rumor) != about(rumor)
        self.members.put(rumor._replace(suspected_by="") if rumor.suspected_by else rumor, now)
        self._callbacks.meet(rumor)
        if came:
            self._callbacks.happened(MemberUp(rumor.node_id))
        elif changed:
            self._callbacks.happened(MemberChanged(rumor.node_id))
        self._tell(rumor, now)

    def _suspect(
        self, member: Member, rumor: Rumor, now: float, accuser: str, *, verdict_left: bool | None = None
    ) -> None:
        """`accuser`: whose word counts; empty: nobody's. `verdict_left`: the rumor says that it is over, not
        that it is suspected. What a rumor of this kind says of address and boot is believed if the member has
        signed it; only its own word counts for that."""
        newer = rumor.incarnation > member.rumor.incarnation or rumor.state is State.LEFT
        known = rumor if rumor.signature and newer else member.rumor
        said = known._replace(
            incarnation=rumor.incarnation, state=State.SUSPECT, suspected_by=rumor.suspected_by or accuser
        )
        if said.boot != member.rumor.boot:
            self._callbacks.meet(said)
        member = self.members.put(said, now)
        fresh = member.suspicion is None
        if member.suspicion is None:
            member.suspicion = Suspicion(len(self.members.reachable()) + 1, self._timing, now)
        suspicion = member.suspicion
        if verdict_left is not None:
            suspicion.verdict_left = verdict_left
        if suspicion.evidence and suspicion.verdict_left is not None:
            self._give_up(member, now)
            return
        if accuser and suspicion.confirm(accuser):
            if fresh or accuser == self.me.node_id:
                self._tell(member.rumor, now)
            self.timers.set(suspicion.deadline, SuspicionOver(member.node_id, member.rumor.incarnation))
        if fresh:
            self._ping_suspected(member, now)

    def _accuse(self, member: Member, now: float) -> None:
        """It does not answer this node."""
        me = self.me.node_id
        self._suspect(member, member.rumor.in_state(State.SUSPECT, by=me), now, me)

    def _ping_suspect(self, node_id: str, incarnation: int, now: float) -> None:
        member = self.members.get(node_id)
        if member is None or member.suspicion is None or member.rumor.incarnation != incarnation:
            return  # refuted, or already given up
        suspicion = member.suspicion
        suspicion.silent += 1
        if suspicion.silent >= self._timing.silent_pings and not suspicion.evidence:
            suspicion.evidence = True
            self._accuse(member, now)
        if self.members.suspicion(node_id) is not None:
            self._ping_suspected(member, now)

    def _ping_suspected(self, member: Member, now: float) -> None:
        wait_s = self.awareness.patience(self._timing.probe_timeout_s)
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
            self._give_up(member, now)

    def _give_up(self, member: Member, now: float) -> None:
        left = bool(member.suspicion and member.suspicion.verdict_left)
        self.members.put(member.rumor.in_state(State.LEFT if left else State.DEAD), now)
        self._tell(member.rumor, now)
        self._callbacks.happened(MemberDown(member.node_id, left))

    def _tell(self, rumor: Rumor, now: float) -> None:
        self.rumors.put(rumor.node_id, rumor_frame(rumor), now)

    # -- probes --------------------------------------------------------------------------------------------

    def _probe_next(self, now: float) -> None:
        there, rest = self.members.reachable(), self.awareness.score
        target, next_at = self._probe_order.next((member.node_id for member in there), there, now, rest=rest)
        self.timers.set(next_at, ProbeDue())
        member = self.members.get(target) if target is not None else None
        if member is not None and member.suspicion is None:
            self._probe(member, self.awareness.patience(self._timing.probe_timeout_s) / 2, PingAgain, now)

    def _probe(self, member: Member, wait_s: float, then: type[PingAgain | PingLost], now: float) -> None:
        """Ping it; `then` is due if there is no answer in that time. Nothing if too many are under way."""
        if len(self._probes) < MAX_PROBES:
            sequence = self._next_sequence()
            timer = self.timers.set(now + wait_s, then(sequence))
            self._probes[sequence] = _Probe(member.node_id, now, timer)
            self._send_ping(member, sequence)

    def _send_ping(self, member: Member, sequence: int) -> None:
        body = self._callbacks.ping(member.node_id, sequence).frame()
        if member.state is not State.ALIVE:
            body += rumor_frame(member.rumor)  # it is the one that can refute it
        self._callbacks.send(member, body)

    def _ping_again(self, sequence: int, now: float) -> None:
        probe = self._probes.get(sequence)
        target = self.members.get(probe.target) if probe else None
        if probe is not None and target is not None:
            late = now + self.awareness.patience(self._timing.probe_timeout_s) / 2
            probe.timer = self.timers.set(late, AckLate(sequence))
            self._send_ping(target, sequence)

    def _ask_others(self, sequence: int, now: float) -> None:
        probe = self._probes.get(sequence)
        target = self.members.get(probe.target) if probe else None
        if probe is None or target is None:
            return
        others = [m for m in self.members.reachable() if m.state is State.ALIVE and m is not target]
        chosen = some(self._randomness, others, self._timing.indirect_probes)
        probe.nacks_expected = len(chosen)
        request = PingRequest(sequence, target.node_id).frame()
        for member in chosen:
            self._callbacks.send(member, request)
        self._send_ping(target, sequence)
        self._callbacks.ask(target)
        over = now + self.awareness.patience(self._timing.probe_timeout_s)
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

    def _next_sequence(self) -> int:
        self._sequence = self._sequence % 0xFFFF_FFFF + 1
        return self._sequence


def about(rumor: Rumor) -> tuple[str, int, bytes]:
    """What only the member itself can know."""
    return rumor.address, rumor.boot, rumor.meta
