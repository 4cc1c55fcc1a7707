"""The gossip protocol of one worker, whole: bytes and time in, bytes and events out. No I/O, no clock.

    receive, receive_sync, sync_begun, sync_answered     what the wire brought
    tick(now)                                            what time brought; call it after every input too
    take() -> Output                                     what is to be sent and told
    next_deadline()                                      when to call tick at the latest

All times are seconds of one monotonic clock. A message that is refused changes nothing but a counter.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from enum import Enum, auto
from functools import partial
from math import inf

from swarmnet.core.network.endpoints import Endpoint
from swarmnet.core.network.gossip import messages
from swarmnet.core.network.gossip.broadcast import Broadcast, Fanout, Pace
from swarmnet.core.network.gossip.contacts import Contacts
from swarmnet.core.network.gossip.differences import Differences
from swarmnet.core.network.gossip.early import Early
from swarmnet.core.network.gossip.incoming_rumors import IncomingRumors
from swarmnet.core.network.gossip.limits import MAX_META_BYTES
from swarmnet.core.network.gossip.members import Member, Rumor, State
from swarmnet.core.network.gossip.messages import Ack, Nack, Ping, PingRequest
from swarmnet.core.network.gossip.network import Network
from swarmnet.core.network.gossip.outbox import EndpointsChanged, Event, MemberDown, MemberUp, Outbox, Output
from swarmnet.core.network.gossip.pairing import Derive, gossip_cipher
from swarmnet.core.network.gossip.randomness import Randomness, some
from swarmnet.core.network.gossip.seal import Opened, Refusal, Refused, Sealer
from swarmnet.core.network.gossip.signatures import Statements, Verifier
from swarmnet.core.network.gossip.swim import Swim, SwimCallbacks
from swarmnet.core.network.gossip.sync import Exchange
from swarmnet.core.network.gossip.table import LamportClock
from swarmnet.core.network.gossip.timers import Timers
from swarmnet.core.network.gossip.timing import Timing
from swarmnet.core.network.gossip.wire_ids import Malformed
from swarmnet.core.network.keys.derivation import GOSSIP_SCOPE
from swarmnet.core.network.keys.epochs import Epochs
from swarmnet.core.network.keys.pair_key import PairKey
from swarmnet.core.network.keys.vouchers import pair_key as pair_key_of


class _Chore(Enum):
    """What is done again and again."""

    JOIN = auto()
    SETTLE = auto()
    RECONNECT = auto()
    HOUSE = auto()


class Gossip:
    """`boot`: 32 random bits, new at each start. `started_ms`: the wall clock then, in ms since 1970; should
    it be lower than at the last start, the others tell. `pair_key`: None behaves like a 0.1.0 worker."""

    def __init__(
        self,
        node_id: str,
        address: str,
        *,
        boot: int,
        started_ms: int,
        randomness: Randomness,
        meta: bytes = b"",
        timing: Timing | None = None,
        derive: Derive = gossip_cipher,
        verifier: Verifier | None = None,
        pair_key: PairKey | None = None,
    ) -> None:
        self.node_id = node_id
        self._timing = timing or Timing()
        self._randomness = randomness
        self._verifier = verifier or Verifier()
        self._sealer = Sealer(node_id, boot, derive, pair_key=pair_key, vouched=self._verifier.vouched)
        self._statements = Statements(pair_key, self._sealer, self._verifier)
        self._early = Early()
        self._counters: Counter[str] = Counter()
        self._received = 0
        self._chores: Timers[_Chore] = Timers()
        self._networks: dict[str, Network] = {}
        self._by_tag: dict[int, Network] = {}
        self._peers: dict[str, frozenset[str]] = {}
        self._clock = LamportClock(started_ms)
        self._pace = Pace(self._timing, randomness)
        self._fanout = Fanout(node_id)
        self._out = Outbox(self._sealer, randomness, self._counters)
        around = SwimCallbacks(
            self._send_cluster,
            lambda member: self._exchange.ask(GOSSIP_SCOPE, member.node_id),
            self._happened,
            self._meet,
            self._ping,
            self._statements.sign,
        )
        me = Rumor(node_id, address, started_ms, State.ALIVE, boot=boot, meta=meta)
        self._swim = Swim(me, self._timing, randomness, Broadcast(self._timing, self._pace), around)
        self._statements.known = self._swim.known
        self._incoming_rumors = IncomingRumors(self._statements, self._swim, self._counters)
        self._exchange = Exchange(
            sealer=self._sealer,
            swim=self._swim,
            networks=self._networks,
            take_rumors=self._incoming_rumors.sync,
            counters=self._counters,
            out=self._out,
        )
        ask_members = partial(self._exchange.ask, GOSSIP_SCOPE)
        self._contacts = Contacts(self._swim, self._timing, randomness, ask_members)
        self._differences = Differences(
            swim=self._swim,
            networks=self._networks,
            timing=self._timing,
            out=self._out,
            ask=self._exchange.ask,
        )

    # -- the wire and the time -----------------------------------------------------------------------------

    def start(self, now: float) -> None:
        self._differences.start(now)
        self._swim.start(now)
        for chore in _Chore:
            self._chores.set(now + self._timing.join_retry_s * self._randomness.random(), chore)

    def receive(self, datagram: bytes, now: float) -> None:
        self._received += 1
        self._hear(datagram, now)

    def _hear(self, datagram: bytes, now: float, *, again: bool = False) -> None:
        try:
            opened = self._sealer.open(datagram)
            if opened.scope == GOSSIP_SCOPE:
                self._heard_cluster(opened, now)
            else:
                self._heard_network(opened, now)
        except (Malformed, Refused) as refused:
            if again:
                return  # counted when it came
            self._refused(refused)
            if isinstance(refused, Refused) and refused.why in (Refusal.STRANGER, Refusal.ANOTHER_BOOT):
                self._early.keep(datagram, now)

    def receive_sync(self, request: bytes, challenge: bytes, now: float) -> bytes | None:
        """The reply to a request by TCP, made for the challenge that this node gave; None: close the
        connection without a word."""
        try:
            sender, reply = self._exchange.answer(request, challenge, now)
        except (Malformed, Refused) as refused:
            self._refused(refused)
            return None
        self._spoke(sender, now)
        return reply

    def sync_begun(self, ticket: int, challenge: bytes) -> bytes | None:
        """What to send to the listener that gave this challenge; None: nothing, close the connection."""
        return self._exchange.begun(ticket, challenge)

    def sync_answered(self, ticket: int, reply: bytes | None, now: float) -> None:
        """The reply to the SyncRequest of that ticket; None: there was none."""
        try:
            sender = self._exchange.answered(ticket, reply, now)
        except (Malformed, Refused) as refused:
            self._refused(refused)
        else:
            if sender is not None:
                self._spoke(sender, now)

    def tick(self, now: float) -> None:
        if self._statements.take_due():
            self._swim.say(now)
            for network in self._networks.values():
                network.tell_anew(now)
        self._incoming_rumors.go_on(now)
        for datagram in self._early.take(now):
            self._hear(datagram, now, again=True)
        while (due := self._chores.due(now)) is not None:
            self._do(due.value, now)
        self._swim.tick(now)
        if self._swim.rumors.due <= now:
            members = self._swim.members.reachable()
            self._out.spread(GOSSIP_SCOPE, self._swim.rumors, self._fanout, members, now)
        for network in self._networks.values():
            if network.due <= now:
                self._attend(network, now)

    def next_deadline(self) -> float:
        timers = self._swim.timers.next_deadline()
        earliest = min(self._chores.next_deadline(), timers, self._swim.rumors.due, self._incoming_rumors.due)
        for network in self._networks.values():
            earliest = min(earliest, network.due)
        return earliest

    def take(self) -> Output:
        return self._out.take()

    def limit_datagrams(self, most_bytes: int) -> None:
        """Some path carries no more than that in one datagram."""
        self._out.limit_datagrams(most_bytes)

    # -- what the worker's agent says ----------------------------------------------------------------------

    def set_epochs(self, epochs: Epochs) -> None:
        """The keys of a scope, whole; with the first ones it begins to speak there."""
        silent = not self._sealer.can_seal(epochs.scope)
        self._sealer.set_epochs(epochs)
        self._statements.epochs_changed()
        if silent and epochs.scope == GOSSIP_SCOPE:
            self._contacts.try_some()
        elif silent and (network := self._networks.get(epochs.scope)) is not None:
            self._ask_peer(network)

    def forget(self, scope: str) -> None:
        """Drop the scope's keys, and with them the network's table."""
        self._sealer.forget(scope)
        self._drop(scope)

    def set_pair_keys(self, voucher: bytes, others: Mapping[str, bytes]) -> None:
        """The managers' word on this node's keys, and on those of nodes that it may speak to first."""
        self._statements.set_voucher(voucher)
        for node_id, public in others.items():
            self._sealer.introduce(node_id, public)

    def set_endpoint_key(self, *public_keys: bytes) -> None:
        if self._verifier.set_key(*public_keys):
            self._statements.repeat()
            for network in filter(Network.keys_changed, self._networks.values()):
                self._changed(network)

    def set_meta(self, meta: bytes, now: float) -> None:
        """What this node says of itself, to all. ValueError beyond MAX_META_BYTES."""
        if len(meta) > MAX_META_BYTES:
            raise ValueError(f"more than {MAX_META_BYTES} bytes")
        self._swim.say(now, meta=meta)

    def rebind(self, boot: int, now: float) -> None:
        """Another boot, without a restart: what was sealed for the old one is worth nothing any more."""
        self._sealer.rebind(boot)
        self._swim.say(now, boot=boot)

    def join(self, seeds: Iterable[tuple[str, str]]) -> None:
        """Nodes (id, IP:port) that may be there: tried at once, and again while they are absent."""
        self._contacts.join(seeds)

    def set_peers(self, network_id: str, peers: frozenset[str]) -> None:
        """The other nodes on the network, by the managers' word: nobody else is told anything of it."""
        peers -= {self.node_id}
        self._peers[network_id] = peers
        if (network := self._networks.get(network_id)) is not None and network.set_peers(peers):
            self._out.tell(EndpointsChanged(network_id))

    def publish(self, network_id: str, endpoints: Sequence[tuple[Endpoint, bytes]], now: float) -> None:
        """This node's endpoints on the network, whole, with their signatures. Joins the network's table."""
        network = self._networks.get(network_id) or self._join_network(network_id)
        network.publish(endpoints, now)

    def leave_network(self, network_id: str, now: float) -> None:
        """Withdraw this node's endpoints and drop the table."""
        if (network := self._networks.get(network_id)) is not None:
            network.publish((), now)
            while network.broadcast.untold:
                self._send_news(network, now)
            self._drop(network_id)
        self._peers.pop(network_id, None)

    def leave(self, now: float) -> None:
        """Say goodbye everywhere; keep ticking for a moment, so that it is heard."""
        for network in self._networks.values():
            network.publish((), now)
        self._swim.leave(now)

    # -- what the worker's agent asks ----------------------------------------------------------------------

    def endpoints(self, network_id: str) -> tuple[Endpoint, ...]:
        """The other nodes' endpoints on the network, each vouched for by the managers."""
        network = self._networks.get(network_id)
        return network.endpoints() if network else ()

    def members(self) -> tuple[Rumor, ...]:
        """This node and all others, the dead ones for a while."""
        return tuple(self._swim.everything())

    def counters(self) -> dict[str, int]:
        total = Counter(received=self._received, sent=self._out.sent) + self._counters
        for network in self._networks.values():
            total.update(network.counters)
        return dict(total)

    def sizes(self) -> dict[str, int]:
        """What is held at this moment: each falls back when things are quiet."""
        networks = self._networks.values()
        return {
            "members": len(self._swim.members),
            "probes": self._swim.load(),
            "syncs": len(self._exchange),
            "queued": len(self._swim.rumors) + sum(len(network.broadcast) for network in networks),
            "entries": sum(network.size() for network in networks),
        }

    def installed(self, scope: str) -> tuple[tuple[int, ...], int]:
        """The epochs that are accepted, and the one that is used to send; 0 = none."""
        return self._sealer.installed(scope)

    # -- messages in ---------------------------------------------------------------------------------------

    def _refused(self, refused: Malformed | Refused) -> None:
        self._counters[(refused.why if isinstance(refused, Refused) else Refusal.MALFORMED).value] += 1

    def _heard_cluster(self, opened: Opened, now: float) -> None:
        said, rumors = messages.cluster(opened.body)
        self._incoming_rumors.hear(rumors, now, opened.sender)
        if said is None or (member := self._swim.members.get(opened.sender)) is None:
            return
        match said:
            case Ping():
                self._swim.on_ping(member, said)
                self._differences.members(member, said.members, now)
                if (network := self._by_tag.get(said.network)) is not None:
                    self._differences.table(network, member, said.table, now)
            case Ack():
                self._swim.on_ack(member, said, now)
                self._differences.members(member, said.members, now)
            case Nack():
                self._swim.on_nack(said)
            case PingRequest():
                self._swim.on_ping_request(member, said, now)

    def _heard_network(self, opened: Opened, now: float) -> None:
        deltas, vector = messages.network(opened.body)
        network = self._networks.get(opened.scope)
        if network is None:
            self._counters["dropped_not_joined"] += 1
            return
        if network.hear(deltas, now, opened.sender):
            self._changed(network)
        if vector is not None and (member := self._swim.members.get(opened.sender)) is not None:
            self._differences.answer_vector(network, member, vector, now)

    def _attend(self, network: Network, now: float) -> None:
        try:
            if network.go_on(now):
                self._changed(network)
        except Malformed as refused:
            self._refused(refused)
        if network.broadcast.due <= now:
            self._send_news(network, now)

    def _changed(self, network: Network) -> None:
        self._out.tell(EndpointsChanged(network.id))

    def _spoke(self, sender: str, now: float) -> None:
        """Called when the node has just proved that it is alive. If somebody has spoken for it meanwhile,
        what was sealed for this node's boot is refused from now on."""
        self._swim.spoke(sender)
        if self._sealer.usurped:
            self._counters["rebound"] += 1
            self.rebind(self._swim.me.boot + 1 & 0xFFFF_FFFF, now)

    # -- messages out --------------------------------------------------------------------------------------

    def _ping(self, target: str, sequence: int) -> Ping:
        return self._differences.ping(target, sequence, self._sealer.can_seal)

    def _send_cluster(self, member: Member, body: bytes) -> None:
        """Sends the body with as many news as fit."""
        self._out.send(GOSSIP_SCOPE, member, body + self._swim.rumors.frames(self._out.room - len(body)))

    def _send_news(self, network: Network, now: float) -> None:
        self._out.spread(
            network.id, network.broadcast, network.fanout, network.targets(self._swim.members), now
        )

    # -- what is done again and again ----------------------------------------------------------------------

    def _do(self, chore: _Chore, now: float) -> None:
        match chore:
            case _Chore.JOIN:
                self._chores.set(now + self._contacts.try_again(), chore)
            case _Chore.SETTLE:
                if (again := self._contacts.settle(now, self._exchange.agreed_at)) < inf:
                    self._chores.set(again, chore)
            case _Chore.RECONNECT:
                self._contacts.try_some(1)
                self._chores.set(now + self._timing.reconnect_period_s, chore)
            case _Chore.HOUSE:
                self._keep_house(now)
                self._chores.set(now + self._timing.house_period_s, chore)

    def _ask_peer(self, network: Network) -> None:
        """Asks a peer for its whole table of the network."""
        for member in some(self._randomness, network.targets(self._swim.members), 1):
            self._exchange.ask(network.id, member.node_id)

    def _ask_first(self, network: Network, node_id: str) -> None:
        """Asks for the whole table of the network, unless a peer has been asked already."""
        if not network.agreed_at and not self._exchange.asks(network.id):
            self._exchange.ask(network.id, node_id)

    def _keep_house(self, now: float) -> None:
        self._statements.forgive()
        for node_id in self._swim.members.forget_gone(now - self._timing.dead_keep_s):
            self._sealer.part(node_id)
        for network in self._networks.values():
            if network.keep_house(self._swim.members.knows, now - self._timing.tombstone_keep_s):
                self._changed(network)
        self._verifier.forget_oldest(
            len(self._swim.members) + sum(map(Network.size, self._networks.values()))
        )

    def _join_network(self, network_id: str) -> Network:
        news = Broadcast(self._timing, self._pace)
        network = Network(
            network_id,
            self.node_id,
            broadcast=news,
            fanout=Fanout(self.node_id),
            clock=self._clock,
            verifier=self._verifier,
            statements=self._statements,
            is_gone=self._swim.members.gone,
        )
        network.set_peers(self._peers.get(network_id, frozenset()))
        self._networks[network_id] = self._by_tag[network.tag] = network
        self._ask_peer(network)
        return network

    def _drop(self, network_id: str) -> None:
        if (network := self._networks.pop(network_id, None)) is not None:
            self._by_tag.pop(network.tag, None)

    def _meet(self, rumor: Rumor) -> None:
        self._sealer.meet(rumor.node_id, rumor.boot, pair_key_of(rumor.voucher))
        self._early.met(rumor.node_id)

    def _happened(self, event: Event) -> None:
        """A member came or went, its endpoints with it; the first peer that comes is asked for the whole
        table."""
        self._out.tell(event)
        if not isinstance(event, MemberUp | MemberDown):
            return
        for network in self._networks.values():
            if isinstance(event, MemberUp) and network.hides(event.node_id):
                self._differences.catch_up(network, event.node_id)
            if network.came_or_went(event.node_id):
                self._changed(network)
            if isinstance(event, MemberUp) and event.node_id in network.peers:
                self._ask_first(network, event.node_id)
