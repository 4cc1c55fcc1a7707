"""Clients move from the key table to their own table."""

import pytest
from tests.unit import local_raft as local

from swarmnet.api.v1 import store_pb2 as store
from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.errors import AlreadyExists
from swarmnet.core.identity.clients import add_client, clients, is_client_accepted, remove_client
from swarmnet.core.limits import MAX_COMMAND_BYTES
from swarmnet.core.migrations.client_rows import legacy_rows, migrate_clients
from swarmnet.core.schema import new_state
from swarmnet.core.store.state import Rejected, State, Transaction
from swarmnet.core.text.timestamps import stamp


def client(name: str, key_bytes: int = 0) -> types.Client:
    keys = [types.ListedKey(fingerprint="f" * key_bytes)]
    return types.Client(id=f"id-{name}", name=name, expires_at=stamp(local.NOW + 3600), listed_keys=keys)


def old_swarm(*listed: types.Client) -> State:
    state = new_state()
    local.fill(state)
    for each in listed:
        local.put(state, store.ScopeSecrets(meta={"id": f"client/{each.id}"}, client=each))
    return state


def is_rejected(state: State, transaction: Transaction) -> bool:
    command = transaction.command(stamp(local.NOW))
    assert command is not None
    return isinstance(state.apply(state.index + 1, command.SerializeToString()), Rejected)


@pytest.mark.parametrize(("count", "key_bytes"), [(300, 0), (8, MAX_COMMAND_BYTES // 6)])
def test_all_clients_stay_listed_between_batches(count: int, key_bytes: int) -> None:
    listed = [client(f"c{number}", key_bytes) for number in range(count)]
    state, batches = old_swarm(*listed), 0
    while local.commit(state, migrate_clients):
        batches += 1
        assert clients(Transaction(state), local.NOW) == listed
    assert batches > 1
    assert [each.client for each in state.all(store.ClientRecord)] == listed


def test_unmigrated_client_keeps_its_name_and_moves_when_it_changes() -> None:
    state = old_swarm(client("alice"))
    with pytest.raises(AlreadyExists):
        add_client(Transaction(state), types.Client(id="other", name="alice"), local.NOW)
    local.commit(state, lambda t: remove_client(t, client("alice")))
    assert legacy_rows(Transaction(state)) == []
    assert not is_client_accepted(state, "id-alice")


def test_migration_cannot_undo_a_concurrent_removal() -> None:
    state = old_swarm(client("alice"))
    migration = Transaction(state)
    migrate_clients(migration)
    local.commit(state, lambda t: remove_client(t, client("alice")))
    assert is_rejected(state, migration)
