"""The model of role changes, restores and upgrades, without a lab."""

from functools import reduce

import pytest
from tests.explore import plan as plans
from tests.explore.model.causes import Life, Step, of_commands
from tests.explore.model.excuses import Harm, Path, opened_by
from tests.explore.model.state import Inapplicable, Model, Setup

OPENING = "network create n1; service create sa --network=name=n1; service create sb; check"
RESTORE = "managers away; swarm restore m1"


def model_after(lines, **setup):
    return reduce(plans.after, f"{OPENING}; {lines}".split("; "), Model(Setup(esp=True, **setup)))


def test_restore_undoes_all_but_encryption():
    edits = "network encrypt n1; network update n1 --policy=enforce; service rm sb; service create sc"
    model = model_after(f"swarm backup; {edits}; check; {RESTORE}")
    assert (model.networks["n1"].encrypted, model.networks["n1"].policy) == (True, "off")
    assert (set(model.services), model.changes.replaced) == ({"sa", "sb"}, {"sb", "sc"})


def test_restore_that_keeps_workers_excuses_only_encrypted_tunnels():
    model = model_after("swarm backup; managers away")
    steps = [
        Step(0, 0, model),
        Step(1, 2, plans.after(model, line := "swarm restore m1 --keep-workers"), line),
    ]
    (excuse,) = (each for each in opened_by(of_commands(steps), 5, 1) if Harm.LOSS in each.row.harm)
    one, other = Life("a", "sa", "w1"), Life("b", "sa", "w2")
    paths = Path(one, other, "", "n1", True), Path(one, other, "", "n1"), Path(one, one, "", "n1", True)
    assert list(map(excuse.covers, paths)) == [True, False, False]


@pytest.mark.parametrize(
    ("previous", "lines", "refused"),
    [
        (False, "swarm backup; root rotate; managers away", "swarm restore m1"),
        (False, "swarm backup; node rejoin w1 leave; managers away", "swarm restore m1"),
        (False, "node promote w1", "kill w1 worker"),
        (True, "settle", "upgrade w1 worker"),
        (True, "upgrade m1 manager; start m1 manager", "node rejoin w1 return"),
    ],
)
def test_plans_follow_the_manuals_procedures(previous, lines, refused):
    model = model_after(lines, previous=previous)
    with pytest.raises(Inapplicable):
        plans.after(model, refused)


def test_seed_on_the_previous_release_upgrades_every_daemon():
    plan = plans.draw(22, Setup(3, previous=True), 1)
    assert sum(each.startswith("upgrade") for each in plan.lines) == 6
