"""The manager's store: the replicated state, transactions on it, and the events that wake its loops.

Everything here runs on the event loop's thread. One store is the only meeting place of the control loops.
"""

from __future__ import annotations

import asyncio
import time
from collections import defaultdict
from collections.abc import Callable, Collection, Iterator, Sequence
from contextlib import contextmanager, suppress
from itertools import chain
from typing import Final, Protocol, TypeVar

from google.protobuf.timestamp_pb2 import Timestamp

from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.errors import Conflict, Internal, ResourceExhausted, SwarmnetError
from swarmnet.core.limits import MAX_COMMAND_BYTES
from swarmnet.core.store.calls import NO_CALL, Call, check_same_call
from swarmnet.core.store.state import (
    Applied,
    Event,
    Object,
    Rejected,
    State,
    Transaction,
    event_as_change,
)
from swarmnet.host.runtime.switch_interval import join_yielding_gil
from swarmnet.manager.barrier import SharedBarrier
from swarmnet.manager.loops.slices import CALLER_TURNS, Turns

T = TypeVar("T")
_ATTEMPTS: Final = 20
_BACKLOG_EVENTS: Final = 100_000
_BACKLOG_BYTES: Final = 64 * 1024 * 1024
"""Of the commands that brought the events, whose memory these hold."""


class Proposer(Protocol):
    """What the store needs of Raft."""

    async def propose(self, command: bytes, timeout_s: float = 5.0) -> object: ...
    async def read_barrier(self, timeout_s: float = 5.0) -> None: ...


class Subscription:
    """Events since it was opened, in order. A reader too slow to keep up is cut off."""

    def __init__(self, *, indices: bool = False) -> None:
        self.indices = indices
        """Whether a cluster that only gives out an index is told of."""
        self._events: list[Event] = []
        self._bytes = 0
        self._wake = asyncio.Event()
        self._lost = False

    def add(self, event: Event, size: int) -> None:
        """`size` is the event's share of the bytes of its command."""
        self._bytes += size
        if len(self._events) == _BACKLOG_EVENTS or self._bytes > _BACKLOG_BYTES:
            self._lost, self._bytes = True, 0
            self._events.clear()
        else:
            self._events.append(event)
        self._wake.set()

    def reset(self) -> None:
        """The state was replaced as a whole: wake the reader, who must read everything again."""
        self._lost = True
        self._wake.set()

    def wake(self) -> None:
        """Wake the reader, though nothing has changed."""
        self._wake.set()

    async def next(self) -> list[Event] | None:
        """Wait for events and take all of them; None when some were lost: read the state again."""
        await self.wait()
        return self.take()

    async def wait(self) -> None:
        """Returns when there is something to take."""
        await self._wake.wait()

    def take(self) -> list[Event] | None:
        """What there is now, maybe nothing; None when some were lost."""
        self._wake.clear()
        events, self._events, self._bytes = self._events, [], 0
        if self._lost:
            self._lost = False
            return None
        return events

    async def within(self, longest_s: float) -> None:
        """Wait for events, but not for longer than that; what they were is dropped."""
        with suppress(TimeoutError):
            async with asyncio.timeout(longest_s):
                await self.next()


class Store:
    """A State machine for Raft (apply, freeze, restore), and the transactions of this manager."""

    def __init__(self, state: State, clock: Callable[[], float] = time.time) -> None:
        self.state = state
        self._raft: Proposer | None = None
        self._barrier: SharedBarrier | None = None
        self._subscriptions: dict[type[Object], list[Subscription]] = defaultdict(list)
        """Subscriptions by the kind of objects that they are told of."""
        self._clock = clock
        self._contended = asyncio.Lock()
        self.turns = Turns(apart=CALLER_TURNS)
        """Those in which control loops plan."""

    def attach(self, raft: Proposer) -> None:
        self._raft = raft
        self._barrier = SharedBarrier(raft.read_barrier)

    def now(self) -> Timestamp:
        seconds, nanos = divmod(int(self._clock() * 1e9), 1_000_000_000)
        return Timestamp(seconds=seconds, nanos=nanos)

    # Raft's side

    def apply(self, index: int, command: bytes) -> Applied | Rejected:
        outcome = self.state.apply(index, command)
        if isinstance(outcome, Applied):
            share = len(command) // (len(outcome.events) or 1)
            for event in outcome.events:
                is_index = _only_gives_index(event)
                for subscription in self._subscriptions[event.kind]:
                    if subscription.indices or not is_index:
                        subscription.add(event, share)
            for subscription in self._subscriptions[types.Event]:
                for logged in outcome.logged:
                    subscription.add(event_as_change(logged), logged.size)
        return outcome

    def since(self, index: int, kinds: Collection[type[Object]]) -> list[Event] | None:
        """What changed after a Raft index, of these kinds; None if not all of it is known any more."""
        changes = self.state.history.since(index, kinds)
        events = self.state.events_since(index) if types.Event in kinds else []
        if changes is None or events is None:
            return None
        return sorted(changes + events, key=lambda each: each.index)

    def freeze(self) -> Callable[[], bytes]:
        return self.state.freeze(join_yielding_gil)

    def restore(self, snapshot: bytes) -> None:
        self.state.restore(snapshot)
        for subscription in chain.from_iterable(self._subscriptions.values()):
            subscription.reset()

    # The loops' and the API's side

    @contextmanager
    def subscribe(self, *kinds: type[Object], indices: bool = False) -> Iterator[Subscription]:
        """Events of these kinds from now on. Each new network or node has an index, which the cluster gives
        out: that this changes the cluster is told only to who asks for `indices`."""
        subscription = Subscription(indices=indices)
        for kind in kinds:
            self._subscriptions[kind].append(subscription)
        try:
            yield subscription
        finally:
            for kind in kinds:
                self._subscriptions[kind].remove(subscription)

    async def transact(self, decide: Callable[[Transaction], T], call: Call = NO_CALL) -> T:
        """Run `decide` on the state until its changes commit on what it read; return what it returned.

        `decide` may run several times and has no other effect than through its transaction. Raises what it
        raises; NotLeader, NoLeader and OutcomeUnknown of propose; ResourceExhausted for a change that is
        too large; Conflict; InvalidArgument if a different call has used the request id.
        """
        return (await self.transact_at(decide, call))[0]

    async def record_events(
        self, events: Sequence[types.Event], request_id: str, digest: bytes = b""
    ) -> None:
        """Commit events that no change of an object makes; once for the id. Raises as `transact`."""

        def decide(transaction: Transaction) -> None:
            for event in events:
                transaction.add_event(event)

        await self.transact(decide, Call(request_id, digest))

    async def transact_at(self, decide: Callable[[Transaction], T], call: Call = NO_CALL) -> tuple[T, int]:
        """Does what `transact` does, and also returns the index of the commit, which is the version of what
        it wrote. The index is 0 if nothing changed."""
        if (done := await self._attempt(decide, call)) is not None:
            return done
        async with self._contended:  # one after the other: together they would keep each other from it
            for _ in range(_ATTEMPTS):
                if (done := await self._attempt(decide, call)) is not None:
                    return done
        raise Conflict("others kept changing the same objects", hint="Run the command again.")

    async def _attempt(self, decide: Callable[[Transaction], T], call: Call) -> tuple[T, int] | None:
        check_same_call(self.state, call)
        transaction = Transaction(self.state)
        result = decide(transaction)
        if not transaction.changed:
            return result, 0
        index = await self._commit(transaction, call)
        return None if index is None else (result, index)

    async def transact_unconfirmed(
        self, decide: Callable[[Transaction], T], call: Call = NO_CALL
    ) -> tuple[T, int]:
        """Does what `transact_at` does, for callers that waited for no read barrier: a commit confirms what
        it was decided on.

        What changes nothing, or is refused, may rest on an old state: after a barrier it is decided anew.
        """
        transaction = Transaction(self.state)
        try:
            check_same_call(self.state, call)
            result = decide(transaction)
        except SwarmnetError:
            pass
        else:
            if transaction.changed and (index := await self._commit(transaction, call)) is not None:
                return result, index
        await self.read_barrier()
        return await self.transact_at(decide, call)

    async def _commit(self, transaction: Transaction, call: Call) -> int | None:
        """The index of the commit; None if what the transaction read has changed."""
        if self._raft is None:
            raise Internal("this manager is not part of a swarm")
        command = transaction.command(self.now(), call.key, call.digest)
        assert command is not None, "nothing to commit"
        raw = command.SerializeToString()
        if len(raw) > MAX_COMMAND_BYTES:
            raise ResourceExhausted(
                f"a change of {len(raw)} bytes is above the limit of {MAX_COMMAND_BYTES}",
                hint="Make it in smaller steps: fewer tasks, labels or networks at once.",
            )
        outcome = await self._raft.propose(raw)
        check_same_call(self.state, call)  # a concurrent call with the same id may have been applied first
        return outcome.index if isinstance(outcome, Applied) else None

    async def read_barrier(self) -> None:
        """After this, what the state says is no older than the call. NotLeader or NoLeader otherwise."""
        if self._barrier is None:
            raise Internal("this manager is not part of a swarm")
        await self._barrier.wait()


def _only_gives_index(event: Event) -> bool:
    """Whether the cluster has given out an index, and is as before in all else."""
    old, new = event.old, event.new
    if not isinstance(old, types.Cluster) or not isinstance(new, types.Cluster):
        return False
    if (old.last_network_index, old.last_node_index) == (new.last_network_index, new.last_node_index):
        return False
    as_before = types.Cluster()
    as_before.CopyFrom(new)
    as_before.meta.CopyFrom(old.meta)
    as_before.last_network_index, as_before.last_node_index = old.last_network_index, old.last_node_index
    return as_before == old
