"""The replicated state: commands apply atomically, at most once, and deterministically."""

import gc
import subprocess
import sys
from collections.abc import Iterable
from itertools import count
from types import SimpleNamespace

import pytest
from google.protobuf.timestamp_pb2 import Timestamp
from hypothesis import given
from hypothesis import strategies as st

from swarmnet.api.v1 import store_pb2 as store
from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.schema import new_state
from swarmnet.core.store.state import Applied, Rejected, State, Transaction
from swarmnet.host.runtime import switch_interval
from swarmnet.host.runtime.switch_interval import join_yielding_gil

AT = Timestamp(seconds=1_700_000_000)


def network(name: str) -> types.Network:
    return types.Network(meta=types.Meta(id=name), name=name)


def commit(state: State, transaction: Transaction, request_id: str = "") -> Applied | Rejected | None:
    command = transaction.command(AT, request_id)
    return state.apply(state.index + 1, command.SerializeToString()) if command else None


def put(state: State, *names: str, request_id: str = "") -> Applied | Rejected | None:
    transaction = Transaction(state)
    for name in names:
        transaction.put(network(name))
    return commit(state, transaction, request_id)


def test_meta_records_the_index_and_time_of_a_change() -> None:
    state = new_state()
    put(state, "a")
    transaction = Transaction(state)
    stored = transaction.get(types.Network, "a")
    assert stored is not None
    edited = transaction.edit(stored)
    edited.vni = 4096
    transaction.put(edited)
    assert isinstance(commit(state, transaction), Applied)
    now = state.get(types.Network, "a")
    assert now is not None
    assert (now.meta.version, now.vni, now.meta.created_at, stored.vni) == (2, 4096, AT, 0)


def test_commit_is_rejected_if_a_read_object_changed() -> None:
    state = new_state()
    put(state, "a")
    late = Transaction(state)
    assert late.get(types.Network, "a") is not None
    late.put(network("b"))
    remover = Transaction(state)
    remover.remove(next(iter(state.all(types.Network))))
    assert isinstance(commit(state, remover), Applied)
    assert commit(state, late) == Rejected("network", "a")
    assert list(state.all(types.Network)) == []


def test_ids_are_in_creation_order() -> None:
    state = new_state()
    for id_ in "bca":
        put(state, id_)
    transaction = Transaction(state)
    assert state.ids(types.Network) == transaction.ids(types.Network) == ["b", "c", "a"]
    transaction.remove(state.get(types.Network, "c"))
    transaction.put(network("d"))
    assert transaction.ids(types.Network) == ["b", "a", "d"]


def test_absence_is_a_precondition_too() -> None:
    state = new_state()
    first, second = Transaction(state), Transaction(state)
    for transaction in (first, second):
        assert transaction.get(types.Network, "a") is None
        transaction.put(network("a"))
    assert isinstance(commit(state, first), Applied)
    assert commit(state, second) == Rejected("network", "a")


def test_all_adds_a_table_precondition_and_scan_does_not() -> None:
    state = new_state()
    strict, loose = Transaction(state), Transaction(state)
    assert strict.all(types.Network) == []
    assert loose.scan(types.Network) == []
    strict.put(network("x"))
    loose.put(network("y"))
    put(state, "a")
    assert commit(state, strict) == Rejected("network", "")
    assert isinstance(commit(state, loose), Applied)


def test_repeated_request_is_applied_once_with_the_same_index() -> None:
    state = new_state()
    first = put(state, "a", request_id="r1")
    again = put(state, "b", request_id="r1")
    assert isinstance(first, Applied)
    assert again == Applied(first.index)
    assert [each.name for each in state.all(types.Network)] == ["a"]


def test_a_transaction_sees_its_own_changes() -> None:
    state = new_state()
    put(state, "a", "b")
    transaction = Transaction(state)
    transaction.put(network("c"))
    transaction.remove(next(iter(state.all(types.Network))))
    assert {each.name for each in transaction.scan(types.Network)} == {"b", "c"}
    assert transaction.get(types.Network, "a") is None
    assert transaction.get(types.Network, "c") is not None


def test_transaction_without_writes_has_no_command() -> None:
    transaction = Transaction(new_state())
    transaction.all(types.Network)
    assert transaction.command(AT) is None


def test_changes_carry_the_old_and_new_object() -> None:
    state = new_state()
    made = put(state, "a")
    assert isinstance(made, Applied)
    (event,) = made.events
    assert (event.kind, event.old) == (types.Network, None)
    transaction = Transaction(state)
    transaction.remove(next(iter(state.all(types.Network))))
    gone = commit(state, transaction)
    assert isinstance(gone, Applied)
    assert gone.events[0].new is None
    assert gone.events[0].old == event.new


@given(st.lists(st.lists(st.sampled_from("abcd"), min_size=1, max_size=3, unique=True), max_size=12))
def test_restored_snapshot_equals_the_frozen_state(puts: list[list[str]]) -> None:
    state, copy = new_state(), new_state()
    for number, names in enumerate(puts):
        put(state, *names, request_id=f"r{number}")
    encode = state.freeze()
    put(state, "later")
    copy.restore(encode())
    put(copy, "later")
    assert copy.freeze()() == state.freeze()()


def test_snapshot_encoding_yields_to_other_threads(monkeypatch: pytest.MonkeyPatch) -> None:
    sleeps: list[float] = []
    readings = count(step=0.0001)
    clock = SimpleNamespace(monotonic=lambda: next(readings), sleep=sleeps.append)
    monkeypatch.setattr(switch_interval, "time", clock)
    state = new_state()
    put(state, *(f"n{number}" for number in range(100)))
    assert state.freeze(join_yielding_gil)() == state.freeze()()
    # each of 104 parts takes 0.1 ms, and a time slice 0.5 ms
    assert len(sleeps) == pytest.approx(104 / 6, abs=2)


def test_snapshot_parts_are_encoded_lazily() -> None:
    """Also when compiled: each part blocks a manager's event loop, and a large state has many."""
    state, copy = new_state(), new_state()
    put(state, "a", "b", "c")

    def join(parts: Iterable[bytes]) -> bytes:
        left = iter(parts)
        first = next(left) + next(left)
        last = state.get(types.Network, "c")
        assert last is not None
        last.vni = 4097  # only a test may modify a stored object
        return first + b"".join(left)

    copy.restore(state.freeze(join)())
    found = copy.get(types.Network, "c")
    assert found is not None
    assert found.vni == 4097


@pytest.mark.parametrize(
    ("kind", "public_fields"), [(store.ClusterSecrets, []), (store.ScopeSecrets, ["pair_keys", "client"])]
)
def test_every_secret_field_is_marked_for_redaction(
    kind: type[store.ClusterSecrets | store.ScopeSecrets], public_fields: list[str]
) -> None:
    open_fields = [f.name for f in kind.DESCRIPTOR.fields if not f.GetOptions().debug_redact]
    assert open_fields == ["meta", *public_fields]


def names(reader: State | Transaction, *asked: str) -> list[list[str]]:
    return [[each.meta.id for each in reader.named(types.Network, name)] for name in asked]


def test_objects_are_found_by_their_current_names() -> None:
    state = new_state()
    put(state, "a", "b")
    transaction = Transaction(state)
    renamed = transaction.edit(transaction.scan(types.Network)[0])
    renamed.name = "b"
    transaction.put(renamed)
    assert names(state, "a", "b") == [["a"], ["b"]]
    assert names(transaction, "a", "b") == [[], ["b", "a"]]
    commit(state, transaction)
    assert names(state, "a", "b") == [[], ["b", "a"]]
    remover = Transaction(state)
    remover.remove(next(iter(state.named(types.Network, "b"))))
    assert names(remover, "b") == [["a"]]
    commit(state, remover)
    copy = new_state()
    copy.restore(state.freeze()())
    assert names(state, "a", "b", "c") == names(copy, "a", "b", "c") == [[], ["a"], []]


def test_peek_and_named_add_no_precondition() -> None:
    state = new_state()
    put(state, "a")
    late = Transaction(state)
    assert late.peek(types.Network, "a") is not None
    assert late.peek(types.Network, "none") is None
    assert names(late, "a") == [["a"]]
    late.put(network("b"))
    assert late.peek(types.Network, "b") is not None
    remover = Transaction(state)
    remover.remove(next(iter(state.all(types.Network))))
    assert isinstance(commit(state, remover), Applied)
    assert isinstance(commit(state, late), Applied)


_RESTORED = """
import ctypes, sys
from swarmnet.core.schema import new_state

def resident_mib():
    ctypes.CDLL(None).malloc_trim(0)
    return next(int(line.split()[1]) for line in open("/proc/self/status") if "RssAnon" in line) >> 10

state = new_state()
state.restore(sys.stdin.buffer.read())
whole = resident_mib()
configs = state._tables["config"]
for id_ in list(configs)[1:]:
    state._replace("config", id_, configs[id_], None)
print(whole - resident_mib())
"""


def test_restored_object_does_not_keep_the_snapshot_in_memory() -> None:
    snapshot = store.Snapshot()
    for number in range(100):
        config = types.Config(meta=types.Meta(id=str(number)), name=str(number), data=bytes(300_000))
        snapshot.objects.add(config=config)
    freed_mib = subprocess.check_output([sys.executable, "-c", _RESTORED], input=snapshot.SerializeToString())
    assert int(freed_mib) > 20


def test_encoding_a_snapshot_creates_no_reference_cycle() -> None:
    """Also when compiled: a cycle would keep the old version of every object until a full collection."""
    state = new_state()
    put(state, "a", "b", request_id="r")
    gc.collect()
    gc.disable()
    try:
        state.freeze()()
        assert gc.collect() == 0
    finally:
        gc.enable()


def test_repr_of_the_snapshot_encoder_hides_the_state() -> None:
    """Errors in callbacks log their arguments, and the state holds keys."""
    state = new_state()
    put(state, "not-to-be-shown")
    assert "not-to-be-shown" not in repr(state.freeze())
