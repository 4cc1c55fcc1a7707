"""Cache pruning drops stale entries and keeps the working set."""

from __future__ import annotations

from functools import lru_cache

from swarmnet.core.network.gossip import messages, wire_ids
from swarmnet.host.runtime.cache_pruning import CachePruner, caches


def test_cache_is_cleared_only_when_it_outgrows_its_working_set() -> None:
    @lru_cache(100_000)
    def double(number: int) -> int:
        return 2 * number

    memo, working_set = CachePruner(double), range(1000)

    def ask(*numbers: int) -> int:
        for number in (*working_set, *numbers):
            double(number)
        memo.prune()
        return double.cache_info().currsize

    assert ask() == 1000
    assert ask(*range(1000, 2000)) == 2000
    assert ask(*range(2000, 3000)) == 0
    assert [ask() for _ in range(5)] == [1000] * 5
    assert double.cache_info().misses == 1000


def test_all_lru_caches_of_the_product_are_found() -> None:
    assert {wire_ids.pack_id, messages.parse_delta} <= set(caches())
