"""Workers may cause four rotations at once, and then one every 30 seconds. No request is dropped."""

import pytest

from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.network.keys.rotation_budget import available_at, request, spend
from swarmnet.core.text.timestamps import seconds, stamp

NOW = 1000


def after(rotations, **fields):
    scope = types.KeyScope(**fields)
    for _ in range(rotations):
        spend(scope, NOW)
    return scope


def test_burst_is_followed_by_one_rotation_per_interval():
    assert [available_at(after(count), NOW) - NOW for count in range(6)] == [0, 0, 0, 0, 30, 60]


def test_clock_that_was_set_back_does_not_postpone_rotations():
    assert available_at(after(4), NOW - 31) == NOW - 31


@pytest.mark.parametrize("running", ["", "scheduled"])
def test_requests_before_the_next_rotation_count_once(running):
    scope = after(3, reason=running)
    request(scope, "first", NOW)
    request(scope, "second", NOW)
    assert scope == after(4, again=True, again_reason="first", reason=running or "first")


@pytest.mark.parametrize(("due_in", "starts_in"), [(10, 10), (500, 30)])
def test_request_beyond_the_budget_is_delayed(due_in, starts_in):
    scope = after(4, due_at=stamp(NOW + due_in))
    request(scope, "left", NOW)
    assert (scope.again, scope.again_reason, seconds(scope.due_at)) == (False, "left", NOW + starts_in)
