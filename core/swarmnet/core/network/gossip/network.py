"""One network as a worker on it gossips it: the table, the news on its way, and who else is on it."""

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
    MAX_ORIGINALS,
    MAX_ORIGINALS_OF_ONE,
    MAX_REPAIR_DATAGRAMS,
    SYNCED_AT_ONCE,
)
from swarmnet.core.network.gossip.members import Member, Members
from swarmnet.core.network.gossip.messages import (
    DELTA,
    FRAME_HEAD_BYTES,
    delta,
    delta_frames,
    frame,
    split_signature,
)
from swarmnet.core.network.gossip.signatures import Statements, Verifier
from swarmnet.core.network.gossip.table import Delta, LamportClock, Originals, Outcome, Row, Table
from swarmnet.core.network.gossip.wire_ids import handle_number, short_tag

IsGone: TypeAlias = Callable[[str], bool]
"""Is that node dead, left or unknown?"""
_VECTOR_BYTES: Final = 16
"""The size of one owner in a vector: its handle of 8 bytes, and a time of up to 8."""


class Network:
    """Nothing of another node enters the table unless the managers signed the endpoint, and the node itself
    what it says of it; what is refused is counted."""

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
        """When another node last had the same."""
        self.compared_at = -inf
        """When this node last looked for what it lacks."""
        self._me = me
        self._verifier = verifier
        self._statements = statements
        self._originals: dict[str, Originals] = {}
        self._own_pieces = 0
        """The number of pieces in this node's last complete table."""
        self._is_gone = is_gone
        self._table = Table(me, clock)
        self._endpoints: tuple[int, tuple[Endpoint, ...]] = (0, ())
        self._synced: deque[tuple[bytes, str]] = deque()
        self._changed = False

    def publish(self, endpoints: Iterable[tuple[Endpoint, bytes]], now: float) -> None:
        """These are all of this node's endpoints on the network."""
        wanted: Mapping[str, tuple[Endpoint, bytes]] = {each[0].id: each for each in endpoints}
        if (change := self._table.publish(wanted, now)) is None:
            return
        said = len(self._originals.get(self._me, ()))
        if said > MAX_ORIGINALS + 2 * self._own_pieces:
            change = self._table.anew(now)
        self._tell(change, now)

    def tell_anew(self, now: float) -> None:
        """All that this node has, if it has said anything."""
        if self._table.known(self._me):
            self._tell(self._table.anew(now), now)

    def hear(self, raws: Iterable[bytes], now: float, sender: str) -> bool:
        """Take over what is new and to be believed; True if other nodes' endpoints changed. Malformed if one
        is not whole: those before it hold."""
        changed = False
        for raw in raws:
            change = delta(self.id, raw)
            if change.until <= self._table.known(change.owner):
                self.broadcast.heard((change.owner, change.until))
            elif self._take(change, raw, now, sender):
                changed = True
        return changed

    def sync(self, raws: Sequence[bytes], sender: str) -> None:
        """All that a sync brought, for `go_on`. What there is no room for comes by the next one."""
        if len(self._synced) + len(raws) <= MAX_ENTRIES:
            self._synced.extend((raw, sender) for raw in raws)

    @property
    def due(self) -> float:
        """When `go_on` or the news has something to do."""
        return -inf if self._synced else self.broadcast.due

    def go_on(self, now: float) -> bool:
        """Hear some of what syncs brought; True if it was the last and endpoints changed by all of it: who
        uses them looks at them once. Malformed as in `hear`."""
        if not self._synced:
            return False
        for _ in range(min(len(self._synced), SYNCED_AT_ONCE)):
            raw, sender = self._synced.popleft()
            self._changed = self.hear((raw,), now, sender) or self._changed
        if self._synced or not self._changed:
            return False
        self._changed = False
        return True

    def endpoints(self) -> tuple[Endpoint, ...]:
        """The endpoints of the other nodes that are not gone, in a stable order; the same object until that
        changes. An address belongs to the task that the managers gave it to last, whoever else has a
        signature for it."""
        if self._endpoints[0] != self._table.changes:
            known = latest(e.endpoint for e in self._table.visible() if e.endpoint)
            seen = (each for each in known if each.node_id != self._me)
            order = sorted(seen, key=lambda each: (each.ip.version, int(each.ip), each.id))
            self._endpoints = self._table.changes, tuple(order)
        return self._endpoints[1]

    @property
    def digest(self) -> int:
        return self._table.digest

    def size(self) -> int:
        """Entries, tombstones included."""
        return len(self._table)

    def keys_changed(self) -> bool:
        """The managers have another signing key; True if endpoints went with the former one."""
        return self._table.drop_unless(self._verifier.believes)

    # -- who lacks what ------------------------------------------------------------------------------------

    def vector(self, room: int) -> pb.Vector:
        """What this node knows, the newest first; all of it if there is room. Asks for what is lacking
        here."""
        rows = sorted(self._rows(), key=lambda row: -row.changed_at)
        most = max(room // _VECTOR_BYTES, 1)
        return _vector(rows[:most], answer=True, whole=len(rows) <= most)

    def vector_between(self, node_id: str) -> pb.Vector:
        """What this node knows of that one and of itself: an answer to it does not grow with the network."""
        rows = (self._table.row(each) for each in (node_id, self._me))
        return _vector([row for row in rows if row is not None], answer=True, whole=False)

    def lacking(self, vector: pb.Vector) -> pb.Vector | None:
        """The vector of what the sender of this one has and this node has not."""
        mine = {row.handle: row for row in self._rows()}
        ahead = [
            (owner, mine[owner].known if owner in mine else 0)
            for owner, time in zip(vector.owners, vector.times, strict=False)
            if time > (mine[owner].known if owner in mine else 0)
        ]
        if not ahead:
            return None
        return pb.Vector(owners=[owner for owner, _ in ahead], times=[time for _, time in ahead])

    def repairs(self, vector: pb.Vector, most: int = MAX_REPAIR_DATAGRAMS) -> list[bytes]:
        """Frames of what the sender of the vector lacks: of each owner, from its time there on."""
        theirs = dict(zip(vector.owners, vector.times, strict=False))
        frames: list[bytes] = []
        for row in sorted(self._rows(), key=lambda row: -row.changed_at):
            known = theirs.get(row.handle, 0 if vector.whole else row.known)
            if known < row.known:
                frames += self._frames(row, known)
                if len(frames) >= most:
                    break
        return frames[:most]

    def _frames(self, row: Row, known: int) -> list[bytes]:
        """The owner's own signed messages; from an owner that signs nothing, what is known today."""
        originals = self._originals.get(row.owner)
        said = originals.between(known, row.known) if originals is not None else None
        if said is None:
            return [told for _, told in delta_frames(row.since(known))]
        return [frame(DELTA, raw) for raw in said]

    def disputes(self, vector: pb.Vector, now: float) -> bool:
        """Whether others know of times of this node that it has not made; then it tells all it has, above
        them."""
        me, known = handle_number(self._me), self._table.known(self._me)
        for owner, time in zip(vector.owners, vector.times, strict=False):
            if owner == me and time > known:
                return self._refute(Delta(self._me, 0, time, ()), now)
        return False

    def _rows(self) -> list[Row]:
        return [row for row in self._table.rows() if not row.hidden and row.known]

    # -- who is there --------------------------------------------------------------------------------------

    def set_peers(self, peers: frozenset[str]) -> bool:
        """The managers' word on who else is on the network; True if that dropped endpoints."""
        lost, self.peers = self.peers - peers, peers
        for each in lost:
            self._originals.pop(each, None)
        return self._table.forget(lost)

    def targets(self, members: Members) -> list[Member]:
        """The peers that are there. Not to be changed."""
        there = members.reachable()
        if self._targets[0] is not there or self._targets[1] is not self.peers:
            self._targets = (there, self.peers, [each for each in there if each.node_id in self.peers])
        return self._targets[2]

    def hides(self, node_id: str) -> bool:
        """Whether it keeps what a node had that is gone."""
        return (row := self._table.row(node_id)) is not None and row.hidden

    def came_or_went(self, node_id: str) -> bool:
        """Called when a node is there again, or gone. Returns whether its endpoints are, too."""
        return self._table.hide(node_id, hidden=self._is_gone(node_id))

    def keep_house(self, known: Callable[[str], bool], tombstones_before: float) -> bool:
        """Forget old tombstones and the entries of nodes that nobody knows or that are not on the network."""
        self._table.reap(tombstones_before)
        owners = {row.owner for row in self._table.rows()} - {self._me}
        lost = {each for each in owners if not known(each) or each not in self.peers}
        for each in lost:
            self._originals.pop(each, None)
        return self._table.forget(lost)

    # -- what is believed ----------------------------------------------------------------------------------

    def _take(self, change: Delta, raw: bytes, now: float, sender: str) -> bool:
        if not self._credible(change, raw, sender):
            return False
        size = len(self._table)
        match self._table.apply(change, now):
            case Outcome.APPLIED:
                if split_signature(raw)[1]:
                    self._originals.setdefault(change.owner, Originals()).add(change.since, change.until, raw)
                self.broadcast.put((change.owner, change.until), frame(DELTA, raw), now)
                return bool(change.entries) or len(self._table) != size
            case Outcome.DISPUTED:
                self._refute(change, now)
            case Outcome.STALE:
                pass
        return False

    def _refute(self, change: Delta, now: float) -> bool:
        if self._table.apply(change, now) is not Outcome.DISPUTED:
            return False  # a time that nobody can have
        self.counters["entries_refuted"] += 1
        self._tell(self._table.anew(now), now)
        return True

    def _credible(self, change: Delta, raw: bytes, sender: str) -> bool:
        if change.owner == self._me:
            return True  # refuted, whoever signed it: at its last boot this node had another key
        if self._is_gone(change.owner):
            return False
        too_many = change.since > 0 and len(self._originals.get(change.owner, ())) >= MAX_ORIGINALS_OF_ONE
        if too_many or not self._statements.is_signed_by_owner(self.id, change.owner, raw, sender):
            self.counters["dropped_not_the_owners"] += 1
            return False
        live = [entry for entry in change.entries if entry.endpoint is not None]
        if not live and change.owner not in self.peers:
            self.counters["dropped_not_a_peer"] += 1
            return False
        for entry in live:
            if entry.endpoint is None or not self._verifier.believes(entry.endpoint, entry.signature):
                self.counters["dropped_unsigned_endpoint"] += 1
                return self._statements.refuse_delta(sender)
        return True

    def _tell(self, change: Delta, now: float) -> None:
        """A whole takes the place of the whole before it, however often somebody makes this node tell it."""
        pieces = delta_frames(change)
        self._own_pieces = self._own_pieces if change.since else len(pieces)
        signed = self._originals.setdefault(self._me, Originals())
        for index, (piece, message) in enumerate(pieces):
            raw = self._statements.sign_delta(self.id, message[FRAME_HEAD_BYTES:])
            signed.add(piece.since, piece.until, raw)
            self.broadcast.put((piece.owner, piece.until if change.since else -index), frame(DELTA, raw), now)


def _vector(rows: Sequence[Row], *, answer: bool, whole: bool) -> pb.Vector:
    return pb.Vector(
        owners=[row.handle for row in rows], times=[row.known for row in rows], answer=answer, whole=whole
    )
