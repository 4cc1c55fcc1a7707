"""What seeds and fixed plans cover, without a lab."""

from collections import Counter
from pathlib import Path

import pytest
from tests.explore import plan as plans
from tests.explore import sick_drills, workload
from tests.explore.actions.action import ACTIONS
from tests.explore.costs import cost_s
from tests.explore.model.interludes import split_interlude
from tests.explore.model.state import Model, Setup
from tests.explore.plan import CHECK, Plan


def verbs(plan):
    return {plans.split(line)[0].verb for line in plan.lines if line != CHECK}


def twenty_minutes(first):
    """Yield each line of that many seeds, with the state at the last check and the state before the line."""
    left_s = 1200
    for seed in range(first, first + 100):
        plan = plans.draw(seed, Setup(1 if seed % 2 else 3), 12)
        checked = model = Model(plan.setup)
        for line in plan.lines:
            verb, words = (CHECK, ()) if line == CHECK else (plans.split(line)[0].verb, plans.split(line)[1])
            if (left_s := left_s - cost_s(verb, *words)) < 0:
                return
            yield verb, words, checked, model
            model = plans.after(model, line)
            checked = model if line == CHECK else checked


def measure(runs):
    """Return the means of several runs. A fault meets only services that ran before it, and are kept."""
    counts = Counter()
    for run in range(runs):
        lines = list(twenty_minutes(100 * run))
        counts["verbs"] += len({verb for verb, *_ in lines})
        for verb, words, checked, model in lines:
            if verb != CHECK:
                counts["failures without a leader"] += verb == "task fail"
                meets_fault = bool(model.faults or split_interlude(words)[1])
                counts["changes during faults"] += meets_fault and not ACTIONS[verb].is_fault
            elif model.changes.faults:
                counts["faulty rounds"] += 1
                for need in (workload.called, workload.published, workload.guarded):
                    counts[need.__name__] += bool(set(need(checked)) - model.changes.replaced)
    return {name: count / runs for name, count in counts.items()}


@pytest.mark.extended
@pytest.mark.timeout(1800)  # it only computes, at a lower priority than the labs beside it
def test_faults_meet_replicated_services_under_traffic():
    means = measure(12)  # the means of three runs vary by a tenth
    assert means["faulty rounds"] > 33
    assert means["changes during faults"] > 125
    assert means["failures without a leader"] > 4
    assert means["verbs"] > 44
    assert min(means["called"], means["published"]) > 0.75 * means["faulty rounds"]
    assert means["guarded"] > 0.4 * means["faulty rounds"]


def test_seeds_use_every_action_whatever_the_weights(monkeypatch):
    setups = [Setup(), Setup(3, esp=True), Setup(3, worker_count=5, soak=True), Setup(engine=True)]
    setups += Setup(esp=True, router=True), Setup(previous=True), Setup(disks=True)
    unused = set(ACTIONS)
    monkeypatch.setattr(sick_drills, "choose", lambda _, model: sick_drills.DRILLS * model.setup.disks)
    for seed, setup in enumerate(setups * 50):
        for verb, action in ACTIONS.items():
            monkeypatch.setattr(type(action), "weight", action.weight and (50 if verb in unused else 1))
        if not (unused := unused - verbs(plans.draw(seed, setup, 4))):
            break
    assert unused == set()


def test_most_seeds_of_every_kind_have_busy_hosts():
    for step in (1, 2, 3, 7, 11):  # the periods of the other settings
        sizes = [plans.draw_busy(seed, Setup()) for seed in range(0, 300 * step, step)]
        assert 0.1 < sizes.count(0) / len(sizes) < 0.3
        assert max(sizes) >= 30_000


def test_a_seed_has_one_plan_which_survives_as_text():
    plan = plans.draw(0, Setup(esp=True), 12)
    assert Plan.parse(str(plan).replace("\n", "  # a remark\r\n")) == plan == plans.draw(0, plan.setup, 12)


def test_fixed_plans_are_valid_and_use_every_action():
    fixed = [Plan.parse(each.read_text()) for each in Path(__file__).with_name("plans").glob("*.txt")]
    for each in fixed:
        each.validate()
    assert set(ACTIONS).difference(*map(verbs, fixed)) == set()
