"""The work queue: ids that changed, ids that are due, and all ids when changes were missed."""

from collections.abc import Iterable

import pytest
from tests.unit import local_raft as local

from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.moment import Moment
from swarmnet.core.schema import new_state
from swarmnet.core.store import history
from swarmnet.core.store.state import Event, Transaction
from swarmnet.manager.loops.loop import AGAIN
from swarmnet.manager.loops.workqueue import WorkQueue


def concerned(change: Event, _: Transaction) -> Iterable[str] | None:
    """Map a change to its network, or to all ids if the network is named "all"."""
    assert isinstance(change.new, types.Network)
    return None if change.new.name == "all" else (change.new.meta.id,)


def everything(transaction: Transaction) -> Iterable[str]:
    return (each.meta.id for each in transaction.scan(types.Network))


class Fixture:
    """A work queue of networks on a state."""

    def __init__(self, *names: str) -> None:
        self.state = new_state()
        self.queue = WorkQueue(types.Network, concerned=concerned, everything=everything)
        self.put(*names)

    def put(self, *names: str) -> None:
        for name in names:
            local.put(self.state, local.network(name))

    def begin(self, now: float = 0.0) -> None:
        self.queue.begin(Transaction(self.state), now)

    def look(self, now: float = 0.0, due: float | None = None) -> list[str]:
        self.begin(now)
        looked_at = list(self.queue)
        for id_ in looked_at:
            self.queue.settle(id_, due)
        return looked_at


def test_first_pass_takes_all_ids_and_later_ones_only_changed_ids() -> None:
    fixture = Fixture("a", "b")
    assert fixture.look() == ["net-a", "net-b"]
    assert fixture.look() == []
    fixture.put("c")
    local.put(fixture.state, local.node("of another kind", 1))
    assert fixture.look() == ["net-c"]


def test_unsettled_and_untaken_ids_stay_queued() -> None:
    fixture = Fixture("a", "b", "c")
    fixture.begin()
    first = next(iter(fixture.queue))
    assert (first, fixture.queue.rest()) == ("net-a", AGAIN)
    fixture.begin(7.0)
    assert list(fixture.queue) == ["net-b", "net-c", "net-a"]
    assert fixture.queue.rest() == 7.0  # the commit may fail, and then wakes no loop


@pytest.mark.parametrize("how", ["another state", "too much happened", "a change of all"])
def test_missed_changes_queue_all_ids(how: str) -> None:
    fixture = Fixture("a", "b")
    fixture.look()
    if how == "another state":
        restored = new_state()
        restored.restore(fixture.state.freeze()())
        fixture.state = restored
    elif how == "too much happened":
        nodes = (types.Node(meta=types.Meta(id=str(number))) for number in range(history.KEPT_CHANGES + 1))
        local.edit(fixture.state, types.Network, "net-b", lambda each: setattr(each, "name", "c"))
        local.put(fixture.state, *nodes)
    else:
        local.edit(fixture.state, types.Network, "net-b", lambda each: setattr(each, "name", "all"))
    assert fixture.look() == ["net-a", "net-b"]


def test_due_id_is_queued_again() -> None:
    fixture = Fixture("a")
    fixture.look(100.0, due=105.0)
    assert fixture.look(104.0) == []
    fixture.begin(104.5)
    assert fixture.queue.rest() == 105.0
    assert fixture.look(105.0) == ["net-a"]
    assert fixture.look(500.0) == []


@pytest.mark.parametrize("set_by_s", [-3600.0, 0.0])
def test_a_clock_that_is_set_back_makes_no_wait_longer(set_by_s: float) -> None:
    fixture = Fixture("a")
    fixture.look(Moment(10_000.0, 50.0), due=10_005.0)
    assert fixture.look(Moment(10_004.0 + set_by_s, 54.0)) == []
    fixture.begin(Moment(10_004.0 + set_by_s, 54.0))
    assert fixture.queue.rest() == 10_005.0 + set_by_s
    assert fixture.look(Moment(10_005.0 + set_by_s, 55.0)) == ["net-a"]


def test_id_becomes_due_when_the_clock_is_stepped_forward() -> None:
    fixture = Fixture("a")
    fixture.look(Moment(10_000.0, 50.0), due=10_005.0)
    assert fixture.look(Moment(10_006.0, 51.0)) == ["net-a"]


def test_stale_heap_entries_are_compacted() -> None:
    fixture = Fixture("a", "b")
    fixture.look(due=1000.0)
    for turn in range(1000):
        fixture.queue.add("net-b")
        fixture.look(due=2000.0 + turn)
    assert len(fixture.queue._by_time) < 100
    assert fixture.look(1000.0) == ["net-a"]
    assert fixture.queue.rest() == 2999.0
