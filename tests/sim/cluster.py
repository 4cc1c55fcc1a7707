"""An in-memory gossip cluster with fake clocks, on a network that drops, duplicates, reorders and splits."""

import heapq
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass, field
from functools import lru_cache
from ipaddress import ip_address
from itertools import count
from math import inf
from random import Random

from tests.sim.gossip_wire import SEGMENTS_S, Wire

from swarmnet.core.network.endpoints import Endpoint, mac_of, public_key, sign
from swarmnet.core.network.gossip import messages
from swarmnet.core.network.gossip.members import Rumor, State
from swarmnet.core.network.gossip.outbox import Event, SyncRequest
from swarmnet.core.network.gossip.protocol import Gossip
from swarmnet.core.network.gossip.seal import CHALLENGE_BYTES, HEADER_BYTES, Sealer, receiver
from swarmnet.core.network.gossip.signatures import Verifier, delta_statement, statement
from swarmnet.core.network.gossip.timing import Timing
from swarmnet.core.network.gossip.wire_ids import scope_tag
from swarmnet.core.network.keys.derivation import GOSSIP_SCOPE, EpochSecret
from swarmnet.core.network.keys.epochs import Epoch, Epochs, Role, epochs
from swarmnet.core.network.keys.pair_key import PairKey
from swarmnet.core.network.keys.vouchers import vouch
from swarmnet.core.secret import SecretBytes

NETWORK = "net"
MANAGERS_KEY = SecretBytes(bytes(range(32)))
WALL_MS = 1_700_000_000_000


@lru_cache(4096)
def _epoch_secret(scope: str, number: int) -> EpochSecret:
    return EpochSecret(scope, number, SecretBytes(f"{scope:.16}{number:016}".rjust(32).encode()))


@lru_cache(4096)
def pair_key(name: str) -> PairKey:
    # X25519 ignores the low bits of the first byte, so "a" and "b" would be one key without the prefix.
    return PairKey(SecretBytes(f".{name}".encode().ljust(32, b".")[:32]))


@lru_cache(4096)
def voucher(name: str) -> bytes:
    return vouch(MANAGERS_KEY, name, pair_key(name).public, pair_key(name).signing_key)


def signed_rumor(rumor: Rumor) -> Rumor:
    """Return the rumor with its member's voucher and signature."""
    signature = pair_key(rumor.node_id).sign(statement(rumor, left=rumor.state is State.LEFT))
    return rumor._replace(voucher=voucher(rumor.node_id), signature=signature)


def signed_delta(signer: str, raw: bytes) -> bytes:
    """Return the frame of an encoded delta with the signer's signature."""
    signature = pair_key(signer).sign(delta_statement(NETWORK, raw))
    return messages.frame(messages.DELTA, messages.with_signature(raw, signature))


def sealer(name: str, boot: int, peers: Iterable[str], *, keys_of: str = "") -> Sealer:
    """Return a sealer with epoch 1 of both scopes, and the pair key and voucher of `keys_of` or its own."""
    made = Sealer(name, boot, pair_key=pair_key(keys_of or name), vouched=shared_verifier.vouched)
    made.voucher = voucher(keys_of or name)
    for scope in (GOSSIP_SCOPE, NETWORK):
        made.set_epochs(scope_epochs(scope, 1))
    for each in peers:
        made.set_peer_key(each, pair_key(each).public)
    return made


def set_keys(core: Gossip, name: str, seeds: Iterable[str]) -> None:
    """Give a node its voucher and its seeds' public keys, as its assignment does."""
    core.set_pair_keys(voucher(name), {each: pair_key(each).public for each in seeds})


def scope_epochs(scope: str, *numbers: int, current: int | None = None) -> Epochs:
    """Return epochs with fixed test secrets. The last one is current unless `current` is given."""
    using = numbers[-1] if current is None else current

    def role(number: int) -> Role:
        return Role.CURRENT if number == using else Role.PREVIOUS if number < using else Role.NEXT

    return epochs(scope, (Epoch(_epoch_secret(scope, n), role(n)) for n in numbers))


@lru_cache(100_000)
def _signed(endpoint: Endpoint) -> bytes:
    return sign(MANAGERS_KEY, endpoint)


def signed(node_id: str, ip: str, network_id: str = NETWORK, task_id: str = "") -> tuple[Endpoint, bytes]:
    """Return an endpoint with the managers' signature."""
    endpoint = Endpoint(network_id, task_id or f"task-{ip}", ip_address(ip), mac_of(ip), node_id)
    return endpoint, _signed(endpoint)


def read(payload: bytes, sender: str, target: Node) -> messages.ProbeMessage | None:
    """Decrypt a datagram for `target` and return its probe message, or None if it has none."""
    if payload[2:8] != scope_tag(GOSSIP_SCOPE):
        return None
    me = target.core.members()[0]
    header, nonce = payload[:HEADER_BYTES], payload[16:HEADER_BYTES]
    cipher = target.core._sealer.pairing.inbound(_epoch_secret(GOSSIP_SCOPE, payload[1]), sender)
    body = cipher.decrypt(nonce, payload[HEADER_BYTES:], header + receiver(me.node_id, me.boot))
    probes = (
        messages.parse_probe(*each)
        for each in messages.split_frames(body)
        if each[0] <= messages.PING_REQUEST
    )
    return next(probes, None)


shared_verifier = Verifier()
shared_verifier.set_key(public_key(MANAGERS_KEY))


@dataclass
class Clock:
    """A node's own clock, with an arbitrary offset and rate, and an error in its wall-clock time."""

    offset_s: float = 0.0
    rate: float = 1.0
    wall_off_ms: int = 0

    def read(self, now: float) -> float:
        return self.offset_s + now * self.rate

    def when(self, reading: float) -> float:
        return (reading - self.offset_s) / self.rate


@dataclass(eq=False)
class Node:
    name: str
    core: Gossip
    address: str
    clock: Clock
    published: tuple[tuple[Endpoint, bytes], ...] = ()
    events: list[tuple[float, Event]] = field(default_factory=list)
    wake_at: float = inf


class Cluster:
    """A simulated cluster. The same seed gives the same run."""

    def __init__(self, seed: int, size: int = 0, timing: Timing | None = None, *, seeds: int = 3) -> None:
        self.random = Random(seed)
        self.wire = Wire()
        self.now = 0.0
        self.nodes: dict[str, Node] = {}
        self.clocks: dict[str, Clock] = {}
        self.off_network: set[str] = set()
        """The nodes that are expected to know no endpoints."""
        self.sent = 0
        self.sent_bytes = 0
        self.on_datagram: Callable[[str, str, bytes], None] | None = None
        self.speaker = ""
        """The sender of the message being handled, or empty while a timer is being handled."""
        self.on_event: Callable[[Node, Event], None] = lambda node, event: node.events.append(
            (self.now, event)
        )
        self.on_output: Callable[[Node, list[Event]], None] | None = None
        self._timing = timing
        self._seeds = seeds
        self._heap: list[tuple[float, int, Node | None, tuple[str, bytes] | Callable[[], None] | None]] = []
        self._order = count()
        self._at: dict[str, Node] = {}
        self.peers = frozenset(f"n{index:03}" for index in range(size))
        for name in sorted(self.peers):
            self.start(name)

    def start(
        self,
        name: str,
        *,
        published: tuple[tuple[Endpoint, bytes], ...] = (),
        versions: Mapping[str, int] | None = None,
    ) -> Node:
        """Start or restart a node. Its only state from an earlier process is the saved `versions`."""
        number = int(name[1:])
        address = f"10.{9 + number // 62500}.{number // 250 % 250}.{number % 250 + 1}:7946"
        clock = self.clocks.get(name, Clock())
        core = Gossip(
            name,
            address,
            boot=self.random.getrandbits(32),
            started_ms=WALL_MS + int(self.now * 1000) + clock.wall_off_ms,
            randomness=Random(self.random.getrandbits(32)),
            timing=self._timing,
            verifier=shared_verifier,
            pair_key=pair_key(name),
            meta=b"",
        )
        self.nodes.pop(name, None)
        seeds = [(other, self.nodes[other].address) for other in self._seed_names()]
        node = self.nodes[name] = self._at[address] = Node(name, core, address, clock, published)
        set_keys(core, name, dict(seeds))
        core.set_epochs(scope_epochs(GOSSIP_SCOPE, 1))
        core.set_epochs(scope_epochs(NETWORK, 1))
        core.set_peers(NETWORK, self.peers)
        core.start(clock.read(self.now))
        core.join(seeds)
        core.publish(NETWORK, published, clock.read(self.now))
        if versions:
            core.resume(NETWORK, versions)
        self.settle(node)
        return node

    def prejoin(self) -> None:
        """Fill all member lists directly. Simulating the joins of a thousand nodes would take minutes."""
        rumors = [node.core.members()[0] for node in self.nodes.values()]
        for node in self.nodes.values():
            for rumor in rumors:
                node.core._swim.on_rumor(rumor, node.clock.read(self.now))
            node.core._swim.rumors.clear()
            for request in node.core.take().syncs:
                self._sync(node, request)

    def _seed_names(self) -> list[str]:
        """Return the seeds for a starting node: the first running nodes by name."""
        return sorted(self.nodes)[: self._seeds]

    def crash(self, name: str) -> None:
        node = self.nodes.pop(name)
        del self._at[node.address]

    def publish(self, name: str, *ips: str) -> None:
        node = self.nodes[name]
        node.published = tuple(signed(name, ip) for ip in ips)
        node.core.publish(NETWORK, node.published, node.clock.read(self.now))
        self.settle(node)

    def list_peers(self, name: str, peers: frozenset[str]) -> None:
        """Give one node the managers' list of the network's nodes, which may make it leave or join."""
        node = self.nodes[name]
        if name in peers:
            node.core.set_peers(NETWORK, peers)
            node.core.publish(NETWORK, node.published, node.clock.read(self.now))
        else:
            node.published = ()
            node.core.leave_network(NETWORK, node.clock.read(self.now))
        self.settle(node)

    def settle(self, node: Node) -> None:
        """Tick a node after an input, send its output and schedule its next wakeup."""
        core = node.core
        core.tick(node.clock.read(self.now))
        out = core.take()
        for event in out.events:
            self.on_event(node, event)
        for address, payload in out.datagrams:
            self._send(node, address, payload)
        for request in out.syncs:
            self._sync(node, request)
        self._arm(node)
        if self.on_output is not None:
            self.on_output(node, out.events)

    def _arm(self, node: Node) -> None:
        wake_at = max(node.clock.when(node.core.next_deadline()), self.now)
        if wake_at < node.wake_at or node.wake_at <= self.now:
            node.wake_at = wake_at
            heapq.heappush(self._heap, (wake_at, next(self._order), node, None))

    def run(self, seconds: float, until: Callable[[], bool] | None = None) -> bool:
        """Advance the clock. Return True as soon as `until`, which is checked after each event, holds."""
        end = self.now + seconds
        heap = self._heap
        while heap and heap[0][0] <= end:
            at, _, node, what = heapq.heappop(heap)
            self.now = max(self.now, at)
            if node is None:
                what()  # type: ignore[misc, operator]
            elif what is None:
                self._wake(node, at)
            elif self._at.get(node.address) is node:
                self.speaker, payload = what  # type: ignore[misc]
                node.core.receive(payload, node.clock.read(self.now))
                self.settle(node)
            if until is not None and until():
                return True
        self.now = end
        return until is None or until()

    def converges(self, within_s: float) -> bool:
        """Report whether all nodes agree in time. Check every 50 ms, as checks are expensive."""
        end = self.now + within_s
        while not self.agree():
            if self.now >= end:
                return False
            self.run(0.05)
        return True

    # Queries

    def alive(self, name: str) -> set[str]:
        """Return the nodes that this node considers alive, including itself."""
        return {rumor.node_id for rumor in self.nodes[name].core.members() if rumor.state is State.ALIVE}

    def agree_on_members(self) -> bool:
        running = set(self.nodes)
        return all(self.alive(name) == running for name in self.nodes)

    def agree_on_endpoints(self) -> bool:
        everything = {each[0] for node in self.nodes.values() for each in node.published}
        for node in self.nodes.values():
            own = {each[0] for each in node.published}
            if node.name not in self.off_network and set(node.core.endpoints(NETWORK)) != everything - own:
                return False
        return True

    def agree(self) -> bool:
        return self.agree_on_members() and self.agree_on_endpoints()

    # Network

    def at(self, when: float, action: Callable[[], None]) -> None:
        heapq.heappush(self._heap, (when, next(self._order), None, action))

    def deliver(self, node: Node, payload: bytes) -> None:
        """Deliver a datagram to a node immediately."""
        node.core.receive(payload, node.clock.read(self.now))
        self.settle(node)

    def _wake(self, node: Node, at: float) -> None:
        """Run a node's timers if any is due. Most wakeups are stale, because the awaited ack has arrived."""
        if node.wake_at == at:
            node.wake_at = inf
            if self._at.get(node.address) is not node:
                return
            if node.core.next_deadline() > node.clock.read(self.now):
                self._arm(node)
            else:
                self.speaker = ""
                self.settle(node)

    def _send(self, source: Node, address: str, payload: bytes) -> None:
        self.sent += 1
        self.sent_bytes += len(payload)
        target = self._at.get(address)
        if self.on_datagram is not None:
            self.on_datagram(source.name, target.name if target else "", payload)
        if target is None:
            return
        wire, random = self.wire, self.random.random
        copies = 2 if wire.duplication and random() < wire.duplication else 1
        for _ in range(copies):
            if wire.loss and wire.loses(self.random, source, target, payload):
                continue
            if wire.cut and wire.cut(source.name, target.name):
                continue
            least, most = wire.delay
            when = self.now + least + (most - least) * random()
            heapq.heappush(self._heap, (when, next(self._order), target, (source.name, payload)))

    def _sync(self, source: Node, request: SyncRequest) -> None:
        """Simulate a sync over TCP, which completes or fails as a whole. Packet loss only adds delay."""
        target = self._at.get(request.address)
        challenge = self.random.randbytes(CHALLENGE_BYTES)
        trips = [self.random.uniform(*self.wire.delay) for _ in SEGMENTS_S]
        if self.wire.loss and target is not None:
            lost = self.wire.segments(self.random, source, target)
            trips = [trip + costs * again for trip, costs, again in zip(trips, SEGMENTS_S, lost, strict=True)]

        def answered(reply: bytes | None) -> None:
            if self._at.get(source.address) is source:
                self.speaker = target.name if target else ""
                source.core.sync_answered(request.ticket, reply, source.clock.read(self.now))
                self.settle(source)

        def connected() -> bool:
            cut = self.wire.cut
            return (
                target is not None
                and self._at.get(target.address) is target
                and not (cut and (cut(source.name, target.name) or cut(target.name, source.name)))
            )

        def arrive() -> None:
            if not connected():
                self.at(self.now + trips[-1], lambda: answered(None))
                return
            payload = source.core.sync_begun(request.ticket, challenge)
            assert target is not None
            reply = None
            if payload is not None:
                self.speaker = source.name
                reply = target.core.receive_sync(payload, challenge, target.clock.read(self.now))
                self.settle(target)
            self.at(self.now + trips[-1], lambda: answered(reply))

        self.at(self.now + sum(trips[:-1]), arrive)


def settled(size: int, seed: int) -> Cluster:
    """Return a cluster whose nodes know each other and have finished their startup traffic."""
    cluster = Cluster(seed, size)
    cluster.prejoin()
    cluster.run(8.0)
    return cluster
