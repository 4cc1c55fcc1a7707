"""Gossip state of one overlay network: its endpoint table, broadcast queue and peers."""

from __future__ import annotations

from collections import Counter, deque
from collections.abc import Callable, Iterable, Mapping, Sequence
from math import inf
from typing import Final, TypeAlias

from swarmnet.api.v1 import gossip_pb2 as pb
from swarmnet.core.network.endpoints import Endpoint, latest
from swarmnet.core.network.gossip.broadcast import Broadcast, Fanout
from swarmnet.core.network.gossip.limits import (
    MAX_ENTRIES,
    MAX_OWN_DELTAS,
    MAX_REPAIR_DATAGRAMS,
    MAX_SIGNED_DELTAS_PER_OWNER,
    SYNC_BATCH_SIZE,
)
from swarmnet.core.network.gossip.members import Member, Members
from swarmnet.core.network.gossip.messages import (
    DELTA,
    FRAME_HEAD_BYTES,
    delta_frames,
    frame,
    parse_delta,
    split_signature,
)
from swarmnet.core.network.gossip.signatures import Statements, Verifier
from swarmnet.core.network.gossip.table import Delta, LamportClock, Outcome, Row, SignedDeltas, Table
from swarmnet.core.network.gossip.wire_ids import handle_number, short_tag

IsGone: TypeAlias = Callable[[str], bool]
"""A function that reports whether a node is dead, has left or is unknown."""
_VECTOR_BYTES: Final = 16
"""The size of one owner in a version vector: an 8-byte handle and a time of up to 8 bytes."""


class Network:
    """One network's endpoint table, with verification and dissemination of its deltas.

    Another node's entry is accepted only if the managers signed the endpoint and the owner signed the delta.
    Rejected deltas are counted.
    """

    def __init__(
        self,
        network_id: str,
        me: str,
        *,
        broadcast: Broadcast,
        fanout: Fanout,
        clock: LamportClock,
        verifier: Verifier,
        statements: Statements,
        is_gone: IsGone,
    ) -> None:
        self.id = network_id
        self.tag = short_tag(network_id)
        self.broadcast = broadcast
        self.fanout = fanout
        self.peers: frozenset[str] = frozenset()
        self._targets: tuple[object, object, list[Member]] = (None, None, [])
        self.counters: Counter[str] = Counter()
        self.agreed_at = 0.0
        """The time at which this table last matched a peer's."""
        self.compared_at = -inf
        """The time at which this node last asked a peer for missing deltas."""
        self._me = me
        self._verifier = verifier
        self._statements = statements
        self._signed_deltas: dict[str, SignedDeltas] = {}
        self._own_pieces = 0
        """The number of pieces in the last broadcast of this node's full row."""
        self._is_gone = is_gone
        self._table = Table(me, clock)
        self._endpoints: tuple[int, tuple[Endpoint, ...]] = (0, ())
        self._backlog: deque[tuple[bytes, str]] = deque()
        self._changed = False

    def publish(self, endpoints: Iterable[tuple[Endpoint, bytes]], now: float) -> None:
        """Replace this node's endpoints, given with the managers' signatures, and broadcast the change."""
        wanted: Mapping[str, tuple[Endpoint, bytes]] = {each[0].id: each for each in endpoints}
        if (change := self._table.publish(wanted, now)) is None:
            return
        own_deltas = len(self._signed_deltas.get(self._me, ()))
        if own_deltas > MAX_OWN_DELTAS + 2 * self._own_pieces:
            change = self._table.reissue(now)
        self._broadcast_own(change, now)

    def republish(self, now: float) -> None:
        """Broadcast all of this node's endpoints with new Lamport times, if it has ever published any."""
        if self._table.known(self._me):
            self._broadcast_own(self._table.reissue(now), now)

    def apply_deltas(self, raws: Iterable[bytes], now: float, sender: str) -> bool:
        """Verify and apply encoded deltas. Return True if other nodes' endpoints changed.

        Raise Malformed at the first invalid delta; those before it stay applied.
        """
        changed = False
        for raw in raws:
            change = parse_delta(self.id, raw)
            if change.until <= self._table.known(change.owner):
                self.broadcast.mark_duplicate((change.owner, change.until))
            elif self._apply(change, raw, now, sender):
                changed = True
        return changed

    def enqueue_deltas(self, raws: Sequence[bytes], sender: str) -> None:
        """Queue endpoint updates from a full state sync. If they do not fit, leave them to the next sync."""
        if len(self._backlog) + len(raws) <= MAX_ENTRIES:
            self._backlog.extend((raw, sender) for raw in raws)

    @property
    def due(self) -> float:
        """Return when queued endpoint updates next need to be applied or broadcast."""
        return -inf if self._backlog else self.broadcast.due

    def process_backlog(self, now: float) -> bool:
        """Apply one batch of the endpoint updates queued by full state syncs, or raise Malformed.

        Return True only after the last batch, and only if endpoints changed, so that a sync causes one event.
        """
        if not self._backlog:
            return False
        for _ in range(min(len(self._backlog), SYNC_BATCH_SIZE)):
            raw, sender = self._backlog.popleft()
            self._changed = self.apply_deltas((raw,), now, sender) or self._changed
        if self._backlog or not self._changed:
            return False
        self._changed = False
        return True

    def endpoints(self) -> tuple[Endpoint, ...]:
        """Return the endpoints of the other reachable nodes. The tuple is cached until they change.

        If several endpoints have a valid signature for one address, the most recently assigned one wins.
        """
        if self._endpoints[0] != self._table.changes:
            known = [entry.endpoint for entry in self._table.visible() if entry.endpoint is not None]
            if len({int(each.ip) for each in known}) < len(known):  # rare, and much cheaper than `latest`
                known = list(latest(known))
            self._endpoints = self._table.changes, tuple([each for each in known if each.node_id != self._me])
        return self._endpoints[1]

    @property
    def digest(self) -> int:
        return self._table.digest

    def size(self) -> int:
        """Return the number of entries in the endpoint table, including tombstones."""
        return len(self._table)

    def keys_changed(self) -> bool:
        """Drop endpoints whose signing key the managers have retired. Return True if there were any."""
        return self._table.drop_unless(self._verifier.verify_endpoint)

    # Anti-entropy

    def vector(self, room: int) -> pb.Vector:
        """Return a version vector of the endpoint table, to which peers reply with the missing updates.

        If not all nodes' rows fit in `room` bytes, the most recently changed ones are included.
        """
        rows = sorted(self._rows(), key=lambda row: -row.changed_at)
        limit = max(room // _VECTOR_BYTES, 1)
        return _vector(rows[:limit], answer=True, whole=len(rows) <= limit)

    def vector_between(self, node_id: str) -> pb.Vector:
        """Return a version vector for the endpoints of only `node_id` and this node, for small replies."""
        rows = (self._table.row(each) for each in (node_id, self._me))
        return _vector([row for row in rows if row is not None], answer=True, whole=False)

    def lacking(self, vector: pb.Vector) -> pb.Vector | None:
        """Return a version vector that requests the updates in which a peer's `vector` is ahead, or None."""
        mine = {row.handle: row for row in self._rows()}
        ahead = [
            (owner, mine[owner].known if owner in mine else 0)
            for owner, time in zip(vector.owners, vector.times, strict=False)
            if time > (mine[owner].known if owner in mine else 0)
        ]
        if not ahead:
            return None
        return pb.Vector(owners=[owner for owner, _ in ahead], times=[time for _, time in ahead])

    def repairs(self, vector: pb.Vector, limit: int = MAX_REPAIR_DATAGRAMS) -> list[bytes]:
        """Return up to `limit` gossip frames with the endpoint updates that the sender of `vector` lacks."""
        theirs = dict(zip(vector.owners, vector.times, strict=False))
        frames: list[bytes] = []
        for row in sorted(self._rows(), key=lambda row: -row.changed_at):
            known = theirs.get(row.handle, 0 if vector.whole else row.known)
            if known < row.known:
                frames += self._frames(row, known)
                if len(frames) >= limit:
                    break
        return frames[:limit]

    def _frames(self, row: Row, known: int) -> list[bytes]:
        """Return the gossip frames that update a peer's copy of one node's endpoints from Lamport time
        `known`.

        They are the owner's signed deltas if all are available, and otherwise are built from the row.
        """
        kept = self._signed_deltas.get(row.owner)
        signed = kept.between(known, row.known) if kept is not None else None
        if signed is None:
            return [encoded for _, encoded in delta_frames(row.since(known))]
        return [frame(DELTA, raw) for raw in signed]

    def refute_vector(self, vector: pb.Vector, now: float) -> bool:
        """Republish this node's endpoints if a peer's `vector` claims a newer version. Return True if so."""
        me, known = handle_number(self._me), self._table.known(self._me)
        for owner, time in zip(vector.owners, vector.times, strict=False):
            if owner == me and time > known:
                return self._refute(Delta(self._me, 0, time, ()), now)
        return False

    def _rows(self) -> list[Row]:
        return [row for row in self._table.rows() if not row.hidden and row.known]

    # Peers

    def set_peers(self, peers: frozenset[str]) -> bool:
        """Set the network's other nodes, as the managers list them. Return True if endpoints were dropped."""
        removed, self.peers = self.peers - peers, peers
        for each in removed:
            self._signed_deltas.pop(each, None)
        return self._table.forget(removed)

    def targets(self, members: Members) -> list[Member]:
        """Return the reachable peers on this network, to gossip to. The list is cached: do not modify it."""
        reachable = members.reachable()
        if self._targets[0] is not reachable or self._targets[1] is not self.peers:
            self._targets = (
                reachable,
                self.peers,
                [each for each in reachable if each.node_id in self.peers],
            )
        return self._targets[2]

    def hides(self, node_id: str) -> bool:
        """Report whether a node's endpoints are kept in the table but hidden, because the node is down."""
        return (row := self._table.row(node_id)) is not None and row.hidden

    def update_visibility(self, node_id: str) -> bool:
        """Hide or show a node's endpoints after it went down or came up. Return True if that affected any."""
        return self._table.hide(node_id, hidden=self._is_gone(node_id))

    def prune(self, known: Callable[[str], bool], tombstones_before: float) -> bool:
        """Drop old tombstones, and endpoints of unknown nodes and non-peers. Return True if endpoints
        changed.
        """
        self._table.reap(tombstones_before)
        owners = {row.owner for row in self._table.rows()} - {self._me}
        removed = {each for each in owners if not known(each) or each not in self.peers}
        for each in removed:
            self._signed_deltas.pop(each, None)
        return self._table.forget(removed)

    # Verification

    def _apply(self, change: Delta, raw: bytes, now: float, sender: str) -> bool:
        if not self._verify(change, raw, sender):
            return False
        size = len(self._table)
        match self._table.apply(change, now):
            case Outcome.APPLIED:
                if split_signature(raw)[1]:
                    self._signed_deltas.setdefault(change.owner, SignedDeltas()).add(
                        change.since, change.until, raw
                    )
                self.broadcast.put((change.owner, change.until), frame(DELTA, raw), now)
                return bool(change.entries) or len(self._table) != size
            case Outcome.DISPUTED:
                self._refute(change, now)
            case Outcome.STALE:
                pass
        return False

    def _refute(self, change: Delta, now: float) -> bool:
        if self._table.apply(change, now) is not Outcome.DISPUTED:
            return False  # the time is implausibly far ahead
        self.counters["entries_refuted"] += 1
        self._broadcast_own(self._table.reissue(now), now)
        return True

    def _verify(self, change: Delta, raw: bytes, sender: str) -> bool:
        if change.owner == self._me:
            return True  # refute it without a signature check: this node had another key at its last boot
        if self._is_gone(change.owner):
            return False
        too_many = (
            change.since > 0 and len(self._signed_deltas.get(change.owner, ())) >= MAX_SIGNED_DELTAS_PER_OWNER
        )
        if too_many or not self._statements.is_signed_by_owner(self.id, change.owner, raw, sender):
            self.counters["dropped_not_the_owners"] += 1
            return False
        live = [entry for entry in change.entries if entry.endpoint is not None]
        if not live and change.owner not in self.peers:
            self.counters["dropped_not_a_peer"] += 1
            return False
        for entry in live:
            if entry.endpoint is None or not self._verifier.verify_endpoint(entry.endpoint, entry.signature):
                self.counters["dropped_unsigned_endpoint"] += 1
                return self._statements.refuse_delta(sender)
        return True

    def _broadcast_own(self, change: Delta, now: float) -> None:
        """Sign a change of this node's endpoints and queue it for broadcast.

        A full row replaces any queued full row, so a peer cannot fill the queue by provoking refutations.
        """
        pieces = delta_frames(change)
        self._own_pieces = self._own_pieces if change.since else len(pieces)
        signed = self._signed_deltas.setdefault(self._me, SignedDeltas())
        for index, (piece, message) in enumerate(pieces):
            raw = self._statements.sign_delta(self.id, message[FRAME_HEAD_BYTES:])
            signed.add(piece.since, piece.until, raw)
            self.broadcast.put((piece.owner, piece.until if change.since else -index), frame(DELTA, raw), now)


def _vector(rows: Sequence[Row], *, answer: bool, whole: bool) -> pb.Vector:
    return pb.Vector(
        owners=[row.handle for row in rows], times=[row.known for row in rows], answer=answer, whole=whole
    )
