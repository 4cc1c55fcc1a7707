"""Rolling updates with a leader change at every step, so that any decision may be lost or made twice.

The control loops are stateless, so a new leader is simply the next pass. The test looks for steps that are
not atomic: two tasks in one slot, more slots down than allowed, or an update that never ends.
"""

import random

import pytest
from tests.unit import local_raft as local
from tests.unit.willing_workers import BAD, LOOPS, policy, running, update, web, work

from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.orchestrator.placement import is_on_node
from swarmnet.core.orchestrator.slots import updates
from swarmnet.core.schema import new_state
from swarmnet.core.store.state import Rejected, State, Transaction
from swarmnet.core.text.timestamps import stamp
from swarmnet.manager.loops.loop import Plan

_REPLICAS = 6
_STEPS = 4000


def _one_pass(state: State, plan: Plan, now: float, chance: random.Random) -> None:
    """Run one planning pass. The leader may die before the commit, or race with another leader."""
    transaction = Transaction(state)
    plan(transaction, now)
    other = Transaction(state) if chance.random() < 0.2 else None
    if other is not None:
        plan(other, now)
    if chance.random() < 0.3:
        return
    for proposal in (transaction, other):
        command = proposal.command(stamp(now)) if proposal is not None else None
        if command is not None:
            outcome = state.apply(state.index + 1, command.SerializeToString())
            assert proposal is transaction or isinstance(outcome, Rejected)


def _check(state: State, parallelism: int) -> None:
    held: dict[int, int] = {}
    for task in local.tasks(state):
        held[task.slot] = held.get(task.slot, 0) + is_on_node(task)
    assert max(held.values(), default=0) <= 1, "two tasks in one slot despite stop-first"
    assert len(running(state)) >= _REPLICAS - parallelism, "more slots are down than allowed"


@pytest.mark.parametrize("seed", range(8))
@pytest.mark.parametrize("ends", ["COMPLETED", "ROLLBACK_COMPLETED"])
def test_update_result_is_independent_of_leader_changes(seed: int, ends: str) -> None:
    chance = random.Random(f"{seed} {ends}")
    parallelism = chance.choice((1, 2))
    state = new_state()
    nodes = [local.node(f"w{n}", n) for n in range(1, 4)]
    rolls_back = policy(parallelism=parallelism, failure_action=types.FAILURE_ACTION_ROLLBACK)
    service = local.service(
        "web", _REPLICAS, env=["X=old"], update=rolls_back, rollback=policy(parallelism=parallelism)
    )
    local.fill(state, *nodes, service)
    now = local.NOW
    while len(running(state)) < _REPLICAS:
        local.settle(state, *LOOPS, now=now)
        work(state, now)
    update(state, now, ["X=new"] if ends == "COMPLETED" else [BAD])
    for _ in range(_STEPS):
        _one_pass(state, chance.choice(LOOPS), now, chance)
        if chance.random() < 0.3:
            work(state, now)
        _check(state, parallelism)
        now += chance.uniform(0, 0.3)
        if not updates.is_in_progress(web(state)):
            break
    assert types.UpdateState.Name(web(state).update_status.state) == f"UPDATE_STATE_{ends}", seed
    expected = "X=new" if ends == "COMPLETED" else "X=old"
    assert list(running(state).values()) == [[expected]] * _REPLICAS
