"""The model of sick hosts, without a lab. Each round's first line is at second 10."""

from dataclasses import replace

import pytest
from tests.explore.model import sickness
from tests.explore.model.sickness import Condition, Report
from tests.explore.model.state import Disk, Inapplicable
from tests.explore.test_excuses import ENDED, FIRST, ON_W1, VIRTUAL, accepts, round_of


@pytest.mark.parametrize("disk", Disk)
def test_a_workers_disk_excuses_nothing(disk):
    round_ = round_of(f"disk break w1 {disk}; wait 40; disk heal", ENDED)
    assert not any(each.cause.fault for each in round_.excuses)
    assert (round_.at_risk, round_.lost_without_cause()) == (set(), [FIRST])


def test_a_stalled_manager_may_take_no_other_node_down():
    round_ = round_of("disk break m1 stalled")
    assert (round_.at_risk, round_.model.serving_manager()) == (set(), "m2")
    assert [round_.may_silence_manager(each) for each in ("m1", "m2")] == [True, False]
    assert not accepts(round_, VIRTUAL, 20)


def test_balancers_avoid_a_hung_task_long_before_its_process_ends():
    round_ = round_of("disk break w1 stalled", replace(ENDED, hung=10, alive=60, gone=60))
    assert [accepts(round_, VIRTUAL, each) for each in (9, 17, 19)] == [False, True, False]
    assert accepts(round_, ON_W1, 19)


@pytest.mark.parametrize(
    ("line", "explained"),
    [
        ("disk break w1 full", {Condition.CANNOT_RUN_TASKS}),
        ("disk break w1 stalled", {Condition.CANNOT_RUN_TASKS, Condition.UNKILLABLE_TASK}),
        ("disk break w2 stalled", set()),
        ("impair w2 all 0.3 0", {Condition.PACKET_LOSS}),
        ("impair w3 all 0.3 0", set()),
        ("impair w1 all 0 0.05", set()),
        ("partition w1 w2 both", set()),
    ],
)
def test_a_condition_needs_an_earlier_fault_of_its_own(line, explained):
    round_ = round_of(line)
    for at, wanted in ((9, set()), (11, explained)):
        assert {e for e in Condition if sickness.has_cause(round_, Report("w1", e, "w2"), at)} == wanted


def test_only_tasks_without_another_place_wait_for_the_disk():
    create = "service create sc --mode=global; service create sd --mount=source=db,target=/srv"
    model = round_of(f"{create}; check; disk break w1 full").model
    assert sickness.unhindered(model, "w1") == ["sa", "sb", "sc"]
    assert [each for each in model.services if sickness.must_stay(model, each, "w1")] == ["sc", "sd"]


@pytest.mark.parametrize("line", ["settle", "kill w1 worker", "disk break w2 full", "task hang sa"])
def test_lines_without_a_defined_result_are_refused_beside_a_full_disk(line):
    with pytest.raises(Inapplicable):
        round_of(f"disk break w1 full; {line}")


def test_a_full_table_excuses_nothing():
    round_ = round_of("table fill w1; wait 40", ENDED)
    assert (round_.at_risk, round_.lost_without_cause()) == (set(), [FIRST])


@pytest.mark.parametrize(("name", "user"), [("w1", "other programs"), ("sa", "service sa"), ("w2", "")])
def test_a_full_table_explains_only_a_warning_that_names_its_user(name, user):
    round_ = round_of(f"table fill {name}")
    reports = [Report("w1", e, "", one) for e in Condition for one in ("other programs", "service sa")]
    explained = [each for each in reports if sickness.has_cause(round_, each, 11)]
    assert explained == [Report("w1", Condition.CONNTRACK_NEARLY_FULL, "", user)] * bool(user)
