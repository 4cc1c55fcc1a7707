"""The table of excuses, without a lab. Each round begins at second 0, and its first line at second 10."""

import ast
import re
import socket
from collections import Counter
from dataclasses import replace
from math import inf
from pathlib import Path

import pytest
from tests.explore import plan as plans
from tests.explore.driver import prober
from tests.explore.driver.starvation import Starvation
from tests.explore.model import shares
from tests.explore.model.causes import Cause, Change, Life, Step
from tests.explore.model.excuses import TABLE, Pace
from tests.explore.model.exemptions import EXEMPTIONS
from tests.explore.model.history import Round, mtu_range
from tests.explore.model.interludes import given_up_at
from tests.explore.model.judge import Judge, Reading, Result, is_informed, unreported_losses
from tests.explore.model.lossy_links import excess_losses
from tests.explore.model.names import Reply, all_lookups
from tests.explore.model.routes import all_routes
from tests.explore.model.state import ATTACHED, OUTSIDE, Endpoint, Kind, Model, Network, Placement, Setup

PORT = "published={},protocol=tcp,target=80,mode={},client-address=default,from=any,host-ip=any"
OPENING = (
    "network create ingress --ingress",
    "network create n1 --opt=policy=enforce",
    "service create sa --network=name=n1 --replicas=2 --allow-from=sb",
    f"service update sa --publish-add={PORT.format(8080, 'ingress')}",
    "service create sb --network=name=n1",
    "check",
)
ON_W1, ON_W2, VIRTUAL = "10.0.0.1", "10.0.0.2", "10.0.0.8"
FIRST = Endpoint("a1", "sa.1", "sa", "w1", {"n1": [ON_W1]})
SECOND = Endpoint("a2", "sa.2", "sa", "w2", {"n1": [ON_W2]})
CLIENT = Endpoint("b1", "sb.1", "sb", "w3", {"n1": ["10.0.0.3"]})
PLACEMENT = Placement(
    (FIRST, SECOND, CLIENT),
    {"sa": {"n1": [VIRTUAL]}, "sb": {"n1": ["10.0.0.9"]}},
    (Endpoint(OUTSIDE, OUTSIDE, "", OUTSIDE, {"": ["10.133.0.31"]}),),
)
ENDED = Life("a1", "sa", "w1", frozenset([ON_W1]), wanted=10, alive=12, gone=12)
CUT = "partition w1 w3 both; wait 40; heal"
OFF = "power-off w1; wait 40; boot w1"


def round_of(lines, *lives, heartbeat_s=5, **fields):
    model = Model(Setup(3, heartbeat_s=heartbeat_s, disks=True))
    for line in OPENING:
        model = plans.after(model, line)
    steps = [Step(0, 0, model)]
    for line in f"wait 10; {lines}; wait 60".split("; "):
        now, wait_s = steps[-1].performed, float(line[5:]) if line.startswith("wait") else 0
        steps.append(Step(now, now + wait_s, plans.after(steps[-1].model, line), line))
    after = replace(PLACEMENT, endpoints=PLACEMENT.endpoints[ENDED in lives :])
    return Round(steps, PLACEMENT, after, {e.id: e for e in lives}, applied=steps[-1].performed, **fields)


def connect(round_, address, at, reply=None):
    routes = all_routes(round_.models[0], PLACEMENT)
    result = Result(
        next(e for e in routes if (e.source, e.address) == (CLIENT, address)), at, at + 0.1, reply
    )
    return result, Judge(round_).rule(result)


def accepts(round_, address, at, reply=None):
    return not connect(round_, address, at, reply)[1].mistake


def test_every_cause_has_a_row_and_every_row_a_page():
    assert {one for each in TABLE for one in each.causes} == {*Kind, *Change}
    for file, _, anchor in (each.page.partition("#") for each in TABLE):
        titles = re.findall(r"(?m)^#+ (.*)", (Path(__file__).parents[2] / "docs" / file).read_text())
        assert anchor in ["", *(each.lower().replace(" ", "-") for each in titles)], file


def test_every_function_that_consults_faults_is_listed_or_excuses_nothing():
    excuse_nothing = {
        "invariants.cluster.restores_return_to_the_backup",
        "invariants.evidence.rulings",
        "model.causes.of_faults",
        "model.history.faults",
        "model.interludes.expect",
        "model.restarts._are_separated",
        "model.restarts._runs",
        "model.volumes._require_place",
        "model.volumes.follow",
    }
    files = (each for part in ("model", "invariants") for each in Path(__file__).with_name(part).glob("*.py"))
    functions = [
        (f"{file.parent.name}.{file.stem}.{node.name}", node)
        for file in files
        if file.stem != "state"  # it follows the plan, and judges nothing
        for node in ast.walk(ast.parse(file.read_text()))
        if isinstance(node, ast.FunctionDef)
    ]
    consulting = {
        name
        for name, function in functions
        for node in ast.walk(function)
        if getattr(node, "attr", "") in ("faults", "faulty", "restores", "overload", "may_be_down_from")
    }
    assert consulting - EXEMPTIONS.keys() == excuse_nothing
    assert EXEMPTIONS.keys() <= {name for name, _ in functions}


def test_blocked_esp_excuses_only_encrypted_paths_until_the_fallback():
    spanning = "network create n2 --opt=encrypted; service create sc --mode=global --network=name=n2"
    round_ = round_of(f"{spanning}; block esp w1 n2; wait 40; heal")
    assert max(each.until for each in round_.excuses if each.cause.fault) == 20
    assert not accepts(round_, ON_W1, 11)


@pytest.mark.parametrize("host", ["m1", "w1"])
def test_a_delay_of_50_ms_excuses_nothing(host):
    round_ = round_of(f"impair {host} all 0 0.05; wait 6; heal", ENDED, marked_down=frozenset(["w1"]))
    assert not any(each.cause.fault for each in round_.excuses)
    assert (round_.at_risk, round_.may_silence_manager("m1")) == (set(), False)
    assert round_.lost_without_cause() == [FIRST]


@pytest.mark.parametrize(
    ("lines", "lives", "address", "excused"),
    [
        (CUT, [], ON_W1, [13, 18, 30, 52]),
        (CUT, [], ON_W2, []),
        (CUT, [], VIRTUAL, [13, 18]),
        (f"kill w3 worker; {CUT}", [], VIRTUAL, [13, 18, 30, 52]),
        ("partition w3 w1,w2 both; wait 40; heal", [], ON_W2, [13, 18, 30, 52]),
        (OFF, [ENDED], VIRTUAL, [13]),
        ("shutdown w1", [ENDED], VIRTUAL, []),
        ("kill w1 worker", [], VIRTUAL, []),
        ("narrow w1 1300", [], ON_W1, []),
        ("impair w1 all 0.1 0; wait 10; heal", [], ON_W1, [13, 18]),
        ("flush w3 nftables", [], "10.133.0.31", [13]),
        ("flush w3 iptables", [], "10.133.0.31", [13, 18, 30]),
        ("flush w3 ipsec-states", [], "10.133.0.31", []),
        ("flush w3 nftables", [], ON_W1, []),
        ("service update sa --replicas=1", [ENDED], VIRTUAL, []),
        ("task crash sa 0", [ENDED], VIRTUAL, [13]),
        ("service update sa --replicas=3", [Life("a3", "sa", "w3", created=10, serving=14)], VIRTUAL, [13]),
        ("service update sa --replicas=3", [Life("a3", "sa", "w3", frozenset(), True, 10, 14)], VIRTUAL, []),
    ],
)
def test_a_loss_is_excused_only_on_its_paths_and_for_its_time(lines, lives, address, excused):
    round_ = round_of(lines, *lives)
    assert [at for at in (9, 13, 18, 30, 52, 65) if accepts(round_, address, at)] == excused


SCALED = "service update sa --replicas=1"


@pytest.mark.parametrize(
    ("lines", "stopped", "fields", "excused"),
    [
        (f"pause w3 worker; {SCALED}; wait 10; resume w3 worker", 12, {}, False),
        (f"restart w3 stop; {SCALED}; wait 6; start w3 worker", 12, {}, False),
        (f"kill w1 worker; start w1 worker; {SCALED}", 12, {}, False),
        (f"pause w3 worker; wait 10; resume w3 worker; wait 6; {SCALED}", 26, {}, False),
        (f"pause w3 worker; {SCALED}", 24, {}, False),
        (f"pause w3 worker; {SCALED}", 26, {}, True),
        (f"pause w3 worker; {SCALED}", 20, {"marked_down": frozenset(["w3"])}, True),
        ("pause w3 worker; task crash sa 0", 12, {}, True),
        (f"impair w3 gossip 0.5 0; {SCALED}", 12, {}, True),
    ],
)
def test_an_absent_worker_excuses_no_planned_stop_until_its_wait_ends(lines, stopped, fields, excused):
    round_ = round_of(lines, replace(ENDED, alive=stopped, gone=stopped), **fields)
    assert accepts(round_, VIRTUAL, stopped + 1) == excused


@pytest.mark.parametrize(
    ("lines", "address", "excused"),
    [(SCALED, VIRTUAL, False), (SCALED, ON_W1, True), ("task crash sa 0", VIRTUAL, True)],
)
def test_another_service_answers_no_balanced_request_after_a_planned_stop(lines, address, excused):
    assert accepts(round_of(f"pause w3 worker; {lines}", ENDED), address, 13, "c1 80 10.0.0.3") == excused


@pytest.mark.parametrize(
    ("back", "setup", "load", "at"),
    [
        (10, Setup(heartbeat_s=20), 1, inf),
        (12, Setup(), 1, 15),
        (10, Setup(), 8, 15),
        (10, Setup(emulated=True, heartbeat_s=20), 1, 15),
    ],
)
def test_an_interlude_excuses_requests_only_after_a_wait_that_has_run_out(back, setup, load, at):
    assert given_up_at(0, back, setup, load) == at


def test_an_interlude_ends_with_its_line():
    round_ = round_of("service shrink sa --stall=w3:7")
    assert [(e.cause.host, e.until) for e in round_.excuses if e.row.name == "resolver hangs"] == [("w3", 10)]


@pytest.mark.parametrize(("serving", "excused"), [(14, False), (21, True)])
def test_a_new_node_knows_the_way_back_unless_its_wait_has_ended(serving, excused):
    new = Life("a3", "sa", "w4", checks_port=True, created=10, serving=serving)
    assert accepts(round_of("pause w3 worker; service update sa --replicas=3", new), VIRTUAL, 22) == excused


@pytest.mark.parametrize(
    ("restart", "excused"), [("kill w1 worker", [13, 18]), ("restart w1 stop", [13, 18, 28])]
)
def test_a_host_that_is_lost_during_a_restart_is_avoided_when_the_trust_ends(restart, excused):
    round_ = round_of(f"{restart}; {CUT}")
    assert [at for at in (13, 18, 28, 30) if accepts(round_, VIRTUAL, at)] == excused


@pytest.mark.parametrize(
    ("lines", "sent", "lost", "found"),
    [
        ("impair w1 all 0.1 0", 100, 40, 0),
        ("impair w1 all 0.1 0", 100, 70, 1),
        ("impair w1 all 0.1 0", 3, 3, 0),
        ("impair w1 all 0.1 0", 20, 20, 1),
        ("impair w1 all 0.5 0", 100, 95, 0),
        ("impair w1 all 0.1 0; partition w1 w3 both", 100, 100, 0),
    ],
)
def test_a_lossy_link_excuses_only_the_share_that_it_loses(lines, sent, lost, found):
    round_ = round_of(f"{lines}; wait 10; heal")
    replies = [None] * lost + ["a1 80 10.0.0.3"] * (sent - lost)
    assert len(list(excess_losses(connect(round_, ON_W1, 13, each) for each in replies))) == found


def test_a_dead_backend_stays_avoided_when_its_node_is_marked_down():
    assert not accepts(round_of(OFF, ENDED, marked_down=frozenset(["w1"])), VIRTUAL, 30)


def test_bounds_grow_with_the_labs_slowness():
    assert [accepts(round_of(CUT, heartbeat_s=10), VIRTUAL, at) for at in (29, 31)] == [True, False]


def test_only_an_overloaded_machine_stretches_a_bound():
    cases = (4, 21), (8, 21), (8, 25)
    assert [accepts(round_of(CUT, load=load), VIRTUAL, at) for load, at in cases] == [False, True, False]


@pytest.mark.parametrize(("runnable", "starved"), [(1, []), (9999, ["a", "b"])])
def test_a_missed_ping_counts_as_starvation_only_behind_a_long_run_queue(tmp_path, runnable, starved):
    (tmp_path / "w1.log").touch()
    (tmp_path / "loadavg").write_text(f"1.0 1.0 1.0 {runnable}/9999 1")
    starvation = Starvation(tmp_path, tmp_path / "loadavg")
    starvation.poll()
    (tmp_path / "w1.log").write_text('level=info event="member does not answer" node="a, b"\n')
    starvation.poll()
    starvation.poll()
    assert [node for node, *_ in starvation.take()] == starved


def test_a_starved_worker_may_lose_no_request():
    round_ = round_of("wait 1", starved=[Cause(Change.STARVED, 10, 11, 11, "w1")])
    assert "worker starved" in [each.row.name for each in round_.excuses]
    assert [accepts(round_, each, 11) for each in (ON_W1, VIRTUAL)] == [False, False]


def test_denied_traffic_may_pass_only_until_node_wait_returns():
    round_ = round_of(f"service update sa --allow-from-rm=sb; {CUT}", confirmations=[(9, 11), (12, 14)])
    assert [accepts(round_, ON_W1, at, "a1 80 10.0.0.3") for at in (13, 15)] == [True, False]
    assert [accepts(round_, ON_W2, at) for at in (9, 13)] == [False, True]


def test_only_a_timed_row_outlasts_node_wait():
    round_ = replace(round_of(f"service update sa --force; {CUT}"), applied=51).aftermath()
    assert [accepts(round_, *each) for each in ((ON_W1, 52), (ON_W1, 56), (ON_W2, 52))] == [
        True,
        False,
        False,
    ]


@pytest.mark.parametrize(
    ("lines", "name", "addresses", "code", "accepted"),
    [
        (OFF, "tasks.sa", [ON_W1, ON_W2], "NOERROR", [9, 13]),
        (OFF, "tasks.sa", [ON_W2], "NOERROR", [13, 30]),
        (CUT, "tasks.sa", [], "NXDOMAIN", []),
        (CUT, "tasks.sa", [ON_W2, "10.0.0.3"], "NOERROR", []),
        ("kill w1 worker", "tasks.sa", [ON_W2], "NOERROR", [13, 30]),
        ("restart w1 kill", "tasks.sa", [ON_W2], "NOERROR", [13, 30]),
        ("restart w1 stop", "tasks.sa", [ON_W2], "NOERROR", [30]),
        ("restart w1 stop; wait 4; start w1 worker", "tasks.sa", [ON_W2], "NOERROR", []),
        ("kill w1 worker", "sa.1", [], "NXDOMAIN", []),
        ("service update sa --force", "sa", [], "NXDOMAIN", []),
        (CUT, "sc", [], "NXDOMAIN", [9, 13, 30]),
        (CUT, "sc", [], "NOERROR", []),
        (CUT, "sc", [], "SERVFAIL", []),
        ("service rm sa", "sa", [], "NXDOMAIN", [13, 30]),
        ("service rm sa", "sa", [], "SERVFAIL", []),
    ],
)
def test_names_lose_the_dead_and_keep_the_rest(lines, name, addresses, code, accepted):
    round_, reply = round_of(lines), Reply(addresses)
    reply.code = code
    lookup = next(e for e in all_lookups(round_.models[0], PLACEMENT) if (e.source, e.name) == (CLIENT, name))
    assert [e for e in (9, 13, 30) if not Judge(round_).rule(Result(lookup, e, e, reply)).mistake] == accepted


@pytest.mark.parametrize(
    ("lines", "excused"),
    [
        ("service update sa --constraint-add=node.hostname!=w1", True),
        ("service update sa --constraint-add=node.hostname!=w2", False),
        (f"service update sa --publish-add={PORT.format(8081, 'ingress')}", False),
        (f"service update sa --publish-add={PORT.format(8081, 'host')}", True),
        ("wait 5; service update sa --force", False),
    ],
)
def test_a_change_replaces_only_what_the_manual_says_and_nothing_beforehand(lines, excused):
    assert (not round_of(lines, ENDED).lost_without_cause()) == excused


@pytest.mark.parametrize(
    ("lines", "excused"), [("task crash sa 0", [1]), ("service update sa --replicas=1", []), (CUT, [])]
)
def test_one_crash_excuses_one_failed_task(lines, excused):
    assert [each for each in (1, 2) if not round_of(lines).unexcused_failures([ENDED] * each)] == excused


@pytest.mark.parametrize("fault", ["kill m2 manager", "power-off m2", "partition m2 m1,m3,w1,w2,w3 both"])
def test_only_the_silenced_manager_may_be_marked_down(fault):
    round_ = round_of(f"{fault}; kill w1 worker; start w1 worker")
    assert [*filter(round_.may_silence_manager, ("m1", "m2", "m3")), *round_.at_risk] == ["m2"]


def test_a_second_dip_only_doubles_the_wait_for_the_mtu():
    dips = "narrow w2 1300; heal; " * 2
    assert [mtu_range(round_of(f"{dips}wait {e}").steps, Network(), "w1")[0] for e in (99, 300)] == [
        1250,
        1450,
    ]


@pytest.mark.parametrize(
    ("read_at", "is_green", "reply", "found"),
    [(40, True, None, 1), (40, False, None, 0), (20, True, None, 0), (40, True, "a1 80 10.0.0.3", 0)],
)
def test_status_must_show_a_loss_that_lasts(read_at, is_green, reply, found):
    rulings = [connect(round_of(CUT), ON_W1, at, reply) for at in (15, 45)]
    assert len(list(unreported_losses(rulings, [Reading(read_at, read_at + 1, is_green)], Pace()))) == found


@pytest.mark.parametrize(("other", "judged"), [("m2", [45]), ("w1", [31, 45])])
def test_managers_that_regain_their_quorum_need_a_heartbeat_to_miss_a_worker(other, judged):
    round_ = round_of(f"power-off m1; power-off {other}; wait 20; boot m1")
    assert [at for at in (31, 45) if is_informed(Reading(at, at + 1, True), round_)] == judged


def test_the_share_counts_answered_probes_inside_an_excuse_too():
    rulings = [connect(round_of(CUT), ON_W1, at, "a1 80 10.0.0.3")[1] for at in (1, 2, 3, 20)]
    assert shares.summary(Counter(map(shares.count_name, rulings))).endswith(" 25.0%  partition")


@pytest.mark.parametrize(("ticks_s", "in_flight"), [([0.1] * 60, 0), ([6], 1), ([6, *[0.1] * 60], 0)])
def test_a_stall_of_the_prober_is_no_timeout(monkeypatch, ticks_s, in_flight):
    now = 0
    monkeypatch.setattr(prober, "time", type("Clock", (), {"monotonic": lambda: now}))
    sender, (near, far) = prober.Prober(), socket.socketpair()
    with near, far:
        sender.launch(prober.Probe(connect(round_of(CUT), ON_W1, 0)[0].target, 5, near))
        for each in ticks_s:
            now += each
            sender.collect(0)
        assert sender.in_flight == in_flight


@pytest.mark.parametrize(
    ("line", "address", "accepted"),
    [
        ("engine stop", "10.0.0.5", [11]),
        ("docker restart d1 d2", "10.0.0.5", [11]),
        ("docker restart d1", "10.0.0.5", []),
        ("docker restart d2 d3", "10.0.0.5", []),
        ("engine stop", "10.0.0.6", []),
    ],
)
def test_a_name_follows_its_container_when_several_exchange_addresses(line, address, accepted):
    def placement(run, *octets):
        containers = (
            Endpoint(f"d{at}-{run}", f"d{at}", ATTACHED, "w1", {"n1": [f"10.0.0.{octet}"]})
            for at, octet in enumerate(octets, 1)
        )
        return replace(PLACEMENT, endpoints=(CLIENT, *containers))

    model = Model(Setup(3, engine=1))
    connects = (f"docker connect d{at} n1" for at in (1, 2, 3))
    for each in ("network create n1 --attachable", "service create sb --network=name=n1", *connects, "check"):
        model = plans.after(model, each)
    steps = [Step(0, 0, model), Step(10, 12, plans.after(model, line), line)]
    round_ = Round(steps, placement("old", 4, 5, 6), placement("new", 5, 4, 6), applied=20)
    lookup = next(e for e in all_lookups(model, round_.before) if (e.source, e.name) == (CLIENT, "d1.n1"))
    results = (Result(lookup, at, at + 0.1, Reply([address])) for at in (9, 11))
    assert [each.sent for each in results if not Judge(round_).rule(each).mistake] == accepted


@pytest.mark.parametrize(("source", "accepted"), [("any", [16]), ("10.133.0.0/28", [])])
def test_a_port_can_open_before_the_clients_node_has_its_new_egress_rule(source, accepted):
    publish = f"service update sa --publish-add={PORT.format(8080, 'ingress')}".replace("from=any", "from={}")
    lines = publish.format("10.133.0.31"), "restart w3 stop", "service update sb --egress-policy=enforce"
    whole = round_of("; ".join((*lines, "wait 5", publish.format(source))))
    round_ = Round(whole.steps[2:], PLACEMENT, PLACEMENT, applied=whole.applied)
    route = next(e for e in all_routes(round_.models[0], PLACEMENT) if (e.source, e.via) == (CLIENT, "w1"))
    results = (Result(route, at, at + 0.1, "a1 80 10.0.0.2") for at in (12, 16))
    assert [each.sent for each in results if not Judge(round_).rule(each).mistake] == accepted


@pytest.mark.parametrize(("name", "accepted"), [("d1", [26]), ("b1", [])])
def test_docker_answers_its_container_once_the_worker_has_stayed_away(name, accepted):
    round_ = round_of("restart w3 stop; wait 30; start w3 worker")
    lookup = next(e for e in all_lookups(round_.model, PLACEMENT) if (e.source, e.name) == (CLIENT, "sa.n1"))
    lookup, denial = replace(lookup, source=replace(CLIENT, name=name)), Reply()
    denial.code = "NXDOMAIN"
    results = (Result(lookup, at, at + 0.1, denial) for at in (20, 26, 50))
    assert [each.sent for each in results if not Judge(round_).rule(each).mistake] == accepted


@pytest.mark.parametrize(("mode", "accepted"), [("off", [16]), ("learn", [])])
def test_on_one_node_only_a_first_egress_rule_may_come_after_a_later_change(mode, accepted):
    publish = f"service update sa --publish-add={PORT.format(8080, 'ingress')}".replace("from=any", "from={}")
    egress = "service update sb --egress-policy={}"
    lines = publish.format("10.133.0.31"), egress.format("enforce"), egress.format(mode)
    whole = round_of("; ".join((*lines, egress.format("enforce"), "wait 5", publish.format("any"))))
    round_ = Round(whole.steps[4:], PLACEMENT, PLACEMENT, applied=whole.applied)
    route = next(e for e in all_routes(round_.models[0], PLACEMENT) if (e.source, e.via) == (CLIENT, "w3"))
    results = (Result(route, at, at + 0.1, "a1 80 10.0.0.2") for at in (12, 16))
    assert [each.sent for each in results if not Judge(round_).rule(each).mistake] == accepted
