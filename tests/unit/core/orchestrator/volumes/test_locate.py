"""Where a slot's next task finds its data, and which node has the only current copy."""

from tests.unit.core.orchestrator.volumes.tables import Swarm, describe, listed, table

from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.orchestrator.slots.volumes.locate import data_only_on, locate


@table("""
create db data                                      -> anywhere
    has w2 data                                     -> only w2
    # A stateful slot returns to its copy, whatever has happened to the node.
    ran db w1                                       -> only w1
        has w2 data                                 -> only w1
        down w1                                     -> only w1
        drain w1                                    -> only w1
        leave w1                                    -> only w1
            rejoin w1                               -> only w1b
                leave w1b; rejoin w1b               -> only w1bb
                    has w1b logs                    -> only w1bb
        lose w1 data                                -> only w1
        update db on=w2                             -> only w1
        update db data logs; has w2 logs            -> only w1
        update db replicas=0; prune db; update db replicas=1 -> only w1
        rm db; down w1; create db data              -> only w1
        update db logs; has w2 logs                 -> only w2
        update db logs                              -> only w1
        # Only an explicit act lets it go.
        queue db chosen=w2 empty                    -> only w2
        has w2 data; choose db w2                   -> only w2
            ran db w2 chosen=w2; ran db w2          -> only w2
        update db opt-out                           -> prefers w1
        update db replicas=0; volume_rm w1 data; update db replicas=1 -> anywhere
        update db replicas=0; lose w1 data; update db replicas=1 -> only w1
        rm db; volume_rm w1 data; create db data    -> anywhere
create db data-{node}; ran db w2                    -> only w2
    rm db; create db data-{node}                    -> only w2
create db shared; ran db w1                         -> anywhere
create s_app shared data; run s_app w2; create s_web shared common-volume=data -> anywhere
create db data global; queue db.0 node=w2           -> only w2

# Ordinary replicas return to their own copies, and seek no others. Nor do a parallel job's tasks.
create web data replicas=2; has w2 data             -> anywhere
    ran web w1                                      -> prefers w1
        update web logs; has w2 logs                -> prefers w1
        node_rm w1                                  -> anywhere
    update web stateful                             -> only w2
create load data job; has w2 data                   -> prefers w2
    update load replicas=2                          -> anywhere
    update load stateful; ran load w1; recover w1 w2 w3 -> only w1

# A follower goes to the data that it needs, even away from its own home.
create reader data:ro; ran reader w1                -> prefers w1
    create db data; run db w2; queue reader         -> only w2
    has w2 data; recover w1 w2 w3                   -> prefers w1
create db data; run db w2; create app data:ro logs  -> only w2

# Data that an earlier service has left comes before the stack's copy, and that before an unused one.
create s_app data; run s_app w1
    create s_cron data listed=s_app                 -> only w1
        has w2 data                                 -> only w1
        ran s_cron w2; rm s_cron; create s_cron data listed=s_app -> only w2
    create s_db data stateful replicas=2 listed=s_app -> anywhere
    create db data                                  -> anywhere

# After a recovery, a running slot stays on its copy. A stopped one starts only if there is one copy.
create db data; ran db w1; backup
    recover w1 w2 w3                                -> only w1
    run db w2; recover w1 w2 w3                     -> only w2
        update db opt-out                           -> prefers w2
        update db on=w1                             -> waits [w1, w2]: cannot tell which copy...
    ran db w2; recover w1 w2 w3                     -> waits [w1, w2]: cannot tell which copy...
        update db opt-out                           -> prefers w1
    ran db w2; run db w1; recover w1 w2 w3          -> only w1
    run db w2; create web data on=w1; run web w1; recover w1 w2 w3; queue db -> only w2
""")
def test_task_goes_to_its_volumes(steps, expected):
    assert describe(locate(Swarm(steps).pending())) == expected


@table("""
create db data; ran db w1
    node_rm w1 -> waits []: the node that had volume data was removed. To go on...--node NODE data db.1`...
        queue db chosen=w2 empty                    -> only w2
        update db opt-out                           -> anywhere
            has w2 data                             -> prefers w2
        update db logs                              -> anywhere
        old_cluster                                 -> anywhere
        # Only a scale to zero and back says that a restore is complete.
        has w2 data                                 -> waits [w2]: ...the copies on w2 may be older. ...
            choose db w2                            -> only w2
            prune db                                -> only w2
                queue db waiting                    -> waits [w2]: ...
                has w3 data                         -> waits [w2, w3]: ...
                    update db on=w3                 -> only w3
        prune db; has w2 data foreign               -> waits [w2]: ...
        prune db; create x data; ran x w2; rm x; queue db -> waits [w2]: ...
    # The host's new entry has the current copy.
    down w1; rejoin w1; node_rm w1                  -> only w1b
        has w2 data                                 -> only w1b
            prune db                                -> only w1b
    # An older copy is never taken, also if a recovery has forgotten that it was left.
    ran db w2 chosen=w2
        prune db; node_rm w2                        -> waits [w1]: ...
        prune db; recover w1 w2 w3; node_rm w2      -> waits [w1]: ...
        prune db; recover w1 w3; node_rm w2         -> waits [w1]: ...
        run db w2; recover w1 w2 w3; stop db; prune db; node_rm w2 -> waits [w1]: ...
        recover w1 w2 w3; ran db w2 chosen=w2; prune db; down w2; node_rm w2 -> waits [w1]: ...
        run db w2; recover w2 w3; stop db; ran db w2; down w2; connect w1; node_rm w2 -> waits [w1]: ...
    backup; run db w2; recover w1 w2 w3
        node_rm w1                                  -> only w2
        down w2; node_rm w2                         -> waits [w1]: ...
    backup; ran db w2; recover w1 w2 w3; node_rm w2 -> waits [w1]: ...
    backup; ran db w2; run db w1; recover w1 w3; stop db; ran db w1; down w1; connect w2
        node_rm w1                                  -> waits [w2]: ...
    recover w1 w2 w3; down w1; rejoin w1; node_rm w1 -> only w1b
    rm db; create db data; node_rm w1               -> waits []: ...
create db data logs; ran db w1; down w1; rejoin w1; node_rm w1 -> only w1b
create db data-{node}; ran db w1; node_rm w1        -> waits []: ... --node NODE VOLUME db.1`...
    old_cluster                                     -> anywhere
create db data-{slot} stateful replicas=2; ran db.2 w1; node_rm w1
    queue db.2 -> waits []: the node that had volume data-2 was removed...
    queue db                                        -> anywhere
create db shared; ran db w1; node_rm w1             -> anywhere
create db data:ro stateful; ran db w1; node_rm w1   -> anywhere
""")
def test_stateful_slot_of_a_removed_node_waits_for_a_current_copy(steps, expected):
    assert describe(locate(Swarm(steps).pending())) == expected


@table("""
create db /srv                                      -> anywhere
    ran db w1 -> prefers w1: its files in /srv are on node w1. Make...To go on...--node NODE /srv db.1`...
        has w1 /srv empty                           -> prefers w1
        reject db w2                                -> prefers w1 except w2: ...
        reject db w1                                -> prefers w1: ...
        ran db w2 chosen=w2                         -> prefers w2 except w1: ...
            reject db w3                            -> prefers w2 except w1, w3: ...
        node_rm w1 -> anywhere: its files in /srv are on a node that was removed. ...
        choose db w3                                -> only w3
            node_rm w1                              -> only w3
            ran db w3 chosen=w3; ran db w2          -> prefers w2 except w1: ...
        update db opt-out                           -> anywhere
        update db stateful; old_cluster             -> anywhere
        update db /srv data:ro; has w2 data         -> prefers w1: ...
        update db /srv data                         -> prefers w1: ...
create db /srv /logs; ran db w1; has w1 /srv empty  -> prefers w1: its files in /logs ...
create db /srv data; ran db w1                      -> only w1
    rm db; create db /srv data                      -> only w1
create s_db /srv; run s_db w2; create s_pg /srv omitted=s_db -> prefers w2: ...
    stop s_db; rm s_db                              -> prefers w2: ...
""")
def test_single_replica_stays_with_its_directory(steps, expected):
    assert describe(locate(Swarm(steps).pending())) == expected


@table("""
create db data                                      -> none
    ran db w1                                       -> data on w1
        down w1                                     -> data on w1
            rejoin w1                               -> none
        leave w1; rejoin w1                         -> data on w1b
        has w2 data                                 -> data on w1
            choose db w2                            -> data on w2
        ran db w2 chosen=w2                         -> data on w2
            recover w1 w2 w3                        -> ...data on w2...
        rm db; create db data                       -> data on w1
        backup; run db w2; recover w1 w2 w3         -> data on w2
            node_rm w2; update db on=!w1            -> data on w1
        backup; run db w2; recover w1 w3; run db w1; down w1; connect w2 -> data on w1
        backup; ran db w2; recover w1 w2 w3         -> data on w1, data on w2
        node_rm w1; has w2 data                     -> none
create db data logs ref:ro; ran db w1               -> data on w1, logs on w1
create db data /srv; ran db w1                      -> data on w1...
create db data-{node}; ran db w2                    -> data-w2 on w2
create db data stateful replicas=2; ran db w1; ran db.2 w2; queue db.2 -> data on w2
create db shared stateful; ran db w1                -> none
create db data; create reader data:ro stateful      -> none
create db /srv /logs; ran db w1                     -> /srv on w1, /logs on w1
    has w1 /srv empty                               -> /logs on w1
    update db /srv data                             -> /srv on w1
    choose db w2                                    -> none
create db /srv; ran db w1; update db /logs; ran db w2; update db /srv /logs -> /srv on w1, /logs on w2
""")
def test_node_has_the_only_current_data(steps, expected):
    swarm = Swarm(steps)
    pending, nodes = swarm.pending(), sorted(swarm.state.all(types.Node), key=lambda each: each.meta.id)
    assert listed(f"{e} on {node.meta.id}" for node in nodes for e in data_only_on(pending, node)) == expected
