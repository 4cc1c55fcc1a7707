"""How far the swarm goes to keep a service's data safe."""

from tests.unit.core.orchestrator.volumes.tables import Swarm, table

from swarmnet.core.orchestrator.slots.volumes.protection import (
    is_held,
    is_stateful,
    protection_of,
    service_of,
)


@table("""
# A single replica that writes to a node's own named volume is stateful, even before its first start.
create db data                                      -> STATEFUL
    ran db w1                                       -> STATEFUL
        update db replicas=0; prune db              -> STATEFUL
        update db replicas=2                        -> NONE
        update db opt-out                           -> NONE
        lose w1 data                                -> STATEFUL
        node_rm w1                                  -> STATEFUL
        old_cluster                                 -> NONE
create db data:ro logs                              -> STATEFUL
create db data-{node}; ran db w1                    -> STATEFUL
create db bound; ran db w1                          -> STATEFUL
create db uncertain; ran db w1                      -> STATEFUL
create db data shared /srv; ran db w1               -> STATEFUL
create x data; ran x w2 finds=shared; create db data; ran db w1 -> STATEFUL

# The option holds for any service, in any release.
create db stateful                                  -> STATEFUL
create db stateful shared replicas=2; ran db w1     -> STATEFUL
create db stateful data; old_cluster                -> STATEFUL

# One that has written to its host's own directory stays there.
create db /srv; ran db w1                           -> STAYS
    has w1 /srv empty                               -> STAYS
    has w1 /srv file                                -> NONE
    update db opt-out                               -> NONE
    update db replicas=2                            -> NONE
    rm db; create db /srv                           -> STAYS
    node_rm w1                                      -> STAYS
    old_cluster                                     -> NONE
create db /disk; ran db w1                          -> STAYS
create db /uncertain; ran db w1                     -> STAYS
create db /srv /shared data:ro; ran db w1           -> STAYS

# Shared storage has one writer. Until a mount is examined, it may be shared.
create db /srv                                      -> ONE_WRITER
create db /shared; ran db w1                        -> ONE_WRITER
    update db opt-out                               -> NONE
    node_rm w1                                      -> ONE_WRITER
create db nfs; ran db w1                            -> ONE_WRITER
create db shared; ran db w1                         -> ONE_WRITER
    rm db; create db shared                         -> ONE_WRITER
create db /socket nfs data:ro; ran db w1            -> ONE_WRITER

# Everything else moves.
create db                                           -> NONE
create db data:ro /srv:ro; ran db w1                -> NONE
create db anonymous; ran db w1                      -> NONE
create db memory; ran db w1                         -> NONE
create db data-{task}; ran db w1                    -> NONE
create db /socket; ran db w1                        -> NONE
create db data replicas=2                           -> NONE
create db data global                               -> NONE
create db data job                                  -> NONE
""")
def test_protection_follows_from_the_spec_and_the_reports(steps, expected):
    swarm = Swarm(steps)
    assert protection_of(swarm.state, swarm.service("db")).name == expected
    assert is_stateful(swarm.state, swarm.service("db")) == (expected == "STATEFUL")


@table("""
create db /shared; run db w1                        -> not held
    hang w1                                         -> held
        rm db                                       -> held
        update db replicas=0                        -> held
        update db opt-out                           -> not held
        update db replicas=2                        -> not held
        old_cluster                                 -> not held
        node_rm w1                                  -> not held
    down w1                                         -> not held
    hang w2                                         -> not held
create db /srv; run db w1; hang w1                  -> held
create db shared; run db w1; hang w1; rm db         -> held
create db /shared opt-out; run db w1; hang w1; rm db -> not held
create db /shared:ro; run db w1; hang w1            -> not held
create db /socket; run db w1; hang w1               -> not held

# The old task has no mount, so it is no writer.
create db; run db w1; update db /shared; hang w1    -> not held

# A stateful slot waits whether or not its host answers.
create db data; run db w1; hang w1                  -> not held
""")
def test_single_writer_is_held_while_its_host_answers(steps, expected):
    swarm = Swarm(steps)
    assert is_held(swarm.state, swarm.last_task("db")) == (expected == "held")


def test_task_stands_for_its_removed_service():
    swarm = Swarm("create db data; run db w1; rm db")
    task = swarm.last_task("db")
    service = service_of(swarm.state, task)
    assert (service.meta.id, service.spec) == (task.service_id, task.spec)
