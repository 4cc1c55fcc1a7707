"""Failure detection: silent workers are marked down in time, and none for a delay that is not its fault."""

from collections.abc import Iterable
from itertools import count

import pytest
from tests.support.permissive import SoundUplink
from tests.unit import local_raft as local

from swarmnet.api.v1 import types_pb2 as types
from swarmnet.api.v1.dispatcher_pb2 import Hello
from swarmnet.core.network.keys.standing import up
from swarmnet.core.schema import new_state
from swarmnet.core.store.state import State
from swarmnet.core.text.timestamps import duration
from swarmnet.manager.dispatcher.liveness import FIND_LEADER_S, STORM_RECONNECTS, STORM_S_PER_WORKER, Liveness
from swarmnet.manager.dispatcher.registration import register

READY, UNKNOWN, DOWN = types.NODE_STATE_READY, types.NODE_STATE_UNKNOWN, types.NODE_STATE_DOWN
PERIOD_S, LIMIT_S = 5.0, 15.0
FIRST_S = LIMIT_S + FIND_LEADER_S
"""The timeout of a worker that has not contacted a new leader."""


def swarm(workers: int, *, period_s: float = PERIOD_S, **described: object) -> State:
    state = new_state()
    local.fill(state)
    set_period(state, period_s)
    for first in range(1, workers + 1, 50):
        numbers = range(first, min(first + 50, workers + 1))
        local.put(state, *(local.node(f"w{n}", n, **described) for n in numbers))
    return state


def set_period(state: State, period_s: float) -> None:
    local.edit(state, types.Cluster, "cluster", lambda c: c.heartbeat_period.CopyFrom(duration(period_s)))


def in_state(state: State, wanted: types.NodeState.ValueType) -> set[str]:
    return {node.meta.id for node in state.all(types.Node) if node.state == wanted}


def beat(state: State, liveness: Liveness, node_id: str, at: float) -> None:
    """Record a heartbeat. An excused worker has lost its session, and so registers first."""
    if (node := state.get(types.Node, node_id)) is not None and node.absence:
        local.commit(state, lambda transaction: register(transaction, node_id, Hello(hostname=node.hostname)))
    liveness.record_contact(node_id, at)


def replay(
    state: State, liveness: Liveness, heartbeats: Iterable[tuple[float, str]], until: float
) -> dict[str, float]:
    """Replay the nodes' heartbeats and plan whenever that is due. Return when each node was first down."""
    down: dict[str, float] = {}
    due = 0.0
    for at, node_id in [*sorted(heartbeats), (until, "")]:
        while due < at:
            now, wanted = due, local.settle(state, liveness.plan, now=due)
            down |= dict.fromkeys(in_state(state, DOWN) - down.keys(), now)
            due = until if wanted is None else max(wanted, now + 0.01)
        if node_id:
            beat(state, liveness, node_id, at)
    local.settle(state, liveness.plan, now=until)
    return down | dict.fromkeys(in_state(state, DOWN) - down.keys(), until)


@pytest.mark.parametrize(("before_s", "after_s"), [(60, 5), (20, 5), (10, 1)])
def test_shorter_heartbeat_period_is_not_retroactive(before_s: float, after_s: float) -> None:
    """All workers keep to the old period until they learn of the new one, up to one old period later."""
    state, liveness = swarm(100, period_s=before_s), Liveness(SoundUplink())
    last_heartbeat = {f"node-w{n}": before_s * n / 100 for n in range(1, 101)}
    replay(state, liveness, ((at, node_id) for node_id, at in last_heartbeat.items()), before_s)
    set_period(state, after_s)
    for now in (before_s + 0.01, before_s + after_s, 2 * before_s - 0.01):
        local.settle(state, liveness.plan, now=now)
        assert in_state(state, DOWN) == set()
    for node_id, at in last_heartbeat.items():
        liveness.record_contact(node_id, at + before_s)
    local.settle(state, liveness.plan, now=2 * before_s + 0.01)
    assert in_state(state, DOWN) == set()


def test_dead_workers_time_out_by_the_shorter_period() -> None:
    """A dead worker gets one old period plus the new timeout; one that dies later gets only the
    new timeout."""
    state, liveness = swarm(2, period_s=60), Liveness(SoundUplink())
    talking = [(float(at), "node-w2") for at in range(10, 101, 5)]
    replay(state, liveness, [(0.0, "node-w1"), (0.0, "node-w2")], 10.0)
    set_period(state, 5)
    local.settle(state, liveness.plan, now=10.0)
    down = {}
    for at, node_id in talking:
        liveness.record_contact(node_id, at)
        for now in (at, at + 4.99):
            local.settle(state, liveness.plan, now=now)
            down.update({each: now for each in in_state(state, DOWN) if each not in down})
    assert 10 + 60 + 15 <= down.pop("node-w1") <= 10 + 60 + 15 + 5
    assert not down
    assert local.settle(state, liveness.plan, now=114.0) == 115.0
    local.settle(state, liveness.plan, now=115.0)
    assert in_state(state, DOWN) == {"node-w1", "node-w2"}


def test_alternating_heartbeat_period_marks_no_live_worker_down() -> None:
    state, liveness = swarm(1), Liveness(SoundUplink())
    liveness.record_contact("node-w1", 0.0)
    for now, period_s in ((1.0, 60), (2.0, 5), (3.0, 60), (4.0, 1)):
        local.settle(state, liveness.plan, now=now - 0.5)
        set_period(state, period_s)
        local.settle(state, liveness.plan, now=now)
    assert local.settle(state, liveness.plan, now=60.0) == 2.0 + 60 + 15


def test_new_leader_gives_workers_time_to_find_it() -> None:
    state, liveness = swarm(3), Liveness(SoundUplink())
    liveness.record_contact("node-w1", 99.0)
    liveness.begin()
    assert local.settle(state, liveness.plan, now=100.0) == 100 + PERIOD_S
    assert in_state(state, READY) == {"node-w1", "node-w2", "node-w3"}
    liveness.record_contact("node-w1", 101.0)
    local.settle(state, liveness.plan, now=100 + PERIOD_S)
    assert in_state(state, UNKNOWN) == {"node-w2", "node-w3"}
    liveness.record_contact("node-w2", 110.0)
    assert local.settle(state, liveness.plan, now=110.0) == 101 + LIMIT_S
    assert in_state(state, READY) == {"node-w1", "node-w2"}
    for node_id in ("node-w1", "node-w2"):
        liveness.record_contact(node_id, 120.0)
    local.settle(state, liveness.plan, now=100 + FIRST_S - 0.1)
    assert in_state(state, UNKNOWN) == {"node-w3"}
    local.settle(state, liveness.plan, now=100 + FIRST_S)
    assert in_state(state, DOWN) == {"node-w3"}


@pytest.mark.parametrize(("workers", "images"), [(240, 60), (900, 0)])
def test_workers_that_die_together_are_marked_down_in_batches(workers: int, images: int) -> None:
    """Each command must fit Raft's size limit, which local.apply checks, and must cover many nodes."""
    described = types.NodeCapabilities(
        images=[f"registry.example.com/team/app-{n}:1.0.0" for n in range(images)]
    )
    state, liveness = swarm(workers, capabilities=described), Liveness(SoundUplink())
    local.settle(state, liveness.plan, now=0.0)
    before = state.index
    for now in (PERIOD_S, FIRST_S):
        local.settle(state, liveness.plan, now=now)
    assert len(in_state(state, DOWN)) == workers
    assert state.index - before <= workers / 5


@pytest.mark.parametrize("per_second", [100.0, 20.0, 8.0])
def test_reconnect_storm_marks_no_queued_worker_down(per_second: float) -> None:
    """360 workers reconnect as fast as the leader accepts them. 40 others are dead, and time out."""
    state, liveness = swarm(400), Liveness(SoundUplink())
    alive = [f"node-w{n}" for n in range(41, 401)]
    back = [(0.2 + n / per_second, node_id) for n, node_id in enumerate(alive)]
    last = back[-1][0]
    beats = [
        (at + PERIOD_S * n, node_id) for at, node_id in back for n in range(int((last + 35 - at) / PERIOD_S))
    ]
    down = replay(state, liveness, back + beats, last + 35)
    assert down.keys() == {f"node-w{n}" for n in range(1, 41)}
    assert min(down.values()) >= FIRST_S
    assert max(down.values()) <= max(FIRST_S, last + 2 * PERIOD_S) + 0.1


def test_endless_reconnect_storm_delays_timeouts_only_by_a_bound() -> None:
    state, liveness = swarm(100), Liveness(SoundUplink())
    numbers = count(1)
    flapping = [(at / 2, f"node-w{2 + next(numbers) % 98}") for at in range(200)]
    down = replay(state, liveness, flapping, 100.0)
    assert down["node-w1"] <= FIRST_S + 100 * STORM_S_PER_WORKER + 0.1


def test_few_flapping_workers_delay_no_timeout() -> None:
    state, liveness = swarm(20), Liveness(SoundUplink())
    steady = [(at + n / 100, f"node-w{n}") for at in range(0, 40, 4) for n in range(STORM_RECONNECTS + 1, 21)]
    restless = [(at + 0.5, f"node-w{n}") for at in (0, 12, 24, 36) for n in range(2, STORM_RECONNECTS)]
    down = replay(state, liveness, steady + restless, 40.0)
    assert down == {"node-w1": FIRST_S, f"node-w{STORM_RECONNECTS}": FIRST_S}


def test_node_does_not_time_out_while_its_message_is_processed() -> None:
    state, liveness = swarm(1), Liveness(SoundUplink())
    liveness.record_contact("node-w1", 0.0)
    with liveness.processing("node-w1"):
        due = local.settle(state, liveness.plan, now=20.0)
        assert in_state(state, READY) == {"node-w1"}
    assert due is not None
    local.settle(state, liveness.plan, now=due)
    assert in_state(state, DOWN) == {"node-w1"}


def strand(state: State, limit_s: float) -> None:
    def change(cluster: types.Cluster) -> None:
        cluster.stranded = True
        cluster.reconnect_limit.CopyFrom(duration(limit_s))

    local.edit(state, types.Cluster, "cluster", change)


def test_stranded_workers_get_the_reconnect_limit() -> None:
    """The limit also applies under the next leader. After reconnecting, a worker has the normal timeout."""
    state, liveness = swarm(3), Liveness(SoundUplink())
    strand(state, 600)
    for now in (0.0, PERIOD_S, FIRST_S + 1):
        local.settle(state, liveness.plan, now=now)
    assert in_state(state, UNKNOWN) == {"node-w1", "node-w2", "node-w3"}
    assert up(state.all(types.Node)) == set()
    assert all("reconnect" in each.message for each in state.all(types.Node))

    liveness.record_contact("node-w1", 50.0)
    local.settle(state, liveness.plan, now=50.0)
    assert up(state.all(types.Node)) == in_state(state, READY) == {"node-w1"}
    local.settle(state, liveness.plan, now=50.0 + LIMIT_S)
    assert in_state(state, DOWN) == {"node-w1"}

    liveness.begin()
    due = local.settle(state, liveness.plan, now=100.0)
    assert due == 100.0 + LIMIT_S + 600
    liveness.record_contact("node-w2", due - 1)
    local.settle(state, liveness.plan, now=due)
    assert (in_state(state, READY), in_state(state, DOWN)) == ({"node-w2"}, {"node-w1", "node-w3"})


def test_shorter_reconnect_limit_counts_from_the_change() -> None:
    state, liveness = swarm(2), Liveness(SoundUplink())
    strand(state, 3600)
    for now in (0.0, PERIOD_S, 1800.0):
        local.settle(state, liveness.plan, now=now)
    strand(state, 600)
    due = local.settle(state, liveness.plan, now=1800.0)
    assert (in_state(state, DOWN), due) == (set(), 1800.0 + LIMIT_S + 600)
    local.settle(state, liveness.plan, now=due)
    assert in_state(state, DOWN) == {"node-w1", "node-w2"}


def test_workers_that_reconnect_promptly_are_not_stranded() -> None:
    state, liveness = swarm(2), Liveness(SoundUplink())
    strand(state, 600)
    local.settle(state, liveness.plan, now=0.0)
    liveness.record_contact("node-w1", 1.0)
    liveness.record_contact("node-w2", 2.0)
    local.settle(state, liveness.plan, now=PERIOD_S)
    assert not any(each.stranded for each in (*state.all(types.Node), *state.all(types.Cluster)))
    liveness.begin()
    assert replay(state, liveness, [], 60.0) == {"node-w1": FIRST_S, "node-w2": FIRST_S}


def test_worker_confirmed_after_a_restore_gets_the_reconnect_limit() -> None:
    state, liveness = swarm(1, unconfirmed=True, stranded=True), Liveness(SoundUplink())
    strand(state, 600)
    for now in (0.0, FIRST_S, 100.0):
        local.settle(state, liveness.plan, now=now)
    local.edit(state, types.Node, "node-w1", lambda node: setattr(node, "unconfirmed", False))
    for now in (101.0, 101.0 + PERIOD_S, 101.0 + FIRST_S):
        local.settle(state, liveness.plan, now=now)
    assert in_state(state, DOWN) == set()
    assert next(iter(state.all(types.Node))).stranded


def beating(node_id: str, first: int, last: int, every: int = 5) -> list[tuple[float, str]]:
    return [(float(at), node_id) for at in range(first, last + 1, every)]


@pytest.mark.parametrize("back", [24, 50, 290])
def test_outage_of_the_leaders_link_marks_only_dead_workers_down(back: int) -> None:
    state, end = swarm(3), back + 40
    beats = beating("node-w1", 4, 14) + beating("node-w2", 0, 10) + beating("node-w3", 2, 12)
    beats += beating("node-w1", back, end) + beating("node-w2", back + 6, end)
    assert replay(state, Liveness(SoundUplink()), beats, end) == {
        "node-w3": pytest.approx(back + 15, abs=0.5)
    }
    assert in_state(state, READY) == {"node-w1", "node-w2"}


@pytest.mark.parametrize(("until", "wanted"), [(20, UNKNOWN), (301, UNKNOWN), (302, DOWN)])
def test_workers_that_all_fall_silent_are_unknown_for_five_minutes(
    until: int, wanted: types.NodeState.ValueType
) -> None:
    state = swarm(2)
    replay(state, Liveness(SoundUplink()), [(1.0, "node-w1"), (2.0, "node-w2")], until)
    assert in_state(state, wanted) == {"node-w1", "node-w2"}


@pytest.mark.parametrize(("every", "latest"), [(5, 16), (8, 26), (14, 32)])
def test_surviving_worker_cannot_keep_dead_ones_up(every: int, latest: int) -> None:
    beats = [(1.0, "node-w1"), (1.0, "node-w2"), *beating("node-w3", 2, 60, every)]
    down = replay(swarm(3), Liveness(SoundUplink()), beats, 60)
    assert down.keys() == {"node-w1", "node-w2"}
    assert max(down.values()) <= latest


def test_shorter_heartbeat_period_is_not_mistaken_for_an_outage() -> None:
    state, liveness = swarm(2), Liveness(SoundUplink())
    replay(state, liveness, [(0.0, "node-w1"), (0.0, "node-w2")], 0.0)
    set_period(state, 1)
    assert replay(state, liveness, beating("node-w2", 5, 30, 1), 30) == {"node-w1": PERIOD_S + 3}
