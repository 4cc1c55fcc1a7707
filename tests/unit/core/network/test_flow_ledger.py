"""The ledger's decisions, and changes that land before, during and behind a walk."""

import socket
from dataclasses import replace

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from swarmnet.core.network.datapath.balancing import (
    Balancer,
    ChangeCache,
    Flow,
    MeshPort,
    RetiredBackend,
    Route,
    VirtualIp,
    backends_of,
)
from swarmnet.core.network.endpoints import mac_of
from swarmnet.core.network.nat.flow_ledger import Ledger, SandboxLedger, State

WEB, DB, A, B = "10.0.0.2", "10.0.0.3", "10.0.0.11", "10.0.0.12"
DNS_PORT = MeshPort("udp", 53, 53, (A, B))
HTTP_PORT = MeshPort("tcp", 80, 80, (A, B))


def udp(frontend, backend):
    return Route(socket.IPPROTO_UDP, frontend, backend)


def tcp(frontend, backend):
    return Route(socket.IPPROTO_TCP, frontend, backend)


def put(ledger, web=(), db=(), ports=()):
    balancer = Balancer((VirtualIp(WEB, tuple(web)), VirtualIp(DB, tuple(db))), tuple(ports))
    ledger.change(balancer, ChangeCache().between(ledger.balancer, balancer))


def serving(web=(), db=(), ports=()):
    ledger = SandboxLedger(has_past=False)
    put(ledger, web, db, ports)
    ledger.udp.finish(begin_udp(ledger))
    return ledger


def begin_udp(ledger):
    return ledger.udp.begin(ledger.udp.records)


def retired(address, *, is_abrupt):
    return RetiredBackend("net", frozenset({address}), frozenset({WEB}), False, is_abrupt)


EVENTS = {
    "withdraw": lambda ledger: put(ledger, [B]),
    "return": lambda ledger: put(ledger, [A, B]),
    "reuse": lambda ledger: put(ledger, [B], [A]),
    "vanish": lambda ledger: ledger.follow_endpoints({mac_of(B)}),
    "exist": lambda ledger: ledger.follow_endpoints({mac_of(A), mac_of(B)}),
    "stop": lambda ledger: ledger.retire([retired(A, is_abrupt=False)]),
    "crash": lambda ledger: ledger.retire([retired(A, is_abrupt=True)]),
    "both": lambda ledger: ledger.retire([retired(A, is_abrupt=each) for each in (True, False)]),
    "inherit": lambda ledger: ledger.inherit([tcp(WEB, A)]),
    "begin": lambda ledger: ledger.begin_tcp(),
}


def after(events, ledger=None):
    ledger = ledger or serving([A, B])
    for each in events.split():
        EVENTS[each](ledger)
    return ledger


def state_of(ledger):
    return ledger.tcp.records[A].state if A in ledger.tcp.records else None


@pytest.mark.parametrize(
    ("events", "state"),
    [
        ("vanish", None),
        ("stop", None),
        ("withdraw", State.WITHDRAWN),
        ("withdraw exist", State.WITHDRAWN),
        ("withdraw return", None),
        ("withdraw vanish", State.ENDED),
        ("withdraw vanish exist", State.WITHDRAWN),
        ("withdraw vanish stop", State.RETIRED),
        ("withdraw stop", State.RETIRED),
        ("withdraw stop exist vanish", State.RETIRED),
        ("withdraw stop crash", State.LOST),
        ("withdraw both", State.LOST),
        ("withdraw crash stop exist vanish inherit begin", State.LOST),
        ("withdraw crash reuse", None),
        ("withdraw crash reuse withdraw", State.WITHDRAWN),
        ("crash", State.LOST),
        ("crash begin", None),
        ("crash withdraw", State.WITHDRAWN),
    ],
)
def test_state_of_a_former_backend(events, state):
    assert state_of(after(events)) is state


def test_lost_backend_keeps_the_frontends_that_led_to_it():
    assert after("withdraw crash").tcp.records[A].loss == retired(A, is_abrupt=True)


@pytest.mark.parametrize(
    ("before", "during", "closing_goes", "established_goes", "left"),
    [
        ("withdraw vanish", "", True, False, None),
        ("withdraw stop", "", True, True, None),
        ("withdraw crash", "", True, True, None),
        ("withdraw vanish", "vanish", True, False, None),
        ("withdraw vanish", "stop", False, False, State.RETIRED),
        ("withdraw vanish", "exist", False, False, State.WITHDRAWN),
        ("withdraw crash", "reuse", False, False, None),
        ("withdraw crash", "reuse withdraw", False, False, State.WITHDRAWN),
        ("withdraw crash", "reuse withdraw crash", False, False, State.LOST),
    ],
)
def test_tcp_walk_acts_only_on_unchanged_records(before, during, closing_goes, established_goes, left):
    ledger = after(before)
    job = ledger.begin_tcp()
    after(during, ledger)
    assert job.keys == {A}
    assert [ledger.is_dead(job, A, is_established=e) for e in (False, True)] == [
        closing_goes,
        established_goes,
    ]
    assert ledger.tcp.finish(job) == ({A} if closing_goes else set())
    assert state_of(ledger) is left


def test_tcp_walk_leaves_out_a_backend_that_still_exists():
    assert not after("withdraw").begin_tcp().keys


@pytest.mark.parametrize(
    ("route", "ports", "state"),
    [
        (tcp(WEB, A), [], State.WITHDRAWN),
        (tcp(WEB, B), [], None),
        (tcp("192.0.2.1", A), [], None),
        (tcp("192.0.2.1", A), [replace(HTTP_PORT, targets=(B,))], State.WITHDRAWN),
    ],
)
def test_previous_workers_withdrawals_are_inherited(route, ports, state):
    ledger = SandboxLedger(has_past=True)
    put(ledger, [B], ports=ports)
    ledger.inherit([route])
    assert [each.state for each in ledger.tcp.records.values()] == ([state] if state else [])
    assert ledger.has_unread_past is False


@pytest.mark.parametrize(
    ("has_past", "before", "now", "is_stale"),
    [
        (False, [A], [A, B], False),
        (False, [A, B], [B], True),
        (False, [], [A], True),
        (True, [A], [A], True),
    ],
)
def test_changes_that_leave_udp_flows_to_move(has_past, before, now, is_stale):
    ledger = serving(before)
    ledger.has_unread_past = has_past
    put(ledger, now)
    assert bool(ledger.udp.having(State.STALE)) is is_stale


@pytest.mark.parametrize(
    ("before", "now", "stale", "copied", "needs_walk"),
    [
        ([], [], [udp(WEB, A)], [], False),
        ([], [], [], [udp(WEB, A)], False),
        ([], [], [], [udp(WEB, A), udp(WEB, B)], True),
        ([HTTP_PORT], [], [], [], False),
        ([HTTP_PORT], [HTTP_PORT], [], [], False),
        ([HTTP_PORT], [HTTP_PORT], [udp(WEB, A)], [], True),
        ([DNS_PORT], [], [], [], True),
        ([], [DNS_PORT], [], [], True),
    ],
)
def test_when_a_lookup_is_not_enough(before, now, stale, copied, needs_walk):
    ledger = serving([A, B], ports=before)
    put(ledger, [B], ports=now)
    assert ledger.needs_walk(stale, copied) is needs_walk


def test_flows_of_a_port_that_switches_to_client_addresses_are_stale_until_one_walk():
    ledger, flow = serving(ports=[DNS_PORT]), Flow("192.0.2.1", 53, A, 53)
    put(ledger, ports=[replace(DNS_PORT, keep_client_address=True)])
    assert ledger.flow_test()(flow)
    ledger.finish_udp(begin_udp(ledger), ())
    assert not ledger.flow_test()(flow)


@pytest.mark.parametrize(
    ("during", "is_forgotten"), [("", True), ("reuse", True), ("return", False), ("return withdraw", False)]
)
def test_route_is_forgotten_only_if_no_flow_can_have_taken_it_again(during, is_forgotten):
    ledger = after("withdraw")
    job, stale = begin_udp(ledger), ledger.stale_routes([udp(WEB, A), udp(WEB, B)])
    assert after(during, ledger).finish_udp(job, stale) == ({udp(WEB, A)} if is_forgotten else set())


def test_one_walk_pays_a_waiter_whatever_changes_follow():
    ledger = after("withdraw")
    awaited, job = ledger.udp.generation, begin_udp(ledger)
    put(ledger, [A])
    assert ledger.udp.owes(awaited)
    ledger.udp.finish(job)
    assert not ledger.udp.owes(awaited)
    assert ledger.udp.owes(ledger.udp.generation)


def test_record_that_changes_during_a_walk_is_still_owed_to_its_first_waiter():
    ledger = Ledger[int]()
    ledger.note([53, 54], State.STALE)
    awaited, job = ledger.generation, ledger.begin([53, 54])
    ledger.note([53], State.STALE)
    assert ledger.finish(job) == {54}
    assert (ledger.owes(awaited - 1), ledger.owes(awaited)) == (False, True)


class Sandbox:
    """A model of a sandbox's conntrack entries. A walk has three steps: begin, pass the table, and end."""

    def __init__(self):
        self.ledger = serving([A, B])
        self.flows, self.routes, self.connections = set(), set(), set()
        self.crashed = set()
        """The addresses whose last holder has crashed."""
        self.waiters = []
        """Each has a generation, and the flows that have been stale ever since."""
        self.walks = {"udp": self.walk_udp(), "tcp": self.walk_tcp()}
        self.send()

    def usable(self):
        return {udp(each.address, to) for each in self.ledger.balancer.virtuals for to in each.targets}

    def send(self):
        self.flows |= self.usable()
        self.routes |= self.usable()
        self.connections |= backends_of(self.ledger.balancer)

    def put(self, web, db):
        put(self.ledger, sorted(web), sorted(db))
        self.crashed -= web | db
        self.waiters = [(generation, flows - self.usable()) for generation, flows in self.waiters]
        self.waiters.append((self.ledger.udp.generation, self.flows - self.usable()))
        self.send()

    def crash(self):
        for each in sorted({A, B} - backends_of(self.ledger.balancer)):
            self.ledger.retire([retired(each, is_abrupt=True)])
            self.crashed.add(each)

    def tidy(self):
        self.ledger.follow_endpoints(())

    def step(self, walk):
        next(self.walks[walk])

    def walk_udp(self):
        while True:
            job, stale = begin_udp(self.ledger), self.ledger.stale_routes(self.routes)
            awaited = self.ledger.udp.generation
            yield
            self.flows -= self.ledger.stale_routes(self.flows & stale)
            yield
            self.routes -= self.ledger.finish_udp(job, stale)
            assert not self.ledger.udp.owes(awaited), "later changes delay a waiter"

    def walk_tcp(self):
        while True:
            job = self.ledger.begin_tcp()
            yield
            dead = {each for each in job.keys if self.ledger.is_dead(job, each, is_established=True)}
            assert dead <= self.crashed, "a living backend loses its connections"
            self.connections -= dead
            yield
            self.ledger.tcp.finish(job)

    def check(self):
        assert self.flows <= self.routes, "a lookup would miss a flow"
        assert self.connections & self.crashed <= self.ledger.gone(), "a crash is lost"
        for generation, flows in self.waiters:
            assert self.ledger.udp.owes(generation) or not flows & self.flows, "a waiter returns early"


TARGETS = [frozenset(each) for each in ((), (A,), (B,), (A, B))]
PUTS = [("put", web, db) for web in TARGETS for db in TARGETS]
CHANGES = st.sampled_from(PUTS + [("crash",), ("tidy",)] * 4)


@settings(max_examples=100)
@given(st.lists(st.lists(CHANGES, max_size=4), min_size=6, max_size=10))
def test_no_change_is_lost_between_the_steps_of_walks(rounds):
    sandbox = Sandbox()
    for changes in rounds:
        for name, *arguments in (*changes, ("step", "udp"), ("step", "tcp")):
            getattr(sandbox, name)(*arguments)
            sandbox.check()
    for walk in ("udp", "tcp") * 4:
        sandbox.step(walk)
    assert sandbox.flows == sandbox.usable()
    assert not sandbox.connections & sandbox.crashed
    assert not sandbox.ledger.udp.records
    assert not sandbox.ledger.gone()
