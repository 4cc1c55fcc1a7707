"""The model of restarts in place, without a lab. Each round's first line is at second 10."""

from dataclasses import replace

import pytest
from tests.explore.model.causes import Gap, Life
from tests.explore.model.restarts import must_know, restart_mistake
from tests.explore.model.slots import Run, Slot, forbidden_overlaps, successions
from tests.explore.model.state import Inapplicable
from tests.explore.test_excuses import ENDED, FIRST, ON_W1, ON_W2, VIRTUAL, accepts, round_of

FAIL = "task fail w1 crash sa"
ALONE = f"managers away; {FAIL}"
RESTARTED = Life("a1", "sa", "w1", frozenset([ON_W1]), checks_port=True, gaps=(Gap(10, 10, 16),))


def second_run(round_, name="sa"):
    first = Run("a1", Slot(name, round_.model.workloads[name].serial, "1"), "w1", "node", 0)
    return replace(first, started=16, earlier=(first,))


@pytest.mark.parametrize(
    "lines",
    [
        f"kill m1 manager; {FAIL}",
        f"partition w1 m1,m2 both; {FAIL}",
        f"managers away; kill w1 worker; {FAIL}",
        f"service update sa --force; {ALONE}",
        f"service update sa --restart-condition=none; check; {ALONE}; check",
    ],
)
def test_plans_refuse_failures_whose_result_is_unknown(lines):
    with pytest.raises(Inapplicable):
        round_of(lines)


@pytest.mark.parametrize(
    ("lines", "name", "mistake"),
    [
        (f"kill m1 manager; pause m2 manager; {FAIL}", "sa", ""),
        (f"partition w1 m1,m2,m3 both; {FAIL}", "sa", ""),
        ("task crash sa 0; kill m1 manager", "sa", ""),
        ("kill w2 worker; task crash sa 0", "sa", "although its worker had a leader"),
        ("managers away", "sa", "more often than it failed"),
        (f"{ALONE}; power-off w1; boot w1", "sa", "after a reboot"),
        ("job create ja --mode=global-job; managers away", "ja", "although it is a job's"),
        ("service create sc --restart-condition=none; managers away", "sc", "beyond its restart policy"),
    ],
)
def test_only_a_failed_task_without_a_leader_runs_again(lines, name, mistake):
    round_ = round_of(lines, RESTARTED)
    assert restart_mistake(round_, second_run(round_, name)) == mistake


@pytest.mark.parametrize(
    ("lines", "address", "excused"),
    [
        (ALONE, ON_W1, [11, 15, 19]),
        (ALONE, VIRTUAL, [11]),
        (ALONE, ON_W2, []),
        (f"{ALONE}; kill w3 worker", ON_W1, [11, 15, 19, 21]),
        (f"{ALONE}; kill w2 worker", ON_W1, [11, 15, 19]),
    ],
)
def test_a_restart_excuses_losses_until_the_client_can_know_of_it(lines, address, excused):
    round_ = round_of(lines, RESTARTED)
    assert [at for at in (9, 11, 15, 19, 21) if accepts(round_, address, at)] == excused


def test_managers_may_not_replace_or_fail_a_task_that_its_worker_restarted():
    round_ = round_of(ALONE, ENDED)
    assert (round_.lost_without_cause(), round_.unexcused_failures([ENDED])) == ([FIRST], [ENDED])


@pytest.mark.parametrize("option", ["--stateful", "--replicas=1"])
def test_only_a_stateless_task_may_restart_beside_its_replacement(option):
    round_ = round_of(f"service create sc {option}")
    again = second_run(round_, "sc")
    other = Run("a2", again.slot, "w2", "other node", 14)
    assert forbidden_overlaps(round_, replace(again, beside=(other,))) == [other] * (option == "--stateful")
    assert [each.new for each in successions([*again.earlier, other, again], [round_])] == [other]


@pytest.mark.parametrize(
    ("lines", "is_known"),
    [
        ("partition w1 m1,m2,m3 both", True),
        ("key period 60; check; managers away", True),
        ("key period 60; check; partition w1 m1,m2,m3 both", False),
    ],
)
def test_peers_learn_of_a_restart_unless_the_gossip_key_may_rotate(lines, is_known):
    model, task = round_of(f"service create sc --mode=global; {lines}").model, replace(FIRST, owner="sc")
    assert (must_know(model, "w1", task), must_know(model, "w2", task)) == (True, is_known)
