"""The model of volumes, without a lab."""

from dataclasses import replace

import pytest
from tests.explore import plan as plans
from tests.explore.actions.services import mount
from tests.explore.driver.volumes import names, offers
from tests.explore.model import copies
from tests.explore.model.slots import Run, Slot
from tests.explore.model.state import Inapplicable
from tests.explore.test_model import ON_W1, rounds_of, steps_of

from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.orchestrator.slots.volumes.copies import Copy
from swarmnet.core.orchestrator.slots.volumes.homes import SlotName
from swarmnet.core.orchestrator.slots.volumes.outcomes import await_choice, await_reports

DATA = mount("d")
DATABASE = f"{DATA} --stateful"
OLD = Run("old", Slot("sa", 1, "1"), "w1", "w1", 0, ("old",), volume="d")
NEW = Run("new", Slot("sb", 2, "1"), "w1", "w1", 99, ("old", "new"), volume="d", sharers=(OLD,))


@pytest.mark.parametrize(
    ("lines", "is_bound"),
    [
        (f"service rm sa; service create sb {DATA}", True),
        (f"service rm sa; service create sb {DATA} --replicas=2", False),
        (f"service rm sa; service create sb {DATABASE} --constraint=node.hostname!=w1", False),
        (f"service rm sa; kill w1 worker; service create sb {DATA} --stateful=false", False),
        (f"service rm sa; kill w1 worker; service create sb {DATA}", True),
        (f"service rm sa; kill w1 worker; service create sb {DATABASE}", True),
        (f"kill w1 worker; service create sb {DATA},readonly", True),
        (f"service update sa --replicas=0; service create sb {DATA},readonly", True),
    ],
)
def test_new_slot_must_find_the_copy_unless_it_may_start_elsewhere(lines, is_bound):
    round_ = rounds_of(f"service create sa {DATABASE}", lines.split("; "))[-1]
    assert copies.required_hosts(round_, NEW, [OLD]) == ({"w1"} if is_bound else set())


def test_single_replicas_of_one_stack_file_get_one_copy():
    entry = f"--network=name=n1 {DATA}"
    round_ = rounds_of("network create n1", [f"stack deploy x {entry} y {entry}"])[-1]
    first, second = (Slot(name, each.serial, "1") for name, each in round_.model.services.items())
    assert copies.required_hosts(round_, replace(NEW, slot=second), [replace(OLD, slot=first)]) == {"w1"}


@pytest.mark.parametrize(("lines", "twins"), [([], []), (["service rm sa"], [OLD])])
def test_second_writer_is_deliberate_only_while_both_services_exist(lines, twins):
    rounds = rounds_of(f"service create sa {DATA} {ON_W1}", [*lines, f"service create sb {DATABASE} {ON_W1}"])
    assert copies.twins(rounds[-1], NEW, [OLD]) == twins


def test_copy_keeps_the_writes_of_earlier_services():
    assert [copies.lacks_data(each, OLD) for each in (NEW, replace(NEW, writers=("new",)))] == [False, True]


def test_copy_is_left_behind_until_it_is_used():
    rounds, moved = rounds_of(f"service create sa {DATA}", []), replace(NEW, slot=OLD.slot, host="w2")
    assert copies.left_behind([OLD, moved], rounds) == {("w1", "d"): OLD}
    assert copies.left_behind([OLD, moved, NEW], rounds) == {}


def test_restart_on_a_cut_off_node_does_not_move_the_slot_back():
    rounds = rounds_of(f"service create sa {DATA}", [])
    moved = replace(NEW, slot=OLD.slot, host="w2")
    restarted = replace(OLD, started=100, earlier=(OLD,))
    assert copies.left_behind([OLD, moved, restarted], rounds) == {("w1", "d"): restarted}


@pytest.mark.parametrize(
    ("lines", "refused"),
    [
        ("check", "service update sa --replicas=4"),
        ("node promote w1", "settle"),
        (f"service rm sa; service create sb {mount('e')}", "node update w1 --availability=drain"),
        ("service rm sa; service create sb --store=bind1", "node update w1 --availability=drain"),
        ("service create sb --store=bind1 --replicas=2", "service update sb --replicas=1"),
        ("service update sa --replicas=2", "node promote w1"),
        ("service rm sa; node update w1 --availability=drain", f"service create sb {DATABASE}"),
        ("node retire w1 sa remove empty; check; service rm sa", f"service create sb {DATABASE}"),
        ("swarm backup; service update sa --replicas=0; managers away; swarm restore m1", "check"),
    ],
)
def test_plans_await_no_task_that_may_wait_for_good(lines, refused):
    model = steps_of(f"service create sa {DATABASE}", *lines.split("; "))[-1].model
    with pytest.raises(Inapplicable):
        plans.after(model, refused)


def test_node_that_has_not_reported_is_not_taken_for_a_copy_to_choose():
    slot = SlotName("db", 1)
    nodes = [types.Node(meta=types.Meta(id=each), hostname=each) for each in ("w1", "w2")]
    both = [Copy("d", node, (), set(), ()) for node in nodes]
    early = await_reports(slot, nodes[1:], both[:1]).reason
    assert names(early, "volume choose", "w1", "w2")
    assert offers(early) == "d on w1"
    assert offers(await_choice(slot, both).reason) == "d on w1, w2"
