"""The plans that seeds draw, and the judge's verdicts."""

from dataclasses import replace
from itertools import islice
from pathlib import Path

import pytest
from tests.faults.store import model, plan
from tests.faults.store.judge import Endpoint, Probe, Situation, misplaced
from tests.faults.store.model import State, Step

HERE = Path(__file__).parent
RUNNING = {
    name: Endpoint(name, each.address or f"10.9.0.{number}", number, name)
    for number, (name, each) in enumerate(State().running().items(), 2)
}
CALM = Situation(State(), RUNNING)


def after(*lines: str) -> Situation:
    """Return the situation at the check after these steps, if no address has changed."""
    state = State()
    for step in plan.parse(lines):
        state = model.after(state, step)
    return Situation(state, {name: RUNNING[name] for name in (*state.running(), *state.lingering)})


def may_answer(situation: Situation, source: str, name: str, *containers: str) -> bool:
    answer = frozenset(RUNNING[each].address for each in containers)
    return not situation.mistake(Probe("lookup", RUNNING[source], name), answer)


def may_be_lost(situation: Situation, kind: str, source: str, target: str) -> bool:
    return not situation.mistake(Probe(kind, RUNNING[source], target), None)


def test_seed_draws_the_same_allowed_steps_again() -> None:
    first, again, other = (list(islice(plan.draw(seed), 200)) for seed in (1, 1, 2))
    assert first == again != other
    assert plan.parse(map(str, first)) == first


def test_seed_draws_every_step_that_the_readme_lists() -> None:
    verbs = {each.verb for each in islice(plan.draw(1), 200)}
    assert verbs > plan.FAULTS
    assert [each for each in verbs if f"`{each}" not in (HERE / "README.md").read_text()] == []


def test_nightly_plan_is_allowed() -> None:
    assert plan.parse((HERE / "nightly.txt").read_text().splitlines())


@pytest.mark.parametrize(
    "lines", [["store-off", "recreate h1 db"], ["member-off s1", "member-off s2"], ["x"]]
)
def test_plan_asks_nothing_that_the_manual_does_not_promise(lines: list[str]) -> None:
    with pytest.raises(ValueError, match="not allowed"):
        plan.parse(lines)


@pytest.mark.parametrize(
    ("line", "touched"),
    [
        ("scale h1 web 3", {"h1-web-3"}),
        ("engine-restart h2", {"h2-web-1", "h2-proxy-1"}),
        ("engine-restart h3", set()),
        ("power-off h3", {"h3-cache-1", "agent"}),
        ("worker-kill h1", set()),
        ("rotate h1", set()),
        ("store-off", set()),
    ],
)
def test_step_touches_only_its_own_containers(line: str, touched: set[str]) -> None:
    assert model.touched(State(), Step.parse(line)) == touched


def test_only_an_excused_probe_may_be_lost() -> None:
    assert not any(CALM.excuse(each) for each in CALM.continuous())
    assert may_be_lost(replace(CALM, touched=frozenset({"h1-db-1"})), "ping", "agent", "h1-db-1")
    without_worker = replace(CALM, without_worker="h3")
    assert may_be_lost(without_worker, "lookup", "agent", "db")
    assert not may_answer(without_worker, "agent", "db")
    assert not may_be_lost(without_worker, "lookup", "h1-db-1", "agent")
    assert not may_be_lost(without_worker, "ping", "agent", "h1-db-1")
    assert not may_be_lost(after("cut-off h3"), "ping", "agent", "h1-db-1")
    left_behind = after("cut-off h3", "rotate h1")
    assert may_be_lost(left_behind, "ping", "agent", "h1-db-1")
    assert not may_be_lost(left_behind, "ping", "h2-web-1", "h1-db-1")


def test_shared_name_may_lack_only_a_silent_hosts_replicas() -> None:
    assert may_answer(CALM, "agent", "web", "h1-web-1", "h1-web-2", "h2-web-1")
    assert not may_answer(CALM, "agent", "web", "h2-web-1")
    silent = after("cut-off h1")
    assert may_answer(silent, "agent", "web", "h2-web-1")
    assert not may_answer(silent, "h1-db-1", "web", "h2-web-1")
    assert not may_answer(silent, "agent", "www")


def test_stopped_container_may_resolve_only_in_an_outage() -> None:
    assert may_answer(after("stop h1 db"), "agent", "db")
    assert not may_answer(after("stop h1 db"), "agent", "db", "h1-db-1")
    assert may_answer(after("store-off", "stop h1 db"), "agent", "db", "h1-db-1")
    assert not may_answer(after("store-off", "stop h1 db"), "agent", "db", "h2-web-1")
    assert not may_answer(after("store-off", "stop h1 db", "store-on"), "agent", "db", "h1-db-1")


def test_only_hosts_without_news_may_confuse_containers_that_restarted_together() -> None:
    assert not may_answer(after("engine-restart h2"), "agent", "proxy", "h2-web-1")
    shuffled = after("cut-off h3", "engine-restart h2")
    assert may_answer(shuffled, "agent", "proxy", "h2-web-1")
    assert not may_answer(shuffled, "agent", "proxy", "h1-db-1")
    assert not may_answer(shuffled, "h1-db-1", "proxy", "h2-web-1")
    assert not may_answer(shuffled, "agent", "proxy")
    assert may_answer(replace(shuffled, ends_outage=True), "agent", "proxy")


@pytest.mark.parametrize(
    ("name", "address", "problem"),
    [
        ("h1-db-1", "10.9.0.99", "instead of its fixed address"),
        ("h2-web-1", "10.9.0.200", "2 containers have 10.9.0.200"),
        ("agent", "10.9.0.99", "the untouched"),
    ],
)
def test_wrong_address_is_found(name: str, address: str, problem: str) -> None:
    assert not list(misplaced(CALM, CALM))
    moved = replace(CALM, endpoints=RUNNING | {name: RUNNING[name]._replace(address=address)})
    assert problem in " ".join(misplaced(CALM, moved))
