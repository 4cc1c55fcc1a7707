"""The rotation state machine: no loss, delay or restart leads to a packet that a holder cannot decrypt."""

from collections.abc import Callable
from dataclasses import dataclass, field, replace
from itertools import cycle

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.limits import (
    MAX_LIVE_EPOCHS,
    RETIRE_GRACE_S,
    SHORT_RETIRE_GRACE_S,
    WORKER_ROTATION_BURST,
    WORKER_ROTATION_INTERVAL_S,
)
from swarmnet.core.moment import Moment
from swarmnet.core.network.keys import rotation, rotation_budget
from swarmnet.core.network.keys.rotation import (
    FINAL_WAIT_S,
    PREPARE,
    RETIRE,
    STABLE,
    SWITCH,
    Ack,
    ScopeTimers,
    Step,
    Terms,
)
from swarmnet.core.text.timestamps import seconds

PERIOD_S, DEADLINE_S = 1000.0, 300.0
TERMS = Terms(PERIOD_S, DEADLINE_S)
START = 1_700_000_000.0


@dataclass
class Holder:
    """A worker that installs the scope's epochs when `obey` is called."""

    report: Ack = field(default_factory=lambda: Ack(frozenset({1}), 1))
    is_up: bool = True

    def obey(self, scope: types.KeyScope) -> None:
        current = rotation.number_of(scope, types.EPOCH_ROLE_CURRENT)
        self.report = Ack(frozenset(e.number for e in scope.epochs), current)


@dataclass
class World:
    """One scope, its holders, and the reports that the leader has."""

    holders: dict[str, Holder]
    now: float = START
    acks_by_node: dict[str, Ack] = field(default_factory=dict)
    scope: types.KeyScope = field(default_factory=lambda: rotation.first_epoch("net", START, PERIOD_S))
    memory: ScopeTimers = field(default_factory=ScopeTimers)
    excused: set[str] = field(default_factory=set)
    """Holders that are hostile, or reconnected during a final wait. No step has to wait for them."""

    def up(self) -> frozenset[str]:
        return frozenset(name for name, holder in self.holders.items() if holder.is_up)

    def step(self) -> Step:
        step = rotation.advance(
            self.scope, self.up(), self.acks_by_node, self.now, TERMS, timers=self.memory.of(self.scope)
        )
        self.memory.note(self.scope, step.timers)
        if step.scope is not None:
            self.check(self.scope, step.scope)
            self.scope = step.scope
        elif step.decisive is not None:
            self.check_only_decisive_ack_counts(step.decisive)
        return step

    def check(self, old: types.KeyScope, new: types.KeyScope) -> None:
        """Check the invariants against the epochs that the holders really have."""
        numbers = [e.number for e in new.epochs]
        assert numbers == sorted(set(numbers))
        assert len(numbers) <= MAX_LIVE_EPOCHS
        assert [e.role for e in new.epochs].count(types.EPOCH_ROLE_CURRENT) == 1
        up = [
            self.holders[name] for name in self.up() - self.excused - rotation.skipped(new.epochs[-1:]).keys()
        ]
        current = rotation.number_of(new, types.EPOCH_ROLE_CURRENT)
        if current != rotation.number_of(old, types.EPOCH_ROLE_CURRENT):
            assert all(current in holder.report.installed for holder in up)
        dropped = {e.number for e in old.epochs} - set(numbers)
        assert not any(holder.report.sending in dropped for holder in up)

    def check_only_decisive_ack_counts(self, decisive: str) -> None:
        """Check that no step is taken, whether all other holders acknowledge or none does."""
        acks_by_node = {name: ack for name, ack in self.acks_by_node.items() if name == decisive}
        holders = {name: Holder() for name in self.holders if name != decisive}
        for holder in holders.values():
            holder.obey(self.scope)
        for acks in acks_by_node, acks_by_node | {name: holder.report for name, holder in holders.items()}:
            step = rotation.advance(
                self.scope, self.up(), acks, self.now, TERMS, timers=self.memory.of(self.scope)
            )
            assert (step.scope, step.late) == (None, frozenset())

    def report(self, *names: str) -> None:
        for name in names or tuple(self.holders):
            if self.holders[name].is_up:
                self.holders[name].obey(self.scope)
                self.acks_by_node[name] = self.holders[name].report


def world(*names: str) -> World:
    made = World({name: Holder() for name in names})
    made.report()
    return made


def roles(scope: types.KeyScope) -> dict[int, str]:
    return {e.number: types.EpochRole.Name(e.role).removeprefix("EPOCH_ROLE_").lower() for e in scope.epochs}


def test_a_rotation_takes_its_three_steps_as_they_are_acknowledged() -> None:
    w = world("a", "b")
    assert w.step().wake_at == START + PERIOD_S
    w.now += PERIOD_S
    assert w.step().create == 2
    assert (w.scope.phase, roles(w.scope)) == (PREPARE, {1: "current", 2: "next"})
    w.report("a")
    assert w.step().scope is None
    w.report("b")
    w.step()
    assert (w.scope.phase, roles(w.scope)) == (SWITCH, {1: "previous", 2: "current"})
    w.report("a")
    assert w.step().scope is None
    w.report("b")
    w.step()
    assert (w.scope.phase, roles(w.scope)) == (RETIRE, {1: "previous", 2: "current"})
    w.now += RETIRE_GRACE_S - 1
    assert w.step().wake_at == w.now + 1
    w.now += 1
    w.step()
    assert (w.scope.phase, roles(w.scope)) == (STABLE, {2: "current"})
    assert seconds(w.scope.due_at) == START + 2 * PERIOD_S


def test_configured_grace_period_is_used() -> None:
    w = world("a")
    w.scope.again = True
    for _ in range(3):
        w.step()
        w.report()
    terms = replace(TERMS, grace_s=2.0)
    assert rotation.advance(w.scope, w.up(), w.acks_by_node, w.now, terms).wake_at == w.now + 2
    dropped = rotation.advance(w.scope, w.up(), w.acks_by_node, w.now + 2, terms).scope
    assert dropped is not None
    assert dropped.phase == STABLE


def test_grace_period_is_short_when_another_rotation_is_queued() -> None:
    """A node that was removed during a rotation knows the new epoch, which must also be replaced
    within 10 s."""
    w = world("a")
    w.scope.again = True
    for _ in range(3):
        w.step()
        w.report()
    assert w.scope.phase == RETIRE
    w.scope.again = True
    assert w.step().wake_at == START + SHORT_RETIRE_GRACE_S
    w.now = START + SHORT_RETIRE_GRACE_S
    w.step()
    assert w.step().create == 3


def test_grace_period_is_short_when_the_new_epoch_is_exhausted() -> None:
    """The holder's host rebooted during the rotation, so its use of the new key is unknown."""
    w = world("a", "b")
    w.scope.again = True
    for _ in range(3):
        w.step()
        w.report()
    assert w.step().wake_at == START + RETIRE_GRACE_S
    w.acks_by_node["a"] = replace(w.acks_by_node["a"], exhausted=True)
    assert w.step().wake_at == START + SHORT_RETIRE_GRACE_S


def test_rotation_without_holders_completes_immediately() -> None:
    w = world()
    w.scope.again = True
    phases = []
    while (step := w.step()).scope is not None:
        phases.append(step.scope.phase)
    assert phases == [PREPARE, SWITCH, RETIRE, STABLE]
    assert roles(w.scope) == {2: "current"}


def test_request_during_a_rotation_queues_another() -> None:
    w = world("a")
    w.scope.again, w.scope.reason = True, "node removed"
    w.step()
    assert (w.scope.reason, w.scope.again) == ("node removed", False)
    w.scope.again = True
    while w.scope.phase != STABLE:
        w.report()
        w.now = w.step().wake_at
    assert w.step().create == 3
    assert w.scope.reason == "requested"


@pytest.mark.parametrize("phase", [PREPARE, SWITCH])
def test_holder_silent_until_the_deadline_is_skipped(phase: int) -> None:
    w = world("a", "b")
    w.scope.again = True
    w.step()
    if phase == SWITCH:
        w.report()
        w.step()
    w.report("a")
    w.now = w.step().wake_at
    assert w.step() == Step(START + DEADLINE_S)
    w.now = START + DEADLINE_S
    assert w.step().late == {"b"}
    while w.scope.phase != STABLE:
        w.report("a")
        w.now = w.step().wake_at
    assert w.now == START + DEADLINE_S + RETIRE_GRACE_S
    assert w.step().scope is None
    assert rotation.skipped(w.scope.epochs) == {
        "b": "no acknowledgement within 300 s: the node reported no error"
    }
    w.scope.again = True
    w.step()
    assert rotation.waiting_for(w.scope, w.up(), w.acks_by_node) == {"a"}
    assert rotation.waiting_for(w.scope, w.up(), {"b": Ack(frozenset({2}), 2)}) == {"a", "b"}, "b caught up"
    w.report("a")
    assert w.step().late == {"b"}, "the next rotation skips it at once"


@pytest.mark.parametrize(
    "ack",
    [Ack(), Ack(error="one peer's SA failed"), Ack(frozenset({1}), 1, error="busy"), Ack(exhausted=True)],
)
def test_holder_that_may_have_traffic_is_waited_for(ack: Ack) -> None:
    w = world("a")
    w.scope.again, w.acks_by_node["a"] = True, ack
    w.step()
    assert w.step() == Step(START + DEADLINE_S - FINAL_WAIT_S, decisive="a")


def test_holder_is_not_waited_for_while_it_lacks_the_network() -> None:
    w = world("a")
    w.scope.again, w.acks_by_node["a"] = True, Ack(error="MTU\ntoo large", absent=True)
    w.step()
    assert not w.step().late
    assert w.scope.phase == SWITCH
    assert rotation.skipped(w.scope.epochs) == {"a": "cannot set up the network: MTU too large"}
    w.acks_by_node["a"] = Ack(frozenset({1, 2}), 1)
    assert w.step().scope is None


def test_new_leader_gives_a_final_wait_before_skipping() -> None:
    w = world("a", "b")
    w.scope.again = True
    w.step()
    w.now += 3 * DEADLINE_S  # all managers were down
    assert w.step().late == frozenset()
    w.report("a")
    w.now += FINAL_WAIT_S - 1
    assert w.step().late == frozenset()
    w.now += 1
    assert w.step().late == {"b"}


def test_holder_that_restarts_just_before_the_deadline_is_not_skipped() -> None:
    w = world("a", "b")
    w.scope.again = True
    w.step()
    w.report("a")
    w.now = START + DEADLINE_S - 1
    w.step()
    del w.acks_by_node["a"]  # its session broke, and another straggler keeps the step waiting
    w.now = START + DEADLINE_S + FINAL_WAIT_S - 1
    assert w.step().late == {"b"}
    assert w.scope.phase == SWITCH  # `a` has acknowledged once, and is neither late nor waited for


def test_retirement_waits_for_a_returning_holder_that_sends_with_the_old_epoch() -> None:
    w = world("a", "b")
    w.scope.again = True
    w.step()
    w.report()
    w.holders["b"].is_up = False
    w.step()
    w.report()
    w.step()
    assert w.scope.phase == RETIRE
    w.holders["b"].is_up = True
    w.now += RETIRE_GRACE_S
    assert w.step().scope is None
    w.report()
    assert w.step() == Step(w.now + SHORT_RETIRE_GRACE_S)  # its last packets are in flight
    w.now += SHORT_RETIRE_GRACE_S
    w.step()
    assert w.scope.phase == STABLE


def test_new_leader_without_reports_retires_no_epoch() -> None:
    w = world("a")
    w.scope.again = True
    for _ in range(3):
        w.step()
        w.report()
    assert w.scope.phase == RETIRE
    w.acks_by_node.clear()
    w.now += RETIRE_GRACE_S
    assert w.step().scope is None
    w.report()
    w.step()
    assert w.scope.phase == STABLE


def test_holder_silent_during_retirement_is_skipped() -> None:
    """The holder's session is alive but its agent is stuck, which would block the next rotation."""
    w = world("a", "b")
    w.scope.again = True
    for _ in range(3):
        w.step()
        w.report()
    assert w.scope.phase == RETIRE
    del w.acks_by_node["b"]
    while not (step := w.step()).late:
        assert w.now < step.wake_at <= START + DEADLINE_S
        w.now = step.wake_at
    assert (set(step.late), w.now) == ({"b"}, START + DEADLINE_S)
    w.step()
    assert w.scope.phase == STABLE


@pytest.mark.parametrize("phase", [PREPARE, SWITCH, RETIRE])
@pytest.mark.parametrize("set_by_s", [-3600.0, 0.0, 3600.0])
def test_stepping_the_clock_does_not_move_the_deadline(phase: int, set_by_s: float) -> None:
    """While `b` is silent, a forward step skips no node early and a backward step delays nothing."""
    w = world("a", "b")
    w.scope.again = True
    while w.scope.phase != phase:
        w.step()
        w.report()
    w.acks_by_node["b"] = Ack()
    if phase == RETIRE:
        del w.acks_by_node["b"]
    memory, passed_s = w.step(), 1.0
    while not memory.late:
        now = Moment(START + set_by_s + passed_s, START + passed_s)
        memory = rotation.advance(w.scope, w.up(), w.acks_by_node, now, TERMS, timers=memory.timers)
        passed_s += 0 if memory.late else memory.wake_at - now
    assert passed_s == pytest.approx(DEADLINE_S)


def test_soft_expired_sa_starts_one_rotation() -> None:
    w = world("a")
    w.acks_by_node["a"] = replace(w.holders["a"].report, exhausted=True)
    assert w.step().create == 2
    assert w.scope.reason == "soft limit reached, or SAs lost"
    while w.scope.phase != STABLE:
        w.report()
        w.acks_by_node["a"] = replace(w.acks_by_node["a"], exhausted=True)
        w.now = w.step().wake_at
    assert w.step().scope is None  # the last report was about epoch 1
    w.report()
    assert w.step().scope is None


def test_only_the_decisive_holders_ack_wakes_the_leader() -> None:
    w = world("a", "b", "c")
    assert w.step().decisive == ""
    w.scope.again = True
    w.step()
    assert w.step().decisive == "c"
    w.report("a", "c")
    assert w.step().decisive == "b"
    w.now = w.step().wake_at  # in the final wait, every holder's ack matters
    assert w.step().decisive is None


def _lie(w: World, liar: str, lie: str) -> None:
    numbers = frozenset(each.number for each in w.scope.epochs)
    w.holders[liar].is_up = lie != "down"
    w.acks_by_node[liar] = {
        "acknowledge": Ack(numbers, max(numbers)),
        "old epoch": Ack(numbers, min(numbers)),
        "exhausted": Ack(numbers, max(numbers), exhausted=True),
        "absent": Ack(absent=True),
        "retired": Ack(retired=(1 << 64) - 1),
    }.get(lie, Ack())
    if lie == "omit":
        del w.acks_by_node[liar]


_LIES = st.sampled_from(
    ["acknowledge", "old epoch", "nothing", "omit", "exhausted", "retired", "absent", "down"]
)


@given(st.lists(st.tuples(_LIES, _LIES), min_size=1, max_size=4))
@settings(max_examples=60, deadline=None, derandomize=True)
def test_a_rotation_ends_in_time_whatever_two_workers_report(lies: list[tuple[str, str]]) -> None:
    """The lies repeat for as long as the rotation lasts."""
    w = world("honest", "x", "y")
    w.excused, w.scope.again = {"x", "y"}, True
    w.step()
    for x, y in cycle(lies):
        w.report("honest")
        _lie(w, "x", x)
        _lie(w, "y", y)
        assert "honest" not in w.step().late
        if w.scope.phase == STABLE:
            break
        w.now += 5
        assert w.now <= START + DEADLINE_S + 2 * FINAL_WAIT_S + RETIRE_GRACE_S + 15


def test_deadline_covers_the_whole_rotation() -> None:
    w = world("a")
    w.scope.again = True
    w.step()
    w.step()
    w.now += 200
    w.report()
    w.step()
    assert w.scope.phase == SWITCH
    while not (step := w.step()).late:
        w.now = step.wake_at
    assert w.now == START + DEADLINE_S


def _starts(w: World, duration_s: int, each_second: Callable[[], None]) -> list[float]:
    """Return the times, from now, at which rotations start."""
    starts, began = [], w.now
    for _ in range(duration_s):
        each_second()
        if w.step().create:
            starts.append(w.now - began)
        w.now += 1
    return starts


@pytest.mark.parametrize("lie", ["exhausted", "retired", "leave"])
def test_rotations_that_a_worker_causes_are_rate_limited(lie: str) -> None:
    w = world("x")
    w.excused = {"x"}

    def hostile() -> None:
        _lie(w, "x", "acknowledge" if lie == "leave" else lie)
        if lie == "leave":
            rotation_budget.request(w.scope, "node left", w.now)

    starts = _starts(w, 10 * WORKER_ROTATION_INTERVAL_S, hostile)
    assert len(starts) == WORKER_ROTATION_BURST + 9
    assert w.scope.epochs[-1].number < 1 << 53


def test_rate_limit_delays_worker_requests_but_not_operator_requests() -> None:
    w = world("a")
    for _ in range(WORKER_ROTATION_BURST):
        rotation_budget.spend(w.scope, w.now)
    w.scope.again = True
    assert w.step().create == 2
    rotation_budget.request(w.scope, "node left", w.now)
    assert _starts(w, WORKER_ROTATION_INTERVAL_S + 1, w.report) == [WORKER_ROTATION_INTERVAL_S]
    assert w.scope.reason == "node left"


def test_an_empty_budget_does_not_last_longer_when_the_clock_is_set_back() -> None:
    scope = rotation.first_epoch("net", START, PERIOD_S)
    for _ in range(WORKER_ROTATION_BURST):
        rotation_budget.spend(scope, START)
    assert rotation_budget.available_at(scope, START - 3600) == START - 3600


@pytest.mark.parametrize("retired", [1, 13, 29, int(START + 86400) * 16_000])
def test_rotation_skips_the_epochs_that_a_holder_has_retired(retired: int) -> None:
    """The last case: the clock was rolled back, too, after an earlier recovery."""
    w = world("a")
    w.acks_by_node["a"] = Ack(frozenset({retired + 1}), retired + 1, retired=retired)
    step = w.step()
    assert (step.cause, w.scope.reason) == ("a", "state was rolled back")
    assert step.create > retired + MAX_LIVE_EPOCHS
    assert step.create % 16 not in {1, (retired + 1) % 16, (retired + 2) % 16}
    assert w.step().decisive == "a"


def test_a_shorter_period_counts_from_now() -> None:
    w = world("a")
    step = rotation.advance(w.scope, w.up(), w.acks_by_node, START, Terms(60, DEADLINE_S))
    assert step.scope is not None
    assert seconds(step.scope.due_at) == START + 60


actions = st.one_of(
    st.tuples(st.just("report"), st.sampled_from("abc")),
    st.tuples(st.just("down"), st.sampled_from("abc")),
    st.tuples(st.just("back"), st.sampled_from("abc")),
    st.tuples(st.just("leader dies"), st.just("")),
    st.tuples(st.just("asked again"), st.just("")),
    st.tuples(st.just("time passes"), st.sampled_from(["1", "11", "299", "301"])),
)


def act(w: World, action: str, what: str) -> None:
    if action == "report":
        w.report(what)
    elif action == "down":
        w.holders[what].is_up = False
    elif action == "back":  # a new session: the leader forgets its earlier report
        w.holders[what].is_up = True
        w.acks_by_node.pop(what, None)
        if w.memory.of(w.scope).final_wait is not None:
            w.excused.add(what)
    elif action == "leader dies":
        w.acks_by_node.clear()
        w.memory = ScopeTimers()
    elif action == "asked again":
        w.scope.again = True
    else:
        w.now += float(what)


@given(st.lists(actions, max_size=60))
@settings(max_examples=300, deadline=None)
def test_any_order_of_events_keeps_the_invariants_and_terminates(events: list[tuple[str, str]]) -> None:
    """World.check asserts the invariants at each step. The leader may die after any event."""
    w = world("a", "b", "c")
    for action, what in events:
        act(w, action, what)
        w.step()
    w.acks_by_node.clear()
    for _ in range(30):
        w.report()
        step = w.step()
        if step.scope is None and w.scope.phase == STABLE:
            break
        w.now = max(w.now, step.wake_at)
    assert w.scope.phase == STABLE
    assert not w.scope.again
    assert list(roles(w.scope).values()) == ["current"]


@given(st.floats(1e9, 4e9), st.floats(60, 30 * 86400))
def test_rotation_without_holders_terminates_for_any_time_and_period(now: float, period_s: float) -> None:
    scope = rotation.first_epoch("net", now, period_s)
    scope.again = True
    for _ in range(5):  # prepare, switch, retire, stable, at rest
        step = rotation.advance(scope, frozenset(), {}, now, Terms(period_s, DEADLINE_S))
        scope = step.scope or scope
    assert step.scope is None
    assert [each.number for each in scope.epochs] == [2]


def test_only_secrets_of_live_epochs_are_kept() -> None:
    scope = types.KeyScope(epochs=[types.Epoch(number=4), types.Epoch(number=5)])
    before = {3: b"three", 4: b"four"}
    assert rotation.kept_secrets(scope, before, create=5, fresh=b"five") == {4: b"four", 5: b"five"}
    assert rotation.kept_secrets(scope, before, create=0, fresh=b"none") == {4: b"four"}
