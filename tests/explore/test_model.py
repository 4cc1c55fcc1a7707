"""The explorer's own logic, without a lab."""

import socket
import struct
import subprocess
import sys
from dataclasses import replace
from pathlib import Path

import pytest
from tests.explore import plan as plans
from tests.explore.driver.journal import Journal
from tests.explore.driver.prober import SECRET
from tests.explore.driver.wire import Wire
from tests.explore.model.access import may_enter
from tests.explore.model.history import Round, Step, mtu_range
from tests.explore.model.slots import (
    Run,
    Slot,
    eviction_mistake,
    forbidden_overlaps,
    running_during_silence,
    serves_throughout,
    successions,
)
from tests.explore.model.state import Endpoint, Model, Network, Placement, Port, Setup
from tests.explore.plan import CHECK, Plan
from tests.explore.shrink import shrink
from tests.support.waiting import eventually


def steps_of(*lines, managers=1):
    """Return the steps of a round in which only `wait` takes time."""
    steps = [Step(0, 0, Model(Setup(managers)))]
    for line in lines:
        now = steps[-1].performed
        wait_s = float(line.split()[1]) if line.startswith("wait") else 0
        steps.append(Step(now, now + wait_s, plans.after(steps[-1].model, line)))
    return steps


def test_model_and_plans_use_no_code_of_the_product():
    modules = ", ".join(f"tests.explore.{e}" for e in ("plan", "model.routes", "model.names", "model.copies"))
    program = f"import sys, {modules}; print(*(each for each in sys.modules if each.startswith('swarmnet')))"
    root = Path(__file__).parents[2]
    assert subprocess.check_output([sys.executable, "-c", program], cwd=root, text=True).split() == []


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("# nothing", "a plan begins with"),
        ("labb", "a plan begins with"),
        ("lab\nkill w9 worker", "`kill w9 worker`.*faults.py"),
        ("lab\nservice create sa --network=n1", "`service create sa --network=n1`.*services.py"),
        ("lab manager=1", "cannot read"),
        ("lab\nkil w1 worker", "unknown action in `kil w1 worker`"),
        ("lab\nkill w1", "wrong arguments in `kill w1`"),
        ("lab\nservice rm sa", "refuses `service rm sa`"),
    ],
)
def test_mistake_in_a_plan_is_named(text, message):
    with pytest.raises(ValueError, match=message):
        Plan.parse(text).validate()


@pytest.mark.parametrize(
    ("managers", "lines", "at_risk"),
    [
        (1, ["kill w1 worker", "wait 5", "start w1 worker"], set()),
        (1, ["kill w1 worker", "wait 12", "start w1 worker"], {"w1"}),
        (1, ["restart w1 kill", "wait 60", "start w1 worker"], {"w1"}),
        (1, ["restart w1 stop", "wait 60", "start w1 worker"], set()),
        (1, ["restart w1 stop", "wait 200", "start w1 worker"], {"w1"}),
        (1, ["kill m1 manager", "restart w1 stop", "wait 60", "start w1 worker"], {"w1"}),
        (1, ["partition w2 m1 both", "wait 6", "heal"], {"w2"}),
        (1, ["partition w2 w1 both", "wait 30", "heal"], set()),
        (1, ["partition m1 w1,w2 both", "wait 30", "heal"], set()),
        (3, ["partition m1 m2,m3,w1,w2,w3 both", "wait 30", "heal"], set()),
        (3, ["kill m1 manager", "wait 30", "start m1 manager"], set()),
    ],
)
def test_only_a_long_silence_excuses_a_workers_tasks(managers, lines, at_risk):
    assert Round(steps_of(*lines, managers=managers), Placement(), Placement()).at_risk == at_risk


@pytest.mark.parametrize(
    ("change", "ended", "excused"),
    [
        ("--allow-from-add=sb", 1, False),
        ("--replicas=2", 1, True),
        ("--replicas=2", 2, False),
        ("--force", 3, True),
    ],
)
def test_an_update_excuses_only_the_tasks_that_it_replaces(change, ended, excused):
    steps = steps_of("service create sa --replicas=3", CHECK, f"service update sa {change}")
    tasks = tuple(Endpoint(f"id{slot}", f"sa.{slot}", "sa", "w1", {}) for slot in (1, 2, 3))
    assert (not Round(steps[2:], Placement(tasks), Placement(tasks[ended:])).lost_without_cause()) == excused


VOLUME = "--mount=source=data,target=/srv"
MOVABLE = "--stateful=false"
ON_W1 = "--constraint=node.hostname==w1"
SILENCE = "partition w1 m1 both", "wait 30", "heal"
ISOLATION = "partition m1 w1,w2 both", "wait 30", "heal"
REBOOT = "power-off w1", "boot w1"


def rounds_of(creation, lines, alive=("old",)):
    """Return a round that starts the task `old` on w1, and one with the lines, which ends with `new`."""
    steps, name = steps_of(creation, "wait 1", CHECK, *lines), creation.split()[2]
    old, new = (Placement((Endpoint(each, f"{name}.1", name, "w1", {}),)) for each in ("old", "new"))
    second = Round(steps[3:], old, new, alive_before=frozenset(alive), marked_down=frozenset(["w1"]))
    return [Round(steps[:3], Placement(), old), second]


def runs_of(name, host):
    old = Run("old", Slot(name, 1, "1"), "w1", "w1", 0, ("old",))
    return old, Run("new", old.slot, host, host, 99, ("new",), beside=(old,))


@pytest.mark.parametrize(
    ("options", "lines", "excused"),
    [
        ("", SILENCE, True),
        ("", ISOLATION, False),
        (ON_W1, SILENCE, False),
        ("--mode=global", SILENCE, False),
        ("--stateful", SILENCE, False),
        ("--stateful", REBOOT, True),
        (VOLUME, SILENCE, False),
        (f"{VOLUME} {MOVABLE}", SILENCE, True),
        ("--store=shared1", SILENCE, False),
        ("--store=shared1", ("partition w1 m1,w2 both", "wait 30", "heal"), True),
        ("", ("power-off m1", "wait 30", "boot m1"), False),
    ],
)
def test_silence_excuses_only_a_task_that_can_be_replaced(options, lines, excused):
    assert (not rounds_of(f"service create sa {options}", lines)[-1].lost_without_cause()) == excused


@pytest.mark.parametrize(
    ("options", "lines", "excused"),
    [
        ("", ["service update sa --force"], False),
        ("", ["node maintain w1"], False),
        ("", ["service exclude sa w1"], False),
        ("", SILENCE, False),
        ("", ["node rejoin w1 evict"], False),
        ("", ["node retire w1 sa drain empty"], True),
        (MOVABLE, ["service update sa --force"], False),
        (MOVABLE, REBOOT, False),
        (MOVABLE, ISOLATION, False),
        (MOVABLE, ["node maintain w2"], False),
        (MOVABLE, ["wait 100", "node maintain w1"], False),
        (MOVABLE, ["node maintain w1"], True),
        (MOVABLE, ["service evict sa w1 label"], True),
        (MOVABLE, ["service evict sa w2 label"], False),
        (MOVABLE, ["service update sa --constraint-add=node.hostname!=w1"], True),
        (MOVABLE, SILENCE, True),
        (MOVABLE, ["node rejoin w1 evict"], True),
        ("--stateful", SILENCE, False),
        ("--stateful", ["node maintain w1 --force"], False),
        ("--stateful", ["node rejoin w1 evict"], False),
        ("--stateful", ["node rejoin w1 return"], False),
        ("", ["shutdown w1", "wait 30", "boot w1"], False),
        ("", ["power-off w1", "wait 30", "boot w1"], False),
        (MOVABLE, ["shutdown w1", "wait 30", "boot w1"], True),
        (MOVABLE, ["power-off w1", "wait 30", "boot w1"], True),
        ("--replicas=2", ["shutdown w1", "wait 30", "boot w1"], True),
    ],
)
def test_a_slot_leaves_its_data_only_after_a_cause_on_that_node(options, lines, excused):
    (move,) = successions(runs_of("sa", "w2"), rounds_of(f"service create sa {VOLUME} {options}", lines))
    assert (move.leaves_data, move.may_move()) == (True, excused)


@pytest.mark.parametrize(
    ("options", "host", "excused"),
    [
        ("", "w1", False),
        ("", "w2", True),
        ("--update-order=start-first", "w1", True),
        ("--stateful", "w2", False),
    ],
)
def test_overlap_needs_start_first_or_another_node_and_no_stateful_slot(options, host, excused):
    round_ = rounds_of(f"service create sa {options}", SILENCE)[-1]
    assert (not forbidden_overlaps(round_, runs_of("sa", host)[1])) == excused


@pytest.mark.parametrize(
    ("options", "lines", "alive", "excused"),
    [
        ("", SILENCE, ["old"], True),
        ("", ISOLATION, ["old"], False),
        (ON_W1, SILENCE, ["old"], False),
        (ON_W1, REBOOT, ["old"], True),
        (ON_W1, REBOOT, [], False),
    ],
)
def test_a_job_runs_again_only_if_it_was_replaced_or_interrupted(options, lines, alive, excused):
    rounds = rounds_of(f"job create ja --mode=replicated-job {options}", lines, alive)
    assert [each.may_repeat_job() for each in successions(runs_of("ja", "w1"), rounds)] == [excused]


@pytest.mark.parametrize(
    ("options", "counts"),
    [("", [3, 3]), (VOLUME, [3, 1]), ("--stateful", [2, 1]), ("--mode=global", [2, 1])],
)
def test_silent_tasks_count_only_through_their_stand_ins(options, counts):
    model = steps_of(f"service create sa --replicas=3 {options}")[-1].model
    service, hosts = model.services["sa"], model.setup.workers
    assert [running_during_silence(model, service, hosts, each) for each in ({"w1"}, {"w1", "w2"})] == counts


@pytest.mark.parametrize(
    ("options", "overlaps", "other_slots", "allowed"),
    [
        ("", False, 0, True),
        ("", True, 0, False),
        ("--update-order=start-first", False, 0, False),
        ("--update-order=start-first", True, 0, True),
        ("--replicas=3", False, 2, True),
        ("--replicas=3", False, 1, False),
        ("--replicas=3 --update-parallelism=0", False, 1, True),
        ("--replicas=3 --update-parallelism=0", False, 0, False),
        ("--replicas=7", False, 5, False),
        ("--replicas=8", False, 6, True),
        ("--replicas=8", False, 5, False),
        ("--replicas=8 --update-parallelism=3", False, 5, True),
        ("--replicas=8 --stateful", False, 6, False),
    ],
)
def test_eviction_follows_the_update_settings_and_keeps_a_task(options, overlaps, other_slots, allowed):
    service = steps_of(f"service create sa {options}")[-1].model.services["sa"]
    run = replace(runs_of("sa", "w2")[overlaps], other_slots=other_slots)
    assert (not eviction_mistake(service, run)) == allowed


@pytest.mark.parametrize(
    ("options", "hosts", "promised"),
    [
        ("--check-port", ["w1"], [False, False]),
        ("--check-port --update-order=start-first", ["w1"], [True, False]),
        ("--check-port --replicas=2", ["w1", "w1"], [True, False]),
        ("--check-port --replicas=2", ["w1", "w2"], [True, True]),
        ("--replicas=2", ["w1", "w2"], [False, False]),
        ("--mode=global", ["w1", "w2"], [True, True]),
    ],
)
def test_no_request_may_fail_while_another_task_can_serve(options, hosts, promised):
    service = steps_of(f"service create sa {options}")[-1].model.services["sa"]
    assert [serves_throughout(service, hosts, "w1", moves=each) for each in (True, False)] == promised


def test_journal_records_an_overlap_only_while_the_earlier_process_lives(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)  # a socket's path is limited
    journal = Journal(Path("journal"))

    def start(task):
        sock = socket.socket(socket.AF_UNIX)
        sock.connect("journal/socket")
        sock.sendall(f"{task} sa 1 1 w1 id\n".encode())
        eventually(lambda: task in [each.task for each in journal.runs()])
        return sock

    start("a").close()
    with start("b"), start("c"):
        assert [[one.task for one in each.beside] for each in journal.runs()] == [[], [], ["b"]]
    assert journal.alive() == []


def test_mtu_may_follow_only_an_active_host_and_only_for_a_while():
    dip = "narrow w2 1300", "wait 5", "heal"
    drained = steps_of("node update w2 --availability=drain", *dip)
    assert mtu_range(steps_of(*dip), Network(), "w1") == range(1250, 1451)
    assert mtu_range(steps_of(*dip, "wait 200"), Network(), "w1") == range(1450, 1451)
    assert (mtu_range(drained, Network(), "w1")[0], mtu_range(drained, Network(), "w2")[0]) == (1450, 1250)


@pytest.mark.parametrize(("source", "admitted"), [("10.133.0.16/28", False), ("10.133.0.93", True)])
def test_a_ports_sources_see_a_task_at_its_hosts_new_address(source, admitted):
    model = plans.after(Model(Setup(managers=3, soak=True)), "readdress w3")
    client = Endpoint("a1", "sa.1", "sa", "w3", {})
    assert may_enter(model, "sb", Port(source=source), client, "w1") is admitted


def test_shrinking_keeps_only_the_lines_that_the_failure_needs():
    start = plans.draw(3, Setup(), 6)
    needed = "kill w1 worker", "partition w2 m1 both"
    plan = Plan(start.setup, (*start.lines, needed[0], "wait 2", needed[1], CHECK))
    shortest = shrink(plan, "", lambda each: each if set(needed) <= set(each.lines) else None, lambda: True)
    assert shortest.lines == (*needed, CHECK)


def packet(protocol, payload):
    return bytes([0x45, *bytes(8), protocol, 0, 0, 10, 133, 0, 21, 10, 133, 0, 22]) + payload


def udp(port, payload):
    return packet(17, struct.pack("!4H", 50000, port, 0, 0) + payload)


ESP = b"spi1seq1" + b"same  iv"


@pytest.mark.parametrize(
    ("packets", "problem"),
    [
        ([udp(4789, SECRET)], "plaintext"),
        ([udp(20001, b"\x08\0\0\0any frame")], "plaintext"),
        ([packet(50, ESP + b"one"), udp(4500, ESP + b"two")], "IV"),
        ([packet(50, ESP + b"one"), packet(50, ESP + b"one"), udp(8080, SECRET), udp(4789, b"open")], ""),
        ([udp(20001, b"a reply to a router")], ""),
    ],
)
def test_capture_finds_plaintext_and_repeated_ivs(packets, problem):
    wire = Wire()
    for each in packets:
        wire.inspect(each)
    assert [each.split()[0] for each in wire.problems] == [problem] * bool(problem)
