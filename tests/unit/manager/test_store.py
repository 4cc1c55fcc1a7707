"""The store's transactions, including those without a prior read barrier, and its subscriptions."""

import asyncio

import pytest
from tests.unit.local_raft import LocalRaft, fill, network, put

from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.errors import NotFound, OutcomeUnknown
from swarmnet.core.schema import new_state
from swarmnet.core.store import events
from swarmnet.core.store.state import Transaction
from swarmnet.manager.network.allocator import allocate_network
from swarmnet.manager.store import Store


class LateRaft(LocalRaft):
    """A Raft whose state lags: the objects in `arriving` are applied at the next read barrier."""

    def __init__(self, store: Store) -> None:
        super().__init__(store)
        self.here = store
        self.arriving: list[types.Network] = []
        self.barriers = 0

    async def read_barrier(self, timeout_s: float = 5.0) -> None:
        self.barriers += 1
        put(self.here.state, *self.arriving)
        self.arriving.clear()


@pytest.fixture
def raft() -> LateRaft:
    store = Store(new_state())
    raft = LateRaft(store)
    store.attach(raft)
    return raft


def change_a(transaction: Transaction) -> str:
    """Change network `a`, or raise NotFound if it does not exist."""
    stored = transaction.get(types.Network, "net-a")
    if stored is None:
        raise NotFound("no a")
    changed = transaction.edit(stored)
    changed.internal = True
    transaction.put(changed)
    return changed.name


async def test_a_commit_needs_no_barrier(raft: LateRaft) -> None:
    put(raft.here.state, network("a"))
    assert await raft.here.transact_unconfirmed(change_a) == ("a", raft.here.state.index)
    assert raft.barriers == 0


async def test_error_on_stale_state_is_retried_after_a_barrier(raft: LateRaft) -> None:
    raft.arriving.append(network("a"))
    assert await raft.here.transact_unconfirmed(change_a) == ("a", raft.here.state.index)
    with pytest.raises(NotFound):
        await raft.here.transact_unconfirmed(lambda t: change_a(t) if t.get(types.Network, "b") else absent())
    assert raft.barriers == 2


def absent() -> str:
    raise NotFound("no b")


async def test_result_without_a_write_waits_for_a_barrier(raft: LateRaft) -> None:
    raft.arriving.append(network("a"))
    assert await raft.here.transact_unconfirmed(lambda t: len(t.all(types.Network))) == (1, 0)
    assert raft.barriers == 1


async def test_unknown_outcome_is_raised_and_not_retried(raft: LateRaft) -> None:
    put(raft.here.state, network("a"))
    raft.failures.append(OutcomeUnknown("lost"))
    with pytest.raises(OutcomeUnknown):
        await raft.here.transact_unconfirmed(change_a)
    assert raft.barriers == 0


async def test_conflicting_transaction_is_retried(raft: LateRaft) -> None:
    put(raft.here.state, network("a"))
    seen: list[bool] = []

    def decide(transaction: Transaction) -> str:
        seen.append(bool(raft.here.state.get(types.Network, "net-b")))
        transaction.all(types.Network)
        name = change_a(transaction)
        if len(seen) == 1:
            put(raft.here.state, network("b"))
        return name

    assert (await raft.here.transact_unconfirmed(decide))[0] == "a"
    assert seen == [False, True]


async def test_many_conflicting_transactions_all_commit(raft: LateRaft) -> None:
    """Each transaction has a precondition on the whole table."""
    propose = raft.propose

    async def later(command: bytes, timeout_s: float = 5.0) -> object:
        await asyncio.sleep(0)
        return await propose(command, timeout_s)

    raft.propose = later  # type: ignore[method-assign]

    def add(name: str) -> None:
        def decide(transaction: Transaction) -> None:
            transaction.all(types.Network)
            transaction.put(network(name))

        adding.append(asyncio.create_task(raft.here.transact_unconfirmed(decide)))

    adding: list[asyncio.Task[tuple[None, int]]] = []
    for number in range(60):
        add(f"n{number}")
    await asyncio.gather(*adding)
    assert len(list(raft.here.state.all(types.Network))) == 60


async def test_since_returns_what_a_subscriber_saw(raft: LateRaft, monkeypatch: pytest.MonkeyPatch) -> None:
    """Each change is followed by its audit events. The result is None once any of them is evicted."""
    store, kinds = raft.here, frozenset({types.Network, types.Event})

    async def create(number: int) -> None:
        made = network(f"n{number}", f"10.0.{number}.0/24", number)
        await store.transact(lambda transaction: transaction.put(made))

    with store.subscribe(*kinds) as changes:
        for number in (1, 2):
            await create(number)
        seen = changes.take()
    assert [each.kind for each in seen or ()] == [types.Network, types.Event] * 2
    assert store.since(0, kinds) == seen
    assert store.since(1, kinds) == (seen or [])[2:]
    monkeypatch.setitem(events._CAPACITIES, "others", 1)
    await create(3)
    assert store.since(1, kinds) is None
    assert len(store.since(2, kinds) or ()) == 2


async def test_index_allocations_are_delivered_only_on_request(raft: LateRaft) -> None:
    store = raft.here
    fill(store.state)

    def create(transaction: Transaction) -> None:
        made = network("n", "10.0.9.0/24")
        allocate_network(transaction, made)
        transaction.put(made)

    def lock(transaction: Transaction) -> None:
        cluster = transaction.edit(transaction.cluster())
        cluster.autolock = True
        cluster.last_node_index += 1
        transaction.put(cluster)

    with store.subscribe(types.Cluster) as settings, store.subscribe(types.Cluster, indices=True) as all_:
        await store.transact(create)
        assert (settings.take(), len(all_.take() or ())) == ([], 1)
        await store.transact(lock)
        assert len(settings.take() or ()) == len(all_.take() or ()) == 1


async def test_a_slow_reader_of_large_objects_is_cut_off_and_a_quick_one_is_not(raft: LateRaft) -> None:
    def rewrite(transaction: Transaction) -> None:
        stored = transaction.get(types.Config, "large") or types.Config(meta=types.Meta(id="large"))
        transaction.put(types.Config(meta=stored.meta, data=bytes(500_000)))

    with raft.here.subscribe(types.Config) as slow, raft.here.subscribe(types.Config) as quick:
        for _ in range(150):
            await raft.here.transact(rewrite)
            assert len(quick.take() or ()) == 1
        assert slow.take() is None
