"""The manager's store: the replicated state, transactions on it, and change subscriptions.

Everything here runs on the event loop's thread. Control loops communicate only through the store.
"""

import asyncio
import time
from collections import defaultdict
from collections.abc import Callable, Collection, Iterator, Sequence
from contextlib import contextmanager, suppress
from itertools import chain
from typing import Final, Protocol, TypeVar

from google.protobuf.timestamp_pb2 import Timestamp

from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.compat.version import OLDEST
from swarmnet.core.errors import Conflict, Internal, NoLeader, ResourceExhausted, SwarmnetError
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
from swarmnet.manager.slices import CALLER_TURNS, Turns

T = TypeVar("T")
_ATTEMPTS: Final = 20
_BACKLOG_EVENTS: Final = 100_000
_BACKLOG_BYTES: Final = 64 * 1024 * 1024
"""The limit on the commands behind a subscriber's unread changes, whose memory those changes pin."""


class Proposer(Protocol):
    """The part of the Raft node that the store uses."""

    async def propose(self, command: bytes, timeout_s: float = 5.0) -> object: ...
    async def read_barrier(self, timeout_s: float = 5.0) -> None: ...


class Subscription:
    """An ordered queue of object changes for one reader. If it overflows, the reader must
    reread the state."""

    def __init__(self, *, indices: bool) -> None:
        self.indices = indices
        """If set, Cluster changes that only allocate a network or node index are delivered too."""
        self._events: list[Event] = []
        self._bytes = 0
        self._wake = asyncio.Event()
        self._lost = False

    def add(self, event: Event, size: int) -> None:
        """Queue a change. `size` is its share of its command's bytes."""
        self._bytes += size
        if len(self._events) == _BACKLOG_EVENTS or self._bytes > _BACKLOG_BYTES:
            self._lost, self._bytes = True, 0
            self._events.clear()
        else:
            self._events.append(event)
        self._wake.set()

    def reset(self) -> None:
        """Wake the reader and make it reread the state, which was replaced by a snapshot."""
        self._lost = True
        self._wake.set()

    def wake(self) -> None:
        """Wake the reader without queueing a change."""
        self._wake.set()

    async def next(self) -> list[Event] | None:
        """Wait for changes and take them all. Return None if some were lost and the state must be reread."""
        await self.wait()
        return self.take()

    async def wait(self) -> None:
        """Wait until changes are queued or the subscription is woken."""
        await self._wake.wait()

    def take(self) -> list[Event] | None:
        """Return and clear the queued changes, or return None if some were lost."""
        self._wake.clear()
        events, self._events, self._bytes = self._events, [], 0
        if self._lost:
            self._lost = False
            return None
        return events

    async def within(self, longest_s: float) -> None:
        """Sleep until the store changes, for at most `longest_s`, and discard the queued changes."""
        with suppress(TimeoutError):
            async with asyncio.timeout(longest_s):
                await self.next()


class Store:
    """Raft's state machine (`apply`, `freeze`, `restore`), with transactions and subscriptions on top."""

    def __init__(self, state: State, clock: Callable[[], float] = time.time) -> None:
        self.state = state
        self._raft: Proposer | None = None
        self._barrier: SharedBarrier | None = None
        self._subscriptions: dict[type[Object], list[Subscription]] = defaultdict(list)
        """Subscriptions by the kind of object that they follow."""
        self._clock = clock
        self._contended = asyncio.Lock()
        self.turns = Turns(apart=CALLER_TURNS)
        """Shares the event loop among the control loops' planning passes."""

    def attach(self, raft: Proposer) -> None:
        self._raft = raft
        self._barrier = SharedBarrier(raft.read_barrier)

    def now(self) -> Timestamp:
        seconds, nanos = divmod(int(self._clock() * 1e9), 1_000_000_000)
        return Timestamp(seconds=seconds, nanos=nanos)

    # Called by Raft

    def apply(self, index: int, command: bytes) -> Applied | Rejected:
        outcome = self.state.apply(index, command)
        if isinstance(outcome, Applied):
            share = len(command) // (len(outcome.events) or 1)
            for event in outcome.events:
                is_index = _only_allocates_index(event)
                for subscription in self._subscriptions[event.kind]:
                    if subscription.indices or not is_index:
                        subscription.add(event, share)
            for subscription in self._subscriptions[types.Event]:
                for logged in outcome.logged:
                    subscription.add(event_as_change(logged), logged.size)
        return outcome

    def since(self, index: int, kinds: Collection[type[Object]]) -> list[Event] | None:
        """Return the changes to these kinds after a Raft index, or None if some were already evicted."""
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

    # Called by control loops and the API

    @contextmanager
    def subscribe(self, *kinds: type[Object], indices: bool = False) -> Iterator[Subscription]:
        """Subscribe to future changes of these kinds.

        Each new network or node changes an index counter in the Cluster object. Such changes are delivered
        only if `indices` is set.
        """
        subscription = Subscription(indices=indices)
        for kind in kinds:
            self._subscriptions[kind].append(subscription)
        try:
            yield subscription
        finally:
            for kind in kinds:
                self._subscriptions[kind].remove(subscription)

    async def transact(self, decide: Callable[[Transaction], T], call: Call = NO_CALL) -> T:
        """Run `decide` in a transaction and commit it, retrying on conflicts. Return the result of `decide`.

        `decide` may run several times, so it must have no side effects. Besides its errors, this raises
        NotLeader, NoLeader or OutcomeUnknown from Raft, ResourceExhausted for an oversized change, Conflict
        after too many retries, and InvalidArgument if a different call has used the request id.
        """
        return (await self.transact_at(decide, call))[0]

    async def record_events(
        self, events: Sequence[types.Event], request_id: str, digest: bytes = b""
    ) -> None:
        """Commit explicit audit events, at most once per request id. Raises like `transact`."""

        def decide(transaction: Transaction) -> None:
            for event in events:
                transaction.add_event(event)

        await self.transact(decide, Call(request_id, digest))

    async def transact_at(self, decide: Callable[[Transaction], T], call: Call = NO_CALL) -> tuple[T, int]:
        """Run `transact`, and return its result with the commit's Raft index, or 0 if nothing changed.

        The index is also the new version of the written objects.
        """
        if (done := await self._attempt(decide, call)) is not None:
            return done
        async with self._contended:  # retry one at a time, or the retries would conflict with each other
            for _ in range(_ATTEMPTS):
                if (done := await self._attempt(decide, call)) is not None:
                    return done
        raise Conflict(
            "the change kept conflicting with concurrent changes to the same objects",
            hint="Run the command again.",
        )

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
        """Run `transact_at` without a prior read barrier. A successful commit proves that its reads were
        current.

        An error or a no-op may come from stale state, so in those cases `decide` runs again after a read
        barrier.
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
        """Propose the transaction. Return the commit's Raft index, or None if a precondition failed."""
        if self._raft is None:
            raise Internal("this manager is not part of a swarm")
        check_raised(transaction)
        command = transaction.command(self.now(), call.key, call.digest)
        assert command is not None, "nothing to commit"
        raw = command.SerializeToString()
        if len(raw) > MAX_COMMAND_BYTES:
            raise ResourceExhausted(
                f"a change of {len(raw)} bytes is above the limit of {MAX_COMMAND_BYTES}",
                hint="Split it into smaller changes, with fewer tasks, labels or networks each.",
            )
        outcome = await self._raft.propose(raw)
        check_same_call(self.state, call)  # a concurrent call with the same id may have been applied first
        return outcome.index if isinstance(outcome, Applied) else None

    async def read_barrier(self) -> None:
        """Wait until the state includes every change committed before this call. Raise NotLeader or NoLeader
        if this manager cannot confirm that.
        """
        if self._barrier is None:
            raise Internal("this manager is not part of a swarm")
        await self._barrier.wait()


def check_raised(transaction: Transaction) -> None:
    """Raise NoLeader unless the state is at OLDEST after this transaction, so that the raise comes first."""
    if any(cluster.cluster_version < OLDEST for cluster in transaction.scan(types.Cluster)):
        raise NoLeader


def _only_allocates_index(event: Event) -> bool:
    """Report whether the change only advances the Cluster's network or node index counter."""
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
