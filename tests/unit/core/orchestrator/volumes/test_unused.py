"""Which unused copy a slot without a home takes, and where it starts if there is none."""

from tests.unit.core.orchestrator.volumes.tables import Swarm, describe, listed, table

from swarmnet.core.orchestrator.slots.volumes.unused import find_best, start_fresh, unused_copies


@table("""
has w1 data; has w2 ref
    create db data ref:ro                           -> data on w1
    create reader ref:ro                            -> ref on w2
    create load data ref:ro job                     -> ref on w2
    create load data job                            -> data on w1
has w1 data docker foreign; create db data          -> none
    update db image=pg                              -> data on w1
has w1 data docker; create db data                  -> data on w1
create db data-{node}; has w1 data-w1; has w2 data-w1 -> data-w1 on w1

# Another service's copy is free once that is scaled to zero or removed.
create old data; run old w1                         -> data on w1
    create db data                                  -> none
        stop old; update old replicas=0             -> data on w1
        stop old; rm old                            -> data on w1

# A renamed stateful service goes to its former name's copy.
create s_old data; run s_old w1
    create s_db data omitted=s_old                  -> data on w1
        update s_db opt-out                         -> none
    create s_db data listed=s_old                   -> none

# The successor of a removed service shares the copy that it shared, but a database only with its like.
create s_old data opt-out; create web data opt-out; run s_old w1; run web w1; stop s_old; rm s_old
    create s_db data                                -> data on w1
    create t_db data                                -> none
    update web stateful
        create s_db data                            -> none
        create s_db data opt-out                    -> data on w1
create old data stateful; create web data stateful; run old w1; run web w1; stop old; rm old
    create db data                                  -> data on w1
    create db data opt-out                          -> none
    update web opt-out; create db data opt-out      -> none
create s_app data; create s_cron data; run s_app w1; run s_cron w1; stop s_cron; rm s_cron
    create s_cron data listed=s_app                 -> data on w1
    create s_new data listed=s_app                  -> data on w1
        update s_new opt-out                        -> none

# A sibling keeps its copy while it is scaled away, and after the service is created again.
create db data stateful replicas=2; ran db.2 w2     -> none
    update db replicas=1                            -> none
    rm db
        create db data stateful replicas=2          -> none
            queue db.2                              -> data on w2
        create db data                              -> data on w2
        create pg data stateful replicas=2          -> none
            queue pg.2                              -> data on w2
create db data stateful replicas=2; create x data; run db.2 w1; run x w1; stop db.2; stop x; rm db; rm x
    create db data stateful replicas=2              -> none
create db data; ran db w1; rm db; create db data stateful replicas=2; queue db.2 -> none
create x data-2; ran x w1; rm x; create db data-{slot} stateful replicas=2; queue db.2 -> data-2 on w1
create agent data global; ran agent.0 w1; rm agent; create db data -> data on w1
""")
def test_slot_may_take_only_a_copy_that_no_other_uses(steps, expected):
    assert listed(f"{e.name} on {e.node.meta.id}" for e in unused_copies(Swarm(steps).pending())) == expected


@table("""
create db data                                      -> none

# It prefers its own copy, then one of its number, then any, and last one that was left behind.
create x data; ran x w1; ran x w2; rm x; volume_rm w2 data
    create db data                                  -> only w1
        has w2 data                                 -> only w2
            create y data; ran y w3; rm y; queue db -> only w3
create x data; ran x w1; rm x; create db data; ran db w2; rm db; create db data -> only w2
create x data replicas=2; ran x.2 w1; rm x; has w2 data; create db data opt-out -> prefers w1, w2

# Further copies break a tie. Otherwise a stateful slot does not guess.
has w1 data; has w2 data
    create db data                                  -> waits [w1, w2]: cannot tell which copy...
    create db data opt-out                          -> prefers w1, w2
    create db data logs; has w2 logs                -> only w2
create db data; ran db w1; rm db; has w2 data; has w2 logs; create db data logs -> only w1
create db data logs; ran db w1; rm db; volume_rm w1 data; has w1 data; create x data; ran x w2; rm x
    create db data logs                             -> only w1

# Nothing records which of Docker's copies is current, so any single writer waits.
has w1 data docker foreign; create db data image=pg -> only w1
    has w2 data docker foreign                      -> waits [w1, w2]: ... --node NODE data db.1`
        update db opt-out                           -> waits [w1, w2]: ...
        update db data:ro                           -> prefers w1, w2
        update db job                               -> prefers w1, w2
    has w2 data out-of-reach -> waits [w1, w2]: ...`; volume data on node w2 is in a Docker...
        update db on=w1                             -> only w1
    has w2 data; update db opt-out                  -> prefers w1, w2

# A stateful slot waits for a container to leave its data, and a follower joins it. Others go elsewhere.
has w1 data docker foreign container; create db data image=pg -> only w1
    update db opt-out                               -> none
    update db data:ro                               -> prefers w1
""")
def test_slot_takes_the_best_match(steps, expected):
    pending = Swarm(steps).pending()
    assert describe(find_best(pending, pending.allowed(unused_copies(pending)))) == expected


@table("""
create db data stateful replicas=2; ran db.2 w2     -> anywhere
    rm db; create db data stateful replicas=2       -> anywhere except w2
        queue db.2                                  -> anywhere
    rm db; create db data replicas=2                -> anywhere
    rm db; create db data                           -> anywhere

# The first service of a stack's group takes a node that suits all, if there is one.
create s_db data common-on=w2 -> anywhere except w1, w3: the services of its stack...other nodes
    down w2                                         -> anywhere
    drain w2                                        -> anywhere
    update s_db on=!w2                              -> anywhere
    old_cluster                                     -> anywhere
create s_db data common-on=!w1                      -> anywhere except w1: ...
    down w2                                         -> anywhere except w1, w2: ...
    leave w1                                        -> anywhere
create s_db data common-on=w1,w2                    -> anywhere
create s_db data; down w1                           -> anywhere
""")
def test_fresh_slot_avoids_its_siblings_copies_and_nodes_that_its_stack_cannot_use(steps, expected):
    assert describe(start_fresh(Swarm(steps).pending())) == expected
