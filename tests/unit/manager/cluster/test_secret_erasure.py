"""A manager replaces its data key when a secret leaves the state, at most once a minute."""

import asyncio
from collections.abc import Callable
from contextlib import suppress
from itertools import chain

import pytest
from tests.unit.local_raft import NOW, commit, fill, network, node

from swarmnet.api.v1 import store_pb2 as store
from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.schema import new_state
from swarmnet.core.secret import SecretBytes
from swarmnet.core.store import secrecy
from swarmnet.core.store.secrecy import secrets_in
from swarmnet.core.store.state import Object, State, Transaction
from swarmnet.manager.cluster.encryption_at_rest import PERIOD_S, SETTLING_S, erase_removed_secrets
from swarmnet.manager.network.keymanager import create_scope, replace_keys
from swarmnet.manager.raft.storage.seal import DataKey
from swarmnet.manager.store import Store


def made() -> State:
    state = new_state()
    fill(state, node("w1", 1), network("front"))
    return state


def rekey(state: State) -> None:
    def decide(transaction: Transaction) -> None:
        for scope in transaction.scan(types.KeyScope):
            replace_keys(transaction, scope, NOW, 60.0)

    commit(state, decide)


def test_erased_index_is_the_last_removal_of_a_secret() -> None:
    state = made()
    assert state.erased_index == 0
    commit(state, lambda transaction: create_scope(transaction, "other", NOW, 60.0))
    assert state.erased_index == 0, "adding a secret erases nothing"
    rekey(state)
    after = state.index
    assert state.erased_index == after
    commit(state, lambda transaction: transaction.put(types.Network(meta=types.Meta(id="n"), name="n")))
    assert state.erased_index == after
    restored = new_state()
    restored.restore(state.freeze()())
    assert restored.erased_index == after
    commit(state, lambda t: t.remove(store.ScopeSecrets(meta=types.Meta(id="other", version=after))))
    assert state.erased_index == state.index > after


def test_all_marked_fields_of_secret_objects_are_secrets_and_no_others() -> None:
    cluster = store.ClusterSecrets(meta=types.Meta(id="c"))
    fields = [each for each in cluster.DESCRIPTOR.fields if each.name != "meta"]
    for number, field in enumerate(fields):
        setattr(cluster, field.name, b"secret %d" % number)
    assert secrets_in(cluster) == {b"secret %d" % number for number in range(len(fields))}
    assert secrets_in(store.ScopeSecrets(secrets={1: b"one", 2: b"two"})) == {b"one", b"two"}
    assert secrets_in(types.Config(data=b"not secret")) == frozenset()


class Files:
    def __init__(self, state: State) -> None:
        self._state = state
        self.data_key = DataKey(SecretBytes(bytes(32)))
        self.renewed = 0

    def renew_data_key(self) -> None:
        self.renewed += 1
        self.data_key = DataKey(SecretBytes(bytes(32)), 1 + self.renewed, self._state.index)


async def test_many_removals_cause_one_renewal_per_period() -> None:
    manager_store = Store(new_state())
    manager_store.state = made()
    files, waits = Files(manager_store.state), asyncio.Queue[float]()
    resume = asyncio.Event()

    async def wait(seconds: float) -> None:
        waits.put_nowait(seconds)
        await resume.wait()
        resume.clear()

    running = asyncio.create_task(erase_removed_secrets(manager_store, files, wait))
    await asyncio.sleep(0)
    rekey(manager_store.state)
    wake(manager_store)
    assert await waits.get() == PERIOD_S
    assert files.renewed == 1
    for _ in range(3):
        rekey(manager_store.state)
        wake(manager_store)
    await asyncio.sleep(0)
    assert files.renewed == 1
    resume.set()
    await waits.get()
    assert files.renewed == 2
    resume.set()
    for _ in range(5):
        wake(manager_store)
        await asyncio.sleep(0)
    assert (files.renewed, waits.empty()) == (2, True)
    running.cancel()
    with suppress(asyncio.CancelledError):
        await running


async def test_erasure_pending_at_start_waits_for_workers_to_reconnect() -> None:
    manager_store = Store(new_state())
    manager_store.state = made()
    rekey(manager_store.state)
    files, seen = Files(manager_store.state), list[tuple[float, int]]()

    async def wait(seconds: float) -> None:
        seen.append((seconds, files.renewed))
        if files.renewed:
            raise asyncio.CancelledError

    with suppress(asyncio.CancelledError):
        await erase_removed_secrets(manager_store, files, wait)
    assert seen == [(SETTLING_S, 0), (PERIOD_S, 1)]


async def renewals_after(manager_store: Store, files: Files, change: Callable[[], object]) -> int:
    """Return how many times the idle loop renews the data key after `change`."""
    waits, resume = asyncio.Queue[float](), asyncio.Event()

    async def wait(seconds: float) -> None:
        waits.put_nowait(seconds)
        await resume.wait()

    running = asyncio.create_task(erase_removed_secrets(manager_store, files, wait))
    await asyncio.sleep(0)
    change()
    for _ in range(5):
        await asyncio.sleep(0)
    running.cancel()
    with suppress(asyncio.CancelledError):
        await running
    return waits.qsize()


@pytest.mark.parametrize("kind", secrecy.SECRET_KINDS, ids=lambda kind: kind.__name__)
async def test_removing_any_kind_of_secret_wakes_the_loop(kind: type[Object]) -> None:
    manager_store = Store(new_state())
    held = kind(meta=types.Meta(id="held"))
    (field, *_) = secrecy._SECRETS[kind]
    if field.is_repeated:
        getattr(held, field.name)[1] = b"secret"
    else:
        setattr(held, field.name, b"secret")
    apply(manager_store, held)
    files = Files(manager_store.state)
    assert await renewals_after(manager_store, files, lambda: apply(manager_store, held, remove=True)) == 1


async def test_no_changes_are_queued_while_an_erasure_is_pending() -> None:
    """Queued changes would hold old and new secrets in memory."""
    manager_store = Store(new_state())
    held = store.ScopeSecrets(meta=types.Meta(id="held"), secrets={1: b"secret"})

    def change() -> None:
        apply(manager_store, held)
        apply(manager_store, held, remove=True)

    change()
    files, kept = Files(new_state()), list[int]()

    async def wait(seconds: float) -> None:
        change()
        kept.append(
            sum(len(each._events) for each in chain.from_iterable(manager_store._subscriptions.values()))
        )
        if len(kept) == 3:
            raise asyncio.CancelledError

    with suppress(asyncio.CancelledError):
        await erase_removed_secrets(manager_store, files, wait)
    assert kept == [0, 0, 0]


def apply(manager_store: Store, each: Object, *, remove: bool = False) -> None:
    transaction = Transaction(manager_store.state)
    stored = manager_store.state.get(type(each), each.meta.id) or each
    (transaction.remove if remove else transaction.put)(stored)
    command = transaction.command(manager_store.now())
    assert command is not None
    manager_store.apply(manager_store.state.index + 1, command.SerializeToString())


def wake(manager_store: Store) -> None:
    for subscription in chain.from_iterable(manager_store._subscriptions.values()):
        subscription.reset()
