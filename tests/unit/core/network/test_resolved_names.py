"""The memory of resolved names is bounded, and evicts only from whoever fills it."""

import random

import pytest

from swarmnet.core.network.rules.resolved_names import BUDGET, PER_NAME, ResolvedNames


def address(number):
    return number.to_bytes(4)


def add(names, name, numbers, patterns=(), in_use=()):
    """Add an answer, and return the pairs that this evicts."""
    names.add(name, list(map(address, numbers)))
    return names.trim(patterns, in_use) if names.needs_trim else []


@pytest.mark.parametrize("others", [1, BUDGET - 16])
def test_one_names_churn_evicts_only_its_own_idle_addresses(others):
    names, evicted = ResolvedNames(), []
    for number in range(others):
        add(names, f"n{number}.test", [number])
    for number in range(0, 4 * BUDGET, 8):
        evicted += add(names, "store.test", range(number, number + 8), in_use={address(3)})
    assert {name for name, _ in evicted} == {"store.test"}
    assert len(names.pairs()) <= others + PER_NAME + 1
    assert {("store.test", address(each)) for each in (3, 4 * BUDGET - 1)} < set(names.pairs())


def test_many_rotating_names_spare_a_large_steady_answer():
    names = ResolvedNames()
    add(names, "large.test", range(100))
    for number in range(0, 8 * BUDGET, 8):
        assert all(
            name != "large.test" for name, _ in add(names, f"n{number % 160}.test", range(number, number + 8))
        )
    assert len(names.pairs()) <= 2 * BUDGET


@pytest.mark.parametrize("patterns", [(), {"db.test"}, {"db.test", "*.many.test"}])
def test_many_names_evict_the_oldest_of_their_own_domain(patterns):
    names, evicted = ResolvedNames(), []
    add(names, "db.test", [0])
    for number in range(1, 3 * BUDGET):
        evicted += add(names, f"n{number}.many.test", [number], patterns, {address(1)})
        names.touch("n2.many.test", address(2))
    assert len(evicted) > BUDGET
    assert {name for name, _ in evicted}.isdisjoint({"db.test", "n1.many.test", "n2.many.test"})


def test_names_without_a_rule_go_first():
    names = ResolvedNames()
    for number in range(BUDGET // 2):
        add(names, f"n{number}.allowed.test", [number])
    for number in range(2 * BUDGET):
        assert not any(
            "allowed" in name for name, _ in add(names, f"a.d{number}.test", [number], {"*.allowed.test"})
        )


@pytest.mark.parametrize("seed", range(3))
def test_memory_is_bounded_and_addresses_in_use_stay_allowed(seed):
    rng, names, patterns = random.Random(seed), ResolvedNames(), {"*.a.test"}
    in_use = set(map(address, range(20)))
    add(names, "first.a.test", range(20))
    for _ in range(6000):
        name = f"n{rng.randrange(rng.choice([5, 50, 10**6]))}.{rng.choice(['a', rng.randrange(10**6)])}.test"
        add(
            names,
            name,
            [rng.randrange(rng.choice([20, 10**9])) for _ in range(rng.choice([1, 8, 40]))],
            patterns,
            in_use,
        )
    assert len(names.pairs()) < 3 * BUDGET
    assert in_use <= {each for name, each in names.pairs() if name.endswith(".a.test")}
