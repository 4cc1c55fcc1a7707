"""What the managers' errors tell a worker about its right to restart tasks."""

import pytest

from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core import errors, status
from swarmnet.core.orchestrator.leader_contact import (
    Alone,
    Refused,
    Unconfirmed,
    contact_after,
    unconfirmed_details,
)

REMOVED = errors.Unauthenticated("this node was removed")


def task(id_, desired=types.TASK_STATE_RUNNING, **spec):
    return types.Task(meta={"id": id_}, desired_state=desired, spec=spec)


def unconfirmed(*tasks):
    """Return a restored leader's error, as the worker receives it."""
    error = errors.FailedPrecondition("any words").with_details(**unconfirmed_details(tasks))
    return status.error_in(status.refusal_of(error).trailers)


@pytest.mark.parametrize(
    ("failures", "contact"),
    [
        ([], Alone()),
        ([errors.NoLeader(), errors.DeadlineExceeded("slow")], Alone()),
        ([errors.NoLeader(), REMOVED], Refused()),
        ([unconfirmed(), REMOVED], Refused()),
        (
            [errors.NoLeader(), unconfirmed(), unconfirmed(task("db", stateful=True))],
            Unconfirmed(frozenset()),
        ),
    ],
)
def test_one_refusal_outweighs_other_errors_and_the_newest_list_counts(failures, contact):
    assert contact_after(failures) == contact


def test_restored_leader_expects_the_wanted_tasks_that_must_run_once():
    stopping = task("old", types.TASK_STATE_SHUTDOWN, stateful=True)
    error = unconfirmed(task("db", stateful=True), task("dns", addresses=[{}]), task("web"), stopping)
    assert contact_after([error]) == Unconfirmed(frozenset({"db", "dns"}))


def test_list_that_is_too_long_for_an_error_expects_no_task():
    error = unconfirmed(*(task(f"{number:025}", stateful=True) for number in range(400)))
    assert contact_after([error]) == Unconfirmed(frozenset())
