"""Which slots count as waiting for their data."""

from tests.unit.core.orchestrator.volumes.tables import Swarm, listed, table

from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.orchestrator.slots.volumes.waits import waiting_tasks


@table("""
create db data                                      -> none
    queue db                                        -> none
    queue db waiting                                -> 1 PENDING
    run db w1                                       -> none
        set db unreachable                          -> 1 RUNNING
            update db opt-out                       -> none
        # A successor does not wait while its predecessor serves.
        queue db waiting prepared                   -> none
    # A rejection counts while the slot should run, and only the newest task speaks for a slot.
    reject db w1                                    -> none
        queue db                                    -> 1 REJECTED
        queue db waiting                            -> 1 PENDING
        run db w2                                   -> none
create db data stateful replicas=2; queue db waiting; queue db.2 waiting -> 1 PENDING, 2 PENDING
create db stateful; run db w1; set db unreachable   -> 1 RUNNING
create db; queue db waiting                         -> none
create db /shared; run db w1; set db unreachable
    hang w1                                         -> 1 RUNNING
    down w1                                         -> none
create db /srv; ran db w1; queue db waiting         -> 1 PENDING
""")
def test_each_waiting_slot_has_one_task_that_says_why(steps, expected):
    swarm = Swarm(steps)
    tasks = waiting_tasks(swarm.state, swarm.service("db"))
    states = (f"{e.slot} {types.TaskState.Name(e.state).removeprefix('TASK_STATE_')}" for e in tasks)
    assert listed(states) == expected
