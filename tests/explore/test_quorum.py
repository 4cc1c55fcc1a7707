"""The model of drains and updates of stateful services, without a lab."""

from dataclasses import replace
from math import inf

import pytest
from tests.explore.model.quorum import early_stops, most_empty_slots, remainder
from tests.explore.model.slots import Run, Slot
from tests.explore.test_model import ON_W1, VOLUME, rounds_of, runs_of, steps_of

PINNED = f"--stateful {VOLUME}"


@pytest.mark.parametrize(
    ("options", "hosts", "barred", "silent", "expected"),
    [
        (PINNED, "m1 w1 w2", "w1", "", (2, 0)),
        (PINNED, "m1 w1 w1", "w1", "", (1, 0)),
        (PINNED, "m1 w1 w1", "m1 w1", "", (0, 2)),
        (f"{PINNED} --update-parallelism=2", "m1 w1 w1", "m1 w1", "", (0, 1)),
        (PINNED, "m1 w1 w2", "w1 w2", "", (1, 1)),
        (PINNED, "w1 w2 w2", "w1", "w2", (0, 1)),
        (f"{PINNED} --update-parallelism=2", "m1 w1 w2", "w1", "w2", (1, 0)),
        (f"{PINNED} --update-parallelism=0", "w1 w1 w1", "w1", "", (0, 0)),
        ("--stateful", "m1 w1 w2", "w1 w2", "", (3, 0)),
        (f"--stateful {ON_W1}", "w1 w1 w1", "w1", "", (0, 0)),
        (ON_W1, "w1 w1 w1", "w1", "", (0, 0)),
    ],
)
def test_drain_holds_the_stateful_tasks_beyond_the_parallelism(options, hosts, barred, silent, expected):
    model = steps_of(f"service create sa --replicas=3 {options}")[-1].model
    assert remainder(model, model.services["sa"], hosts.split(), barred.split(), silent) == expected


@pytest.mark.parametrize(
    ("line", "most"),
    [
        ("node maintain w1", 1),
        ("service update sa --force", 1),
        ("node maintain w1 --force", inf),
        ("service update sa --replicas=4", inf),
        ("kill m1 manager", 1),
        ("power-off w1", inf),
        ("task crash sa 0", inf),
    ],
)
def test_drains_and_updates_share_one_limit(line, most):
    round_ = rounds_of("service create sa --replicas=3 --stateful", [line])[-1]
    assert most_empty_slots(round_, runs_of("sa", "w1")[1]) == most


@pytest.mark.parametrize(("ended", "mistakes"), [(1, 2), (4, 1), (8, 0)])
def test_stateful_task_outlasts_the_others_and_the_start_of_their_replacements(ended, mistakes):
    model = steps_of("service create sa", "service create sb --stateful")[-1].model
    app, database = (Run(each, Slot(each, 1, "1"), "w1", "w1", 0) for each in model.services)
    later = [replace(app, host="w2", started=3)]
    assert len(list(early_stops(model, [app, database], later, {app: 2, database: ended}))) == mistakes
