"""Single steps of a rotation, at the edges of each rule. test_rotation.py runs whole rotations."""

import pytest

from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.moment import Moment
from swarmnet.core.network.keys import rotation
from swarmnet.core.network.keys.rotation import (
    PREPARE,
    RETIRE,
    STABLE,
    SWITCH,
    Ack,
    FinalWait,
    Step,
    Terms,
    Timers,
)
from swarmnet.core.text.timestamps import stamp

PREVIOUS, CURRENT, NEXT = types.EPOCH_ROLE_PREVIOUS, types.EPOCH_ROLE_CURRENT, types.EPOCH_ROLE_NEXT
TERMS = Terms(period_s=1000, deadline_s=300, grace_s=10, calm_s=8)
OLD, BOTH, NEW = Ack(frozenset({1}), 1), Ack(frozenset({1, 2}), 1), Ack(frozenset({1, 2}), 2)
EXHAUSTED = Ack(frozenset({1}), 1, exhausted=True)
LATE = "no acknowledgement within 300 s: the node reported no error"
NO_BUDGET = {"budget_full_at": stamp(220)}  # until 130


def scope(phase=STABLE, since=100, due=1100, **fields):
    """Return a scope whose epochs, 1 and during a rotation 2, were created at 100."""
    roles = {STABLE: [CURRENT], PREPARE: [CURRENT, NEXT]}.get(phase, [PREVIOUS, CURRENT])
    epochs = [types.Epoch(number=n, role=role, created_at=stamp(100)) for n, role in enumerate(roles, 1)]
    times = {"phase_started_at": stamp(since), "due_at": stamp(due)}
    return types.KeyScope(meta={"id": "net"}, phase=phase, epochs=epochs, **times, **fields)


def advance(state, now=100, timers=None, **acks):
    """Take a step with these holders. One whose ack is None has not reported."""
    reported = {node: ack for node, ack in acks.items() if ack}
    return rotation.advance(state, frozenset(acks), reported, now, TERMS, timers=timers)


def listed(step):
    return [(list(each.nodes), each.reason, each.late) for each in step.scope.epochs[-1].skipped]


def test_new_scope_has_one_current_epoch():
    assert rotation.first_epoch("net", 100, 1000) == scope()
    assert [rotation.number_of(scope(), each) for each in (CURRENT, NEXT)] == [1, 0]


@pytest.mark.parametrize(("now", "number"), [(1, 2 + 2**20), (100, 1_600_000)])
def test_restored_scope_has_one_epoch_above_all_that_can_exist(now, number):
    old = scope(PREPARE)
    old.meta.version = 7
    fresh = rotation.fresh_epoch(old, now, 1000)
    assert (fresh.meta, [each.number for each in fresh.epochs]) == (old.meta, [number])


def test_progress_orders_the_phases():
    states = types.KeyScope(), *map(scope, (STABLE, PREPARE, SWITCH, RETIRE))
    assert list(map(rotation.progress, states)) == [(0, 2), (1, 2), (2, 0), (2, 1), (2, 1)]


def test_terms_are_the_swarms_or_else_the_defaults():
    names = "key_rotation_period", "rotation_deadline", "retire_grace", "heartbeat_period"
    cluster = types.Cluster(**{name: {"seconds": n} for n, name in enumerate(names, 1)})
    assert (rotation.terms_of(cluster), rotation.terms_of(None)) == (
        Terms(1, 2, 3, 8),
        Terms(43200, 300, 10, 10),
    )


def test_only_a_rotation_that_no_revocation_waits_for_is_routine():
    assert all(rotation.is_routine(scope(PREPARE, reason=each)) for each in ("scheduled", "node down"))
    assert not rotation.is_routine(scope(STABLE, reason="scheduled"))
    assert not rotation.is_routine(scope(PREPARE, reason="node removed"))
    assert not rotation.is_routine(scope(PREPARE, reason="scheduled", again_reason="node removed"))


@pytest.mark.parametrize(
    ("fields", "ack", "reason", "is_charged"),
    [
        ({"again": True}, OLD, "requested", False),
        ({"again": True, "again_reason": "second"}, OLD, "second", False),
        ({"again": True, "reason": "first", "again_reason": "second"}, OLD, "first", False),
        ({"due": 100, "deferred_for": [3]}, OLD, "scheduled", False),
        ({"due": 100, "again_reason": "delayed"}, OLD, "delayed", True),
        ({}, EXHAUSTED, "soft limit reached, or SAs lost", True),
    ],
)
def test_start_records_its_reason_and_charges_only_workers(fields, ack, reason, is_charged):
    started = scope(PREPARE, reason=reason, budget_full_at=stamp(130) if is_charged else None)
    expected = Step(100, started, create=2, cause="a" if ack.exhausted else "")
    assert advance(scope(**fields), a=ack, unreported=None) == expected


def test_stable_scope_waits_for_its_period_or_the_workers_budget():
    assert advance(scope(), a=OLD, b=Ack(frozenset({1, 2}), exhausted=True)) == Step(1100, decisive="")
    assert advance(scope(**NO_BUDGET), a=EXHAUSTED) == Step(130, decisive="")
    assert advance(scope(due=1101)) == Step(100, scope())
    assert advance(scope(due=100)).create == 2
    assert not rotation.waiting_for(scope(), ["a"], {})


@pytest.mark.parametrize(
    ("retired", "number"),
    [(1, 1_600_037), (5, 1_600_042), (13, 1_600_034), (3_200_000, 3_200_036), (2**63, 5_045_761_600_036)],
)
def test_rolled_back_scope_jumps_to_a_plausible_epoch_with_unused_spis(retired, number):
    step = advance(scope(), a=Ack(retired=retired))
    assert (step.create, step.scope.reason) == (number, "state was rolled back")


def test_deferred_rotation_starts_after_a_calm_period_and_within_the_budget():
    deferred = scope(deferred_for=[3])
    timers = advance(deferred).timers
    assert advance(deferred, 107.5, timers) == Step(108, decisive="")
    assert advance(deferred, 108, timers).scope.reason == "node down"
    assert advance(scope(deferred_for=[3], **NO_BUDGET), 108, timers).wake_at == 130
    assert advance(scope(deferred_for=[3], due=108), 108, timers).scope.reason == "scheduled"
    interrupted = rotation.advance(deferred, frozenset(), {}, 108, TERMS, timers=timers, has_silent=True)
    assert (interrupted.scope, interrupted.timers) == (None, Timers())


@pytest.mark.parametrize(
    ("phase", "before", "after", "following"), [(PREPARE, OLD, BOTH, SWITCH), (SWITCH, BOTH, NEW, RETIRE)]
)
def test_step_waits_for_every_holder_that_can_acknowledge(phase, before, after, following):
    assert advance(scope(phase), 101, a=before, b=after) == Step(340, decisive="a")
    assert advance(scope(phase), 101, a=after, b=Ack(retired=2)) == Step(101, scope(following, since=101))


def test_final_wait_skips_only_holders_that_were_silent_throughout():
    state = scope(PREPARE)
    assert advance(state, 340, a=BOTH).scope
    step = advance(state, 340, a=None, b=None, c=BOTH)
    assert step == Step(400)
    assert advance(state, 400, step.timers, a=BOTH, b=BOTH, c=None) == Step(400, scope(SWITCH, since=400))
    step = advance(state, 400, step.timers, a=None, b=BOTH, c=None)
    assert (step.late, listed(step)) == ({"a"}, [(["a"], LATE, True)])
    assert rotation.waiting_for(step.scope, "abc", {}) == {"b", "c"}
    assert [rotation.skips_at(scope(SWITCH, since), 300) for since in (100, 390)] == [400, 450]


def test_holder_without_the_network_is_listed_once_and_not_as_late():
    absent = Ack(absent=True, error="no\n ESP")
    step = advance(advance(scope(PREPARE), a=absent).scope, a=absent)
    assert listed(step) == [(["a"], "cannot set up the network: no ESP", False)]


def test_list_of_skipped_holders_is_bounded():
    state = scope(PREPARE)
    state.epochs[-1].skipped.add(nodes=map(str, range(988)))
    acks = {f"n{n:02}": Ack(absent=True, error=chr(65 + n % 11) * 301) for n in range(13)}
    groups = [(nodes, reason.partition(": ")[2]) for nodes, reason, _ in listed(advance(state, **acks))]
    assert groups[1:3] == [(["n00", "n11"], "A" * 300), (["n01"], "B" * 300)]
    assert groups[11:] == [(["n10"], "see `swarmnet info` on the node")]


def test_holder_is_unlisted_when_it_has_caught_up_or_left():
    state = scope()
    state.epochs[0].skipped.add(nodes=["a", "b", "left"], reason=LATE, late=True)
    step = advance(state, a=None, b=OLD)
    assert listed(step) == [(["a"], LATE, True)]
    assert advance(step.scope, a=None) == Step(1100)


def test_holder_that_is_still_cut_off_is_skipped_with_the_others_step():
    state = scope(PREPARE)
    state.epochs[0].skipped.add(nodes=["a"], late=True)
    assert advance(state, a=OLD).scope is advance(state, a=None, b=None).scope is None
    assert advance(state, a=None, b=BOTH).late == {"a"}
    assert advance(state, 400, advance(state, 340, a=None, b=None).timers, a=None, b=None).late == {"a", "b"}


@pytest.mark.parametrize(
    ("fields", "ack", "ends_at"),
    [
        ({}, NEW, 110),
        ({"again": True}, NEW, 102),
        ({}, Ack(sending=2, exhausted=True), 102),
        ({}, Ack(retired=2), 102),
        (NO_BUDGET, Ack(retired=2), 110),
    ],
)
def test_old_epoch_is_dropped_after_a_grace_period_that_a_queued_rotation_shortens(fields, ack, ends_at):
    state = scope(RETIRE, reason="scheduled", **fields)
    assert advance(state, ends_at - 0.5, a=ack, unreported=None) == Step(ends_at)
    for retired in (advance(state, ends_at, a=ack).scope, advance(state).scope):
        assert (retired.phase, retired.reason, list(retired.epochs)) == (STABLE, "", state.epochs[1:])


def test_old_epoch_outlasts_the_last_packets_of_a_lagging_holder():
    state = scope(RETIRE)
    assert (step := advance(state, 120, a=BOTH)) == Step(340)
    assert advance(state, 121, step.timers, a=BOTH).timers.drained_at is None
    for now in (121, 122):
        assert (step := advance(state, now, step.timers, a=NEW)) == Step(123)
    assert advance(state, 123, step.timers, a=NEW).scope
    assert advance(state, 399, Timers(lagging=True), a=NEW).timers.final_wait is None
    assert advance(state, 399, Timers(lagging=True, final_wait=FinalWait(400, frozenset())), a=NEW) == Step(
        400
    )


@pytest.mark.parametrize(
    ("phase", "wall", "left_s"), [(PREPARE, 50, 235), (PREPARE, 900, 235), (RETIRE, 50, 5), (RETIRE, 108, 2)]
)
def test_stepped_clock_can_only_shorten_the_grace_period(phase, wall, left_s):
    timers = advance(scope(phase), Moment(100, 7), a=None).timers
    assert advance(scope(phase), Moment(wall, 12), timers, a=None).wake_at == wall + left_s


def test_new_leader_counts_the_deadline_from_the_new_epoch():
    state = scope(SWITCH, since=150)
    state.epochs[0].ClearField("created_at")
    assert (advance(state, 200, a=None).wake_at, rotation.skips_at(state, 300)) == (340, 400)


@pytest.mark.parametrize("drop", [lambda memory: memory.forget("net"), lambda memory: memory.keep_only([])])
def test_timers_last_for_their_phase_and_the_start_for_its_rotation(drop):
    memory, timers = rotation.ScopeTimers(), Timers(1, 2)
    memory.note(scope(PREPARE), timers)
    memory.keep_only(["net"])
    assert [memory.of(scope(each)) for each in (PREPARE, RETIRE, STABLE)] == [timers, Timers(1), Timers()]
    drop(memory)
    assert memory.of(scope(PREPARE)) == Timers()
