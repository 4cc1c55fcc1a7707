"""The model of single writers, without a lab."""

from dataclasses import replace

import pytest
from tests.explore import plan as plans
from tests.explore.model import writers
from tests.explore.model.slots import Slot, running_during_silence, successions
from tests.explore.model.state import Model, Setup
from tests.explore.test_model import MOVABLE, SILENCE, VOLUME, rounds_of, runs_of, steps_of

BIND, FILLED, SHARED = "--store=bind1", "--store=filled1", "--store=shared1"
START_FIRST = "--update-order=start-first"
KILL = "kill w1 worker", "wait 30"
CUT_OFF = "partition w1 m1,w2 both", "wait 30"
POWER_CUT = "power-off w1", "wait 30"


def model_of(options, *lines):
    return steps_of(f"service create sa {options}", *lines)[-1].model


@pytest.mark.parametrize(
    ("options", "stateful", "is_pinned", "starts_first"),
    [
        (VOLUME, True, True, False),
        (f"{VOLUME} --replicas=0", True, True, False),
        (f"{VOLUME} --replicas=2", False, False, True),
        (f"{VOLUME} --mode=global", False, False, True),
        (f"{VOLUME} {MOVABLE}", False, False, True),
        (f"{VOLUME},readonly", False, False, True),
        (BIND, False, True, False),
        (f"{BIND} {MOVABLE}", False, False, True),
        (FILLED, False, False, False),
        (SHARED, False, False, True),
    ],
)
def test_storage_and_replicas_decide_what_holds_a_slot(options, stateful, is_pinned, starts_first):
    service = model_of(f"{options} {START_FIRST}").services["sa"]
    assert (service.stateful, service.is_pinned, service.starts_first) == (stateful, is_pinned, starts_first)


def test_rule_begins_with_the_last_daemons_upgrade():
    model = plans.after(Model(Setup(previous=True)), f"service create sa {VOLUME}")
    for host, daemon in sorted(model.outdated, key=lambda each: each[::-1]):
        assert not model.is_stateful(model.services["sa"])
        model = plans.after(plans.after(model, f"upgrade {host} {daemon}"), f"start {host} {daemon}")
    assert model.is_stateful(model.services["sa"])


@pytest.mark.parametrize(
    ("options", "lines", "is_bound"),
    [
        (VOLUME, POWER_CUT, True),
        (VOLUME, ["node rejoin w1 evict"], True),
        (VOLUME, [f"service update sa {MOVABLE}"], False),
        (VOLUME, ["service update sa --replicas=2"], False),
        (BIND, ["node maintain w1"], True),
        (f"{BIND} {MOVABLE}", [], False),
    ],
)
def test_single_writer_starts_without_its_data_only_after_an_explicit_act(options, lines, is_bound):
    (move,) = successions(runs_of("sa", "w2"), rounds_of(f"service create sa {options}", lines))
    assert writers.lacks_data(move)
    assert writers.must_keep_data(move, given_up=[]) == is_bound
    assert not writers.must_keep_data(move, given_up=[move.old])


@pytest.mark.parametrize(
    ("host", "store", "found", "lacks"),
    [
        ("w2", "", ("old", "new"), False),
        ("w2", "", ("stale", "new"), True),
        ("w2", "bind1", ("new",), True),
        ("w2", "filled1", ("w2", "new"), False),
        ("w1", "filled1", ("w1", "new"), True),
    ],
)
def test_only_another_hosts_directory_may_have_other_data(host, store, found, lacks):
    old, new = runs_of("sa", host)
    runs = old, replace(new, store=store, writers=found)
    (move,) = successions(runs, rounds_of(f"service create sa {VOLUME}", []))
    assert writers.lacks_data(move) == lacks


@pytest.mark.parametrize(
    ("options", "lines", "excused"),
    [
        (f"{VOLUME} {START_FIRST}", ["service update sa --force"], False),
        (f"{FILLED} {START_FIRST}", ["service update sa --force"], False),
        (f"{SHARED} {START_FIRST}", ["service update sa --force"], True),
        (VOLUME, CUT_OFF, False),
        (SHARED, KILL, False),
        (SHARED, SILENCE, False),
        (SHARED, CUT_OFF, True),
        (SHARED, ["kill w2 worker", *SILENCE], True),
        (SHARED, ["node maintain w1"], False),
        (SHARED, ["node maintain w1 --force"], True),
        (f"{SHARED} {MOVABLE}", KILL, True),
        (f"{SHARED} --replicas=2", KILL, True),
    ],
)
def test_single_writer_runs_twice_only_if_its_host_may_not_answer(options, lines, excused):
    round_ = rounds_of(f"service create sa {options}", lines)[-1]
    assert (not writers.second_writers(round_, runs_of("sa", "w2")[1])) == excused


@pytest.mark.parametrize(
    ("options", "counts"),
    [
        (VOLUME, [0, 0, 0, 0]),
        (BIND, [0, 0, 0, 0]),
        (FILLED, [0, 0, 1, 1]),
        (SHARED, [0, 0, 1, 1]),
        (f"{VOLUME} {MOVABLE}", [1, 1, 1, 1]),
    ],
)
def test_single_writer_is_replaced_only_after_its_host_is_lost(options, counts):
    models = (model_of(options, *each) for each in (KILL, SILENCE[:2], CUT_OFF, POWER_CUT))
    assert [running_during_silence(e, e.services["sa"], ["w1"], {"w1"}) for e in models] == counts


@pytest.mark.parametrize(
    ("options", "lines", "host", "excused"),
    [
        (BIND, ["node maintain w1"], "w2", True),
        (BIND, ["node maintain w1"], "w1", False),
        (BIND, ["service update sa --force"], "w2", False),
        (FILLED, ["node maintain w1"], "w2", False),
    ],
)
def test_only_another_hosts_empty_directory_may_reject_a_task(options, lines, host, excused):
    round_, run = rounds_of(f"service create sa {options}", lines)[-1], runs_of("sa", "w1")[0]
    assert writers.may_be_rejected(round_, "sa", host, [replace(run, store="any")]) == excused


@pytest.mark.parametrize(
    ("options", "holds"),
    [
        (VOLUME, True),
        (f"{VOLUME} --replicas=0", True),
        (f"{VOLUME} --replicas=2 --stateful", True),
        (BIND, True),
        (f"{VOLUME} --replicas=2", False),
        (f"{VOLUME} {MOVABLE}", False),
        (SHARED, False),
    ],
)
def test_node_rm_is_refused_only_for_a_slots_current_data(options, holds):
    model, (old, new) = model_of(options), runs_of("sa", "w2")
    assert writers.holders(model, "w1", [old]) == [old] * holds
    assert writers.holders(model, "w1", [old, new]) == []
    assert writers.holders(model, "w1", [replace(old, slot=Slot("sa", 9, "1"))]) == []
