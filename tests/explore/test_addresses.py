"""The model of fixed addresses, without a lab."""

from dataclasses import replace

import pytest
from tests.explore import plan as plans
from tests.explore.model.causes import Life, Step
from tests.explore.model.handovers import Handovers, Sighting, misassignments
from tests.explore.model.history import Round
from tests.explore.model.judge import Result
from tests.explore.model.routes import ToEndpoint, ToVirtualIp
from tests.explore.model.state import Endpoint, Inapplicable, Model, Placement, Setup
from tests.explore.model.transitions import Choices, Times

FIXED = "10.51.0.66"
OPENING = (
    "network create n1 --subnet=10.51.0.0/24 --ip-range=10.51.0.64/27",
    f"service create sa --network=name=n1,ip={FIXED}",
    "service create sb --network=name=n1,ip=10.51.0.254",
    "check",
)
SERVER = Endpoint("old", "sa.1", "sa", "w1", {"n1": [FIXED]})
CLIENT = Endpoint("b1", "sb.1", "sb", "w3", {"n1": ["10.51.0.254"]})
OLD = Life("old", "sa", "w1", frozenset([FIXED]), wanted=25, alive=55, gone=55)
NEW = Life("new", "sa", "w2", frozenset([FIXED]), created=25, serving=26)
LOST = "pause w1 worker; wait 40; resume w1 worker"


def round_of(lines, new=NEW):
    """Return a round whose first line is at second 10."""
    model = Model(Setup(3))
    for line in OPENING:
        model = plans.after(model, line)
    steps = [Step(0, 0, model)]
    for line in f"wait 10; {lines}; wait 60".split("; "):
        now, wait_s = steps[-1].performed, float(line[5:]) if line.startswith("wait") else 0
        steps.append(Step(now, now + wait_s, plans.after(steps[-1].model, line), line))
    placements = (Placement((each, CLIENT)) for each in (SERVER, replace(SERVER, id="new", host="w2")))
    lives = {"old": OLD, "new": new}
    return Round(steps, *placements, lives, marked_down=frozenset(["w1"]), applied=steps[-1].performed)


@pytest.mark.parametrize(
    "lines",
    [
        "service update sa --replicas=2",
        "service roll sa",
        "service update sb --replicas=0; check; service create sc --network=name=n1,ip=10.51.0.254",
        "service create sc --network=name=n1,ip=10.51.0.70",
        "service update sa --network-rm=n1; check; service rollback sa",
    ],
)
def test_plans_fix_only_free_addresses_for_single_tasks(lines):
    with pytest.raises(Inapplicable):
        round_of(lines)


@pytest.mark.parametrize(
    ("answers", "wrong_at"),
    [
        ({20: "old", 26: None, 27: "old", 28: "new", 52: "new"}, []),
        ({27: "new", 28: "old"}, [28]),
        ({26: "stranger"}, [26]),
        ({40: None, 52: "old"}, [40, 52]),
    ],
)
def test_only_the_current_task_may_answer(answers, wrong_at):
    route = ToEndpoint(source=CLIENT, address=FIXED, port=80, protocol="tcp", servers=(SERVER,), network="n1")
    results = [Result(route, at, at + 0.1, each and f"{each} 80") for at, each in answers.items()]
    assert [each.sent for each, _ in Handovers(round_of(LOST)).mistakes(results)] == wrong_at


@pytest.mark.parametrize(
    ("lines", "user", "at", "count"),
    [
        (LOST, "sa", 30, 0),
        ("service update sa --replicas=0", "a container", 30, 1),
        ("service rm sa", "sb", 5, 1),
        ("service rm sa", "sb", 30, 0),
    ],
)
def test_address_is_reserved_while_the_service_has_it(lines, user, at, count):
    assert len(list(misassignments(round_of(lines), [Sighting(FIXED, user, at, at + 1)]))) == count


@pytest.mark.parametrize(("sent", "is_wrong"), [(24.5, False), (25.4, True)])
def test_only_a_connection_to_the_predecessor_may_reach_an_unchecked_task(sent, is_wrong):
    route = ToVirtualIp(source=CLIENT, address="10.51.0.64", port=80, protocol="tcp", servers=(SERVER,))
    result = Result(replace(route, network="n1", service="sa"), sent, 25.5, "new 80")
    choices = Choices(round_of(LOST, replace(NEW, checks_port=True)), {"new": Times(unchecked=26)})
    assert bool(list(choices.mistakes(result))) == is_wrong


def test_successor_must_have_the_address():
    assert list(misassignments(round_of(LOST, replace(NEW, addresses=frozenset(["10.51.0.70"]))), []))


@pytest.mark.parametrize(("retired", "is_wrong"), [(24, False), (12, True)])
def test_dead_hosts_task_can_be_chosen_until_the_managers_retire_it(retired, is_wrong):
    route = ToVirtualIp(source=CLIENT, address="10.51.0.64", port=80, protocol="tcp", servers=(SERVER,))
    result = Result(replace(route, network="n1", service="sa"), 22.5, 25.5, "new 80")
    round_ = round_of(LOST, replace(NEW, checks_port=True))
    round_.lives["old"] = replace(round_.lives["old"], gone=10, retired=retired)
    assert bool(list(Choices(round_, {"new": Times(unchecked=26)}).mistakes(result))) == is_wrong
