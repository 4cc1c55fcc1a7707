"""When a manager replaces its data key: as soon as a secret left the state, and at most once a minute."""

from __future__ import annotations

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


def test_the_state_knows_when_a_secret_left_it_last() -> None:
    state = made()
    assert state.erased_index == 0
    commit(state, lambda transaction: create_scope(transaction, "other", NOW, 60.0))
    assert state.erased_index == 0, "one that comes is none that goes"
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


async def test_many_retirements_are_one_renewal_and_a_later_one_waits_its_turn() -> None:
    shop = Store(new_state())
    shop.state = made()
    files, waits = Files(shop.state), asyncio.Queue[float]()
    go_on = asyncio.Event()

    async def wait(seconds: float) -> None:
        waits.put_nowait(seconds)
        await go_on.wait()
        go_on.clear()

    running = asyncio.create_task(erase_removed_secrets(shop, files, wait))
    await asyncio.sleep(0)
    rekey(shop.state)
    wake(shop)
    assert await waits.get() == PERIOD_S
    assert files.renewed == 1
    for _ in range(3):
        rekey(shop.state)
        wake(shop)
    await asyncio.sleep(0)
    assert files.renewed == 1
    go_on.set()
    await waits.get()
    assert files.renewed == 2
    go_on.set()
    for _ in range(5):
        wake(shop)
        await asyncio.sleep(0)
    assert (files.renewed, waits.empty()) == (2, True)
    running.cancel()
    with suppress(asyncio.CancelledError):
        await running


async def test_what_is_left_from_before_a_start_is_forgotten_when_the_workers_are_back() -> None:
    shop = Store(new_state())
    shop.state = made()
    rekey(shop.state)
    files, seen = Files(shop.state), list[tuple[float, int]]()

    async def wait(seconds: float) -> None:
        seen.append((seconds, files.renewed))
        if files.renewed:
            raise asyncio.CancelledError

    with suppress(asyncio.CancelledError):
        await erase_removed_secrets(shop, files, wait)
    assert seen == [(SETTLING_S, 0), (PERIOD_S, 1)]


async def renewals_after(shop: Store, files: Files, change: Callable[[], object]) -> int:
    """How many data keys are made when the loop was at rest, and something changes."""
    waits, go_on = asyncio.Queue[float](), asyncio.Event()

    async def wait(seconds: float) -> None:
        waits.put_nowait(seconds)
        await go_on.wait()

    running = asyncio.create_task(erase_removed_secrets(shop, files, wait))
    await asyncio.sleep(0)
    change()
    for _ in range(5):
        await asyncio.sleep(0)
    running.cancel()
    with suppress(asyncio.CancelledError):
        await running
    return waits.qsize()


@pytest.mark.parametrize("kind", secrecy._KINDS, ids=lambda kind: kind.__name__)
async def test_whatever_holds_a_secret_wakes_the_loop_when_it_goes(kind: type[Object]) -> None:
    shop = Store(new_state())
    held = kind(meta=types.Meta(id="held"))
    (field, *_) = secrecy._SECRETS[kind]
    if field.is_repeated:
        getattr(held, field.name)[1] = b"secret"
    else:
        setattr(held, field.name, b"secret")
    apply(shop, held)
    files = Files(shop.state)
    assert await renewals_after(shop, files, lambda: apply(shop, held, remove=True)) == 1


async def test_no_change_is_kept_while_there_is_something_to_forget() -> None:
    """Secrets, old and new, would be in it."""
    shop = Store(new_state())
    held = store.ScopeSecrets(meta=types.Meta(id="held"), secrets={1: b"secret"})

    def change() -> None:
        apply(shop, held)
        apply(shop, held, remove=True)

    change()
    files, kept = Files(new_state()), list[int]()

    async def wait(seconds: float) -> None:
        change()
        kept.append(sum(len(each._events) for each in chain.from_iterable(shop._subscriptions.values())))
        if len(kept) == 3:
            raise asyncio.CancelledError

    with suppress(asyncio.CancelledError):
        await erase_removed_secrets(shop, files, wait)
    assert kept == [0, 0, 0]


def apply(shop: Store, each: Object, *, remove: bool = False) -> None:
    transaction = Transaction(shop.state)
    stored = shop.state.get(type(each), each.meta.id) or each
    (transaction.remove if remove else transaction.put)(stored)
    command = transaction.command(shop.now())
    assert command is not None
    shop.apply(shop.state.index + 1, command.SerializeToString())


def wake(shop: Store) -> None:
    for subscription in chain.from_iterable(shop._subscriptions.values()):
        subscription.reset()
