import pytest
from hypothesis import given
from hypothesis import strategies as st

from swarmnet.api.v1 import store_pb2 as store
from swarmnet.core.store.requests import BLOCK, AppliedRequests

LIMIT = 2 * BLOCK


def in_snapshot(requests: AppliedRequests) -> list[tuple[str, int]]:
    snapshot = store.Snapshot.FromString(b"".join(requests.freeze()()))
    return [(each.request_id, each.index) for each in snapshot.requests]


@given(st.integers(min_value=0, max_value=4 * BLOCK + 2))
@pytest.mark.slow
def test_snapshot_has_exactly_the_retained_ids(count: int) -> None:
    requests = AppliedRequests(LIMIT)
    for index in range(1, count + 1):
        requests.add(f"r{index}", index)
    kept = range(max(1, count - LIMIT + 1), count + 1)
    assert in_snapshot(requests) == [(f"r{index}", index) for index in kept]
    assert [requests.index_of(f"r{index}") for index in kept] == list(kept)
    assert requests.index_of(f"r{count - LIMIT}") == 0


def test_frozen_copy_excludes_later_ids() -> None:
    requests = AppliedRequests(LIMIT)
    for index in range(1, LIMIT + 1):
        requests.add(f"r{index}", index)
    encode = requests.freeze()
    before = in_snapshot(requests)
    for index in range(LIMIT + 1, 2 * LIMIT):
        requests.add(f"r{index}", index)
    assert [
        (each.request_id, each.index) for each in store.Snapshot.FromString(b"".join(encode())).requests
    ] == before
