"""The list of clients: a removed client stays refused until its certificates have expired."""

import pytest
from tests.unit import local_raft as local
from tests.unit.local_raft import NOW

from swarmnet.api.v1 import store_pb2 as store
from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.errors import AlreadyExists, InvalidArgument, ResourceExhausted
from swarmnet.core.identity import clients
from swarmnet.core.limits import CERTIFICATE_LIFETIME_S, CLOCK_SKEW_S
from swarmnet.core.schema import new_state
from swarmnet.core.store.state import Rejected, Transaction
from swarmnet.core.text.timestamps import stamp


@pytest.fixture
def state():
    state = new_state()
    local.fill(state)
    return state


def add(state, id_, name="", now=NOW, **options):
    client = types.Client(id=id_, name=name, expires_at=stamp(now + 10))
    local.commit(state, lambda t: clients.add_client(t, client, now, **options))
    return client


def test_removed_client_is_refused_until_every_clock_has_passed_its_expiry(state):
    alice = add(state, "alice")
    local.commit(state, lambda t: clients.remove_client(t, alice))
    assert [len(clients.clients(Transaction(state), NOW + each)) for each in (9, 10)] == [1, 0]
    add(state, "bob", now=NOW + 9 + CLOCK_SKEW_S)
    assert [clients.is_client_accepted(state, each) for each in ("alice", "bob", "unlisted")] == [
        False,
        True,
        True,
    ]
    add(state, "carol", now=NOW + 10 + CLOCK_SKEW_S)
    assert clients.known_client(state, "alice") is None


def test_restore_refuses_listed_and_unlisted_clients_but_not_later_ones(state):
    add(state, "alice")
    local.commit(state, clients.remove_all_clients)
    add(state, "later")
    assert [clients.is_client_accepted(state, each) for each in ("alice", "unlisted", "later")] == [
        False,
        False,
        True,
    ]
    assert clients.known_client(state, "").removed  # the entry that earlier releases look for


def test_names_are_valid_and_unique_among_clients_that_are_not_removed(state):
    first, second = add(state, "a"), add(state, "b")
    assert (first.name, second.name) == ("client-1", "client-2")
    with pytest.raises(InvalidArgument, match=r"\bclient\b"):
        add(state, "c", "no name")
    with pytest.raises(AlreadyExists):
        add(state, "c", first.name)
    local.commit(state, lambda t: clients.remove_client(t, first))
    add(state, "c", first.name)


def test_full_list_admits_only_clients_that_have_a_certificate(state, monkeypatch):
    monkeypatch.setattr(clients, "MAX_CLIENTS", 1)
    add(state, "a")
    with pytest.raises(ResourceExhausted):
        add(state, "b")
    add(state, "b", limited=False)


@pytest.mark.parametrize("meanwhile", ["addition", "removal", "new key"])
def test_addition_conflicts_only_with_another_addition(state, meanwhile):
    alice, late = add(state, "alice"), Transaction(state)
    clients.add_client(late, types.Client(id="late"), NOW)
    changes = {
        "addition": lambda t: clients.add_client(t, types.Client(id="bob"), NOW),
        "removal": lambda t: clients.remove_client(t, alice),
        "new key": lambda t: t.put(store.ScopeSecrets(meta={"id": "scope"})),
    }
    local.commit(state, changes[meanwhile])
    result = state.apply(state.index + 1, late.command(stamp(NOW)).SerializeToString())
    assert isinstance(result, Rejected) == (meanwhile == "addition")
    assert clients.CLIENT_ADDED == "clients"  # managers of all releases must use the same conflict key


@pytest.mark.parametrize(
    ("renewed", "removed", "expected"), [(9, False, True), (10, False, False), (9, True, False)]
)
def test_client_is_locked_out_unless_it_renewed_under_the_current_root(renewed, removed, expected):
    client = types.Client(renewed_at=stamp(renewed), removed=removed)
    assert clients.is_locked_out(client, types.Cluster(root_issues_since=stamp(10))) == expected


@pytest.mark.parametrize("rights", [{"read_only": False}, {"read_only": True}])
def test_unlisted_client_keeps_its_rights_when_it_is_listed(rights):
    expected = types.Client(
        id="a", created_at=stamp(NOW), expires_at=stamp(NOW + CERTIFICATE_LIFETIME_S), **rights
    )
    assert clients.legacy_client("a", NOW, **rights) == expected
