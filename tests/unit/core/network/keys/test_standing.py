"""Which holders of a key keep it, are waited for, or are cut off."""

import pytest
from tests.unit.core.network.keys.test_rotation_steps import BOTH, EXHAUSTED, NEW, OLD, scope

from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.compat.wording import NODE_LEFT
from swarmnet.core.network.keys.derivation import GOSSIP_SCOPE
from swarmnet.core.network.keys.rotation import PREPARE, RETIRE, STABLE, SWITCH
from swarmnet.core.network.keys.skipped_nodes import skipped
from swarmnet.core.network.keys.standing import (
    Standing,
    may_recover,
    record_missed,
    standing,
    without_recovered,
)

READY, UNKNOWN, DOWN = types.NODE_STATE_READY, types.NODE_STATE_UNKNOWN, types.NODE_STATE_DOWN
DEADLINE_S = 300
URGENT = "node removed"


def node(index, state=READY, **fields):
    return types.Node(meta={"id": f"w{index}"}, index=index, state=state, **fields)


def missed(state, *by_epoch):
    for epoch, indices in zip(state.epochs, by_epoch, strict=True):
        epoch.missed_by[:] = indices
    return state


@pytest.mark.parametrize(
    ("state", "until", "spared"),
    [
        pytest.param(scope(), 1400, set(), id="stable"),
        pytest.param(scope(again_reason=URGENT), 1100, set(), id="deferred"),
        pytest.param(scope(again=True), None, set(), id="requested"),
        pytest.param(scope(PREPARE, reason="scheduled"), 400, {"w2"}, id="preparing"),
        pytest.param(scope(SWITCH, reason="node down"), 400, {"w2"}, id="switching"),
        pytest.param(scope(RETIRE, reason="scheduled"), 1400, set(), id="retiring"),
        pytest.param(scope(PREPARE, reason=URGENT), None, set(), id="urgent"),
        pytest.param(scope(PREPARE, reason="scheduled", again_reason=URGENT), None, set(), id="urgent next"),
    ],
)
def test_down_holder_keeps_the_key_and_only_a_routine_rotation_waits(state, until, spared):
    found = standing(state, [node(1), node(2, DOWN)], DEADLINE_S)
    assert found == Standing({"w1"}, {"w2": until}, set(), spared, defers=True)
    assert found.awaited({"w1": OLD}) == {"w1"} | spared
    assert found.awaited({"w1": EXHAUSTED, "w2": OLD}) == {"w1"}


@pytest.mark.parametrize(("phase", "until"), [(STABLE, 1100), (PREPARE, None)])
@pytest.mark.parametrize(
    ("scope_id", "holder"),
    [("net", node(1, stranded=True)), (GOSSIP_SCOPE, node(1, DOWN))],
    ids=["stranded", "gossip"],
)
def test_no_rotation_waits_for_a_stranded_holder_or_in_the_gossip_scope(phase, until, scope_id, holder):
    state = scope(phase, reason="scheduled")
    state.meta.id = scope_id
    assert standing(state, [holder], DEADLINE_S) == Standing(set(), {"w1": until}, set(), set(), defers=True)


def test_holders_that_left_or_are_cut_off_delay_nothing():
    state = missed(scope(SWITCH, reason="scheduled"), [1, 2], [3, 4])
    holders = [node(1, DOWN, message=NODE_LEFT), node(2, DOWN), node(3, DOWN), node(4)]
    assert standing(state, holders, DEADLINE_S) == Standing({"w4"}, {}, {"w2", "w3"}, set(), defers=False)


def test_silent_holder_defers_a_rotation_unless_it_was_skipped():
    state, holders = scope(), [node(1, UNKNOWN), node(2, UNKNOWN)]
    state.epochs[0].skipped.add(nodes=["w2"])
    assert standing(state, holders, DEADLINE_S) == Standing({"w1", "w2"}, {}, set(), set(), defers=True)
    assert not standing(state, holders[1:], DEADLINE_S).defers


@pytest.mark.parametrize(
    ("phase", "by_epoch"),
    [(STABLE, [[]]), (PREPARE, [[], []]), (SWITCH, [[], [3, 4]]), (RETIRE, [[], [2, 3, 4]])],
)
def test_newest_epoch_lists_the_holders_that_missed_a_step(phase, by_epoch):
    state = scope(phase)
    record_missed(state, [node(each) for each in (4, 3, 2, 1)], {"w1": NEW, "w2": BOTH, "w3": OLD})
    assert state == missed(scope(phase), *by_epoch)


def test_holder_stays_listed_until_it_sends_with_the_current_key_or_leaves():
    state = missed(scope(RETIRE), [1, 2], [3, 4])
    holders, acks = [node(1), node(2), node(3)], {"w1": NEW, "w2": BOTH}
    changed = without_recovered(state, holders, acks)
    assert changed == missed(scope(RETIRE), [2], [3])
    assert state == missed(scope(RETIRE), [1, 2], [3, 4])
    assert without_recovered(changed, holders, acks) is None
    assert without_recovered(scope(), holders, acks) is None


def test_only_a_listed_holder_that_is_up_may_recover():
    holders = [node(1), node(2, DOWN)]
    assert [may_recover(missed(scope(), each), holders) for each in ([], [1], [2])] == [False, True, False]


def test_skipped_node_has_the_reason_of_the_latest_epoch():
    first = types.Epoch(skipped=[{"nodes": ["w1", "w2"], "reason": "late"}])
    second = types.Epoch(skipped=[{"nodes": ["w2"], "reason": "no ESP"}])
    assert skipped([first, second]) == {"w1": "late", "w2": "no ESP"}
