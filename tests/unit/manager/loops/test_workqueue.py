"""What a control loop has left to look at: what happened, what is due, and everything when that is not
known."""

from __future__ import annotations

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
    """A network of the name "all" means something to all."""
    assert isinstance(change.new, types.Network)
    return None if change.new.name == "all" else (change.new.meta.id,)


def everything(transaction: Transaction) -> Iterable[str]:
    return (each.meta.id for each in transaction.scan(types.Network))


class Desk:
    """A queue of networks on a state, and what each pass looks at."""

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


def test_the_first_pass_looks_at_everything_and_the_next_at_what_changed() -> None:
    desk = Desk("a", "b")
    assert desk.look() == ["net-a", "net-b"]
    assert desk.look() == []
    desk.put("c")
    local.put(desk.state, local.node("of another kind", 1))
    assert desk.look() == ["net-c"]


def test_what_was_changed_for_it_or_not_looked_at_stays() -> None:
    desk = Desk("a", "b", "c")
    desk.begin()
    first = next(iter(desk.queue))
    assert (first, desk.queue.rest()) == ("net-a", AGAIN)
    desk.begin(7.0)
    assert list(desk.queue) == ["net-b", "net-c", "net-a"]
    assert desk.queue.rest() == 7.0  # the commit may fail, and wake nobody


@pytest.mark.parametrize("how", ["another state", "too much happened", "a change of all"])
def test_whoever_may_have_missed_something_looks_at_everything(how: str) -> None:
    desk = Desk("a", "b")
    desk.look()
    if how == "another state":
        restored = new_state()
        restored.restore(desk.state.freeze()())
        desk.state = restored
    elif how == "too much happened":
        nodes = (types.Node(meta=types.Meta(id=str(number))) for number in range(history.KEPT_CHANGES + 1))
        local.put(desk.state, *nodes)
    else:
        local.edit(desk.state, types.Network, "net-b", lambda each: setattr(each, "name", "all"))
    assert desk.look() == ["net-a", "net-b"]


def test_what_is_due_is_looked_at_again() -> None:
    desk = Desk("a")
    desk.look(100.0, due=105.0)
    assert desk.look(104.0) == []
    desk.begin(104.5)
    assert desk.queue.rest() == 105.0
    assert desk.look(105.0) == ["net-a"]
    assert desk.look(500.0) == []


@pytest.mark.parametrize("set_by_s", [-3600.0, 0.0])
def test_a_clock_that_is_set_back_makes_no_wait_longer(set_by_s: float) -> None:
    desk = Desk("a")
    desk.look(Moment(10_000.0, 50.0), due=10_005.0)
    assert desk.look(Moment(10_004.0 + set_by_s, 54.0)) == []
    desk.begin(Moment(10_004.0 + set_by_s, 54.0))
    assert desk.queue.rest() == 10_005.0 + set_by_s
    assert desk.look(Moment(10_005.0 + set_by_s, 55.0)) == ["net-a"]


def test_what_is_due_by_a_clock_that_was_set_forward_is_due() -> None:
    desk = Desk("a")
    desk.look(Moment(10_000.0, 50.0), due=10_005.0)
    assert desk.look(Moment(10_006.0, 51.0)) == ["net-a"]


def test_times_that_count_no_more_are_not_kept_until_they_are_due() -> None:
    desk = Desk("a", "b")
    desk.look(due=1000.0)
    for turn in range(1000):
        desk.queue.add("net-b")
        desk.look(due=2000.0 + turn)
    assert len(desk.queue._by_time) < 100
    assert desk.look(1000.0) == ["net-a"]
    assert desk.queue.rest() == 2999.0
