"""The swarm state that bench/size generates is consistent and has the requested size."""

from bench.size.state import Shape, make
from tests.support.permissive import trusting_orchestrator

from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.network.keys.entitlement import entitled
from swarmnet.core.schema import new_state
from swarmnet.core.secret import SecretBytes
from swarmnet.core.store.state import Transaction
from swarmnet.core.text.timestamps import seconds
from swarmnet.manager.orchestrator import scheduler
from swarmnet.manager.orchestrator.allocator import Allocator
from swarmnet.manager.orchestrator.reaper import Reaper

SHAPE = Shape(workers=5, networks=3, services=6, replicas=4)


def test_generated_state_leaves_the_control_loops_idle() -> None:
    state = make(SHAPE).state
    cluster = state.cluster()
    assert cluster is not None
    for plan in (trusting_orchestrator().plan, Allocator().plan, scheduler.Scheduler().plan, Reaper().plan):
        transaction = Transaction(state)
        plan(transaction, seconds(cluster.meta.updated_at))
        assert not transaction.changed, plan


def test_generated_state_has_the_requested_size() -> None:
    made = make(SHAPE)
    state = new_state()
    state.restore(made.state.freeze()())
    assert len(list(state.all(types.Task))) == SHAPE.services * SHAPE.replicas
    assert len(made.workers) == SHAPE.workers
    assert all(entitled(state, each.meta.id) for each in state.all(types.Network))
    assert made.sealed(SecretBytes(bytes(32)))
