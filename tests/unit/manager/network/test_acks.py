"""Key reports of many workers: a few per event loop iteration, and only the latest of each node."""

import asyncio
import time

import pytest
from tests.unit import local_raft as local

from swarmnet.api.v1 import dispatcher_pb2 as dispatcher
from swarmnet.core.errors import InvalidArgument
from swarmnet.core.limits import MAX_NETWORKS
from swarmnet.core.network.keys.derivation import GOSSIP_SCOPE
from swarmnet.core.schema import new_state
from swarmnet.manager.network.acks import Acknowledgements
from swarmnet.manager.slices import SLICE_S


class Slow(Acknowledgements):
    """Acknowledgements for which each report takes a whole time slice."""

    def put(self, node_id: str, report: dispatcher.KeyReport) -> None:
        super().put(node_id, report)
        end = time.monotonic() + SLICE_S
        while time.monotonic() < end:
            pass


def slow() -> Slow:
    state = new_state()
    local.fill(state)
    return Slow(state)


def sending(epoch: int) -> dispatcher.KeyReport:
    scope = dispatcher.ScopeReport(scope=GOSSIP_SCOPE, installed=[epoch], sending=epoch)
    return dispatcher.KeyReport(scopes=[scope])


def exhausted(epoch: int) -> dispatcher.KeyReport:
    report = sending(epoch)
    report.scopes[0].exhausted = True
    return report


async def test_each_iteration_processes_one_time_slice_of_reports() -> None:
    acks = slow()
    for name in ("a", "b", "c"):
        acks.offer(name, sending(1))
    acks.offer("b", sending(2))
    taken = []
    for _ in range(4):
        await asyncio.sleep(0)
        taken.append({node: each.sending for node, each in acks.of(GOSSIP_SCOPE).items()})
    assert taken == [{"a": 1}, {"a": 1, "b": 2}, *[{"a": 1, "b": 2, "c": 1}] * 2]


async def test_reports_from_before_a_new_session_are_dropped() -> None:
    acks = slow()
    acks.offer("a", sending(1))
    await asyncio.sleep(0)
    acks.offer("a", sending(2))
    acks.offer("b", sending(1))
    acks.forget("a")
    for _ in range(3):
        await asyncio.sleep(0)
    assert acks.of(GOSSIP_SCOPE).keys() == {"b"}
    acks.offer("a", sending(2))
    acks.clear()
    await asyncio.sleep(0)
    assert acks.of(GOSSIP_SCOPE) == {}


def test_scope_changes_once_for_each_different_report() -> None:
    state = new_state()
    local.fill(state)
    acks, changes = Acknowledgements(state), []
    for send in (
        lambda: acks.put("a", sending(1)),
        lambda: acks.put("a", sending(1)),
        lambda: acks.put("a", sending(2)),
        lambda: acks.forget("a"),
        lambda: acks.forget("a"),
    ):
        send()
        changes.append(acks.changed())
    assert changes == [{GOSSIP_SCOPE}, set(), {GOSSIP_SCOPE}, {GOSSIP_SCOPE}, set()]


def test_report_that_cannot_allow_a_step_is_no_change() -> None:
    state = new_state()
    local.fill(state)
    acks, woken = Acknowledgements(state), []
    acks.on_change = lambda: woken.append(acks.changed())
    acks.expect(GOSSIP_SCOPE, "b")
    acks.put("a", sending(1))
    assert woken == []
    acks.put("b", sending(1))
    acks.put("c", exhausted(1))
    acks.forget("b")
    acks.expect(GOSSIP_SCOPE, None)
    acks.put("a", sending(2))
    assert woken == [{GOSSIP_SCOPE}] * 3
    assert acks.of(GOSSIP_SCOPE).keys() == {"a", "c"}


def test_stored_report_is_bounded() -> None:
    acks = slow()
    long_error = dispatcher.ScopeReport(scope=GOSSIP_SCOPE, error="x" * 100_000)
    acks.put("a", dispatcher.KeyReport(scopes=[long_error, dispatcher.ScopeReport(scope="no such scope")]))
    assert acks.of(GOSSIP_SCOPE)["a"].error == "x" * 300
    assert acks.of("no such scope") == {}
    many_epochs = dispatcher.ScopeReport(scope=GOSSIP_SCOPE, installed=range(4), sending=1)
    acks.put("a", dispatcher.KeyReport(scopes=[many_epochs]))
    assert (acks.of(GOSSIP_SCOPE)["a"].installed, acks.of(GOSSIP_SCOPE)["a"].sending) == (frozenset(), 0)
    with pytest.raises(InvalidArgument, match="scopes"):
        acks.offer("a", dispatcher.KeyReport(scopes=[dispatcher.ScopeReport()] * (MAX_NETWORKS + 2)))
