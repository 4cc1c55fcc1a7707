"""The history of recent changes, from which watches resume."""

import random
import sys

from swarmnet.api.v1 import store_pb2 as store
from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.store.history import KEPT_BYTES, KEPT_CHANGES, History
from swarmnet.core.store.objects import WATCHABLE
from swarmnet.core.store.secrecy import SECRET_KINDS
from swarmnet.core.store.state import Event


def change(index: int, kind: type[types.Node | types.Task | store.ScopeSecrets] = types.Node) -> Event:
    return Event(kind, None, kind(), index)


def test_since_returns_none_if_any_change_was_evicted() -> None:
    history = History([types.Node, types.Task], most=3)
    for index in (1, 2, 3):
        history.add([change(index), change(index, types.Task)], 0)
    assert history.since(0, {types.Node}) is None
    assert history.since(1, {types.Node}) is None  # half of the changes at index 2 were evicted
    assert [each.index for each in history.since(2, {types.Node}) or ()] == [3]
    assert history.since(3, {types.Node}) == []
    history.restart(9)
    assert history.since(8, {types.Node}) is None
    assert history.since(9, {types.Node}) == []


def test_secret_kinds_are_not_recorded() -> None:
    assert not WATCHABLE & set(SECRET_KINDS)
    history = History(WATCHABLE)
    history.add([change(1, store.ScopeSecrets), change(1)], 0)
    assert [each.kind for each in history.since(0, WATCHABLE | {store.ScopeSecrets}) or ()] == [types.Node]


def test_encoded_changes_are_returned_unchanged() -> None:
    chance, history, added = random.Random(1), History(WATCHABLE), []
    for index in range(1, 1500):
        kind = chance.choice((types.Node, types.Task))
        versions = (None, kind(), kind(meta=types.Meta(id=str(index))))
        commit = [
            Event(kind, *chance.sample(versions, 2), index) for _ in range(chance.choice((0, 1, 1, 20)))
        ]
        history.add(commit, chance.choice((100, 100, 100_000)))
        added += commit
        after = max(history.begins, index - chance.randrange(60))
        wanted = [each for each in added[-KEPT_CHANGES:] if each.index > after and each.kind is kind]
        assert history.since(after, {kind}) == wanted
    assert (history.begins, history.ends) == (added[-KEPT_CHANGES - 1].index, added[-1].index)


def test_an_old_change_does_not_keep_its_object_alive() -> None:
    history, node = History(WATCHABLE), types.Node(hostname="w1")
    alone = sys.getrefcount(node)
    history.add([Event(types.Node, None, node, 1)], 100)
    for index in range(2, 300):
        history.add([change(index)], 100)
    assert sys.getrefcount(node) == alone
    assert (history.since(0, WATCHABLE) or ())[0].new == node


def test_large_objects_are_evicted_sooner() -> None:
    history, config = History(WATCHABLE), types.Config(data=bytes(400_000))
    for index in range(1, 201):
        history.add([Event(types.Config, None, config, index)], config.ByteSize())
    kept = history.since(history.begins, WATCHABLE) or ()
    assert 0.9 * KEPT_BYTES < len(kept) * config.ByteSize() < 1.1 * KEPT_BYTES
    assert kept[-1].index == 200


def test_only_a_lost_change_of_a_wanted_kind_outdates_a_reader() -> None:
    history = History([types.Node, types.Task], most=3)
    for index in range(1, 9):
        history.add([Event(types.Task, None, types.Task(), index)], 1)
    history.add([change := Event(types.Node, None, types.Node(), 9)], 1)
    assert history.since(1, {types.Node}) == [change]
    assert history.since(1, {types.Node, types.Task}) is None
    history.restart(20, {types.Node: 9, types.Task: 20})
    assert (history.since(9, {types.Node}), history.since(8, {types.Node})) == ([], None)
