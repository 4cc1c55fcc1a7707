"""How many of a service's slots an update or an eviction may take."""

import math

import pytest

from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.limits import UPDATE_PACE_S
from swarmnet.core.orchestrator.slots.budget import Budget
from swarmnet.core.orchestrator.slots.census import Census, Mark
from swarmnet.core.orchestrator.slots.evictions import Room

NOW = 1000.0
SERVING, JUST_STARTED = {Mark.SERVING: 0}, {Mark.SERVING: NOW}
DOWN, STARTING, PENDING, STALLED = ({e: 0} for e in (Mark.DOWN, Mark.STARTING, Mark.PENDING, Mark.STALLED))


def budget(*slots, room=Room.HEALTHY, tolerated=0):
    census = Census()
    for number, marks in enumerate(slots):
        census.put((number, ""), marks)
    return Budget(census, types.UpdatePolicy(parallelism=3), lambda: room, NOW, tolerated)


def test_task_settles_after_its_start_unless_that_lies_in_the_future():
    assert budget(SERVING, JUST_STARTED, {Mark.SERVING: NOW + UPDATE_PACE_S}).settling == [
        NOW + UPDATE_PACE_S
    ]


@pytest.mark.parametrize(("room", "coming"), [(Room.LATER, 4), (Room.NONE, 2)])
def test_task_without_a_node_is_coming_only_if_a_node_may_take_it(room, coming):
    assert budget(SERVING, JUST_STARTED, STARTING, PENDING, STALLED, room=room).coming == coming


@pytest.mark.parametrize(
    ("slot", "room", "is_stalled"),
    [
        (STARTING, Room.NONE, False),
        (JUST_STARTED, Room.NONE, False),
        (PENDING, Room.IMPAIRED, False),
        (PENDING, Room.LATER, True),
        (STALLED, Room.HEALTHY, True),
    ],
)
def test_service_is_stalled_unless_a_task_starts_or_can_get_a_node_now(slot, room, is_stalled):
    assert budget(slot, room=room).is_stalled == is_stalled


def test_last_task_is_one_that_has_settled_and_is_not_about_to_stop():
    slots = SERVING, SERVING, SERVING, JUST_STARTED, SERVING | {Mark.PREPARING: 0}
    assert budget(*slots).sparing_last(is_relief_coming=True) == 2
    assert [budget(SERVING).sparing_last(is_relief_coming=each) for each in (True, False)] == [0, 1]


def test_quorum_counts_slots_that_are_down_or_have_just_started():
    assert budget(SERVING, DOWN, JUST_STARTED).keeping_quorum() == 1
    assert budget(SERVING, DOWN, JUST_STARTED, tolerated=1).keeping_quorum() == 2


@pytest.mark.parametrize(("most", "most_serving", "taken"), [(math.inf, 2, 3), (math.inf, -1, 1), (2, 3, 2)])
def test_slots_that_are_down_count_only_towards_the_total(most, most_serving, taken):
    keys = [(number, "") for number in range(4)]
    assert budget(DOWN, SERVING, SERVING, SERVING).take(keys, most, most_serving) == keys[:taken]
