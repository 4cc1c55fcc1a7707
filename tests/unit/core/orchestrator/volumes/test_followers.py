"""Where a job, a single reader or a member of a stack finds another service's copy."""

from tests.unit.core.orchestrator.volumes.tables import Swarm, describe, listed, table

from swarmnet.core.orchestrator.slots.volumes import followers


@table("""
create dump data:ro job                             -> none
    has w1 data                                     -> none

# It waits for the node of a stateful service's current copy, unless a constraint names another.
create db data; run db w2
    create dump data:ro job                         -> only w2
        has w1 data                                 -> only w2
        down w2                                     -> only w2
        stop db; update db replicas=0               -> only w2
        stop db; ran db w3 chosen=w3                -> only w3
        update dump on=w2                           -> only w2
        update dump on=w1                           -> none
        update dump on=!w2                          -> none
        update db opt-out                           -> prefers w2
        recover w1 w2 w3                            -> only w2
        stop db; down w2; rejoin w2                 -> only w2
    create reader data:ro; ran reader w1            -> only w2
create db data; ran db w2; rm db; create dump data:ro job -> only w2
    create pg data; ran pg w3; queue dump           -> only w3
        update pg replicas=0                        -> only w3
    create pg data; queue dump                      -> only w2
create db data-{node}; run db w2; create dump data-{node}:ro job -> only w2

# Of several replicas, any that is active will do, or else the lowest.
create db data stateful replicas=2; ran db w2; ran db.2 w1; create dump data:ro job -> only w1, w2
    update db replicas=1                            -> only w2
    update db replicas=0                            -> only w2
    ran dump w1                                     -> only w1
    update dump on=w1; update db replicas=0         -> only w1

# It needs all of its stateful services' volumes, and otherwise takes the node with most of the others.
create db data; create log logs; run db w1
    run log w1; create dump data:ro logs:ro job     -> only w1
    run log w2; create dump data:ro logs:ro job
        -> waits: no node has all...: data is on w1, and logs is on w2. ...
        update log opt-out                          -> only w1
        update log opt-out; update db opt-out       -> prefers w1, w2
            create x logs opt-out; run x w1; queue dump -> prefers w1
            update dump on=!w1                      -> prefers w2
create web data replicas=2; ran web w2; ran web.2 w1; create dump data:ro job -> prefers w1, w2
    update web replicas=0 opt-out                   -> prefers w2
    ran web w1; ran web w3; update web replicas=1 opt-out -> prefers w3

# After a recovery, only an operator can tell which of a slot's copies is the newer.
create db data; ran db w1; backup; ran db w2; recover w1 w2 w3
    create dump data:ro job                         -> waits [w1, w2]: cannot tell which copy...
        update dump on=w2                           -> only w2
        ran db w2 chosen=w2                         -> only w2
create db data; ran db w1; backup; run db w2; recover w1 w2 w3
    create dump data:ro job                         -> waits [w1, w2]: ...

# A stateful service without a node may yet get its copy anywhere.
create db data
    create reader data:ro -> waits: volume data belongs to the stateful service db, ... to a node
        has w1 data                                 -> waits: ...
        update reader on=w1                         -> none
        update db opt-out                           -> none
        update db replicas=0                        -> waits: ...
            has w1 data                             -> only w1
            has w1 data; update reader on=!w1       -> none
    create load data job                            -> waits: ...
        # A job may fill the volume of a stopped one, on a node on which that could use it.
        update db replicas=0                        -> none
            update db on=w2 -> anywhere except w1, w3: service db could not use...other nodes
                update load on=!w2                  -> none
            create x data opt-out; run x w1; queue load -> anywhere except w1: ...
            create x data; ran x w1; ran x w2; rm x; volume_rm w2 data; queue load -> none
create db data stateful global replicas=0; create load data job -> waits: ...
create db data stateful replicas=2; ran db.2 w2; create dump data:ro job -> only w2
    update db replicas=1                            -> waits: ...
""")
def test_follower_goes_to_the_copy_in_use(steps, expected):
    assert describe(followers.follow(Swarm(steps).pending())) == expected


@table("""
create s_app data; run s_app w2
    create s_cron data                              -> only w2
        down w2                                     -> only w2
        stop s_app; update s_app replicas=0         -> only w2
        update s_cron opt-out                       -> prefers w2
        update s_cron on=w1                         -> none
        update s_app replicas=2                     -> none
        old_cluster                                 -> none
    create t_cron data                              -> none
    create cron data                                -> none
    # It also goes to the volumes that others share with both, but its own come first.
    create s_log logs                               -> none
        update s_log common-volume=data             -> only w2
            update s_log on=!w2                     -> none
            create s_x logs; run s_x w3; queue s_log -> only w3
    queue s_app                                     -> none
create app data; run app w2; create cron data       -> none
create s_app data-{node}; run s_app w2; create s_cron data-{node} -> only w2
""")
def test_single_replicas_of_a_stack_get_one_copy(steps, expected):
    assert describe(followers.join_stack(Swarm(steps).pending())) == expected


@table("""
create db data; run db w2
    create app data:ro logs                         -> only w2
        update app opt-out                          -> prefers w2
        update app stateful                         -> none
        update app replicas=2                       -> none
        update app on=!w2                           -> none
        create x logs; run x w2; queue app          -> none
    create app data                                 -> none
""")
def test_new_writer_goes_to_what_it_reads_unless_it_would_share_what_it_writes(steps, expected):
    assert describe(followers.join_for_input(Swarm(steps).pending())) == expected


@table("""
create bare; create a data-2; create b data-2:ro; create c data-2 job; create d logs; create me data-2 -> a
create db data-{slot} replicas=2; create me data-2  -> db
create db data-{slot}; create me data-2             -> none
create db data-{slot} replicas=0; create me data-1  -> db
create db data-{slot} replicas=0; create me data-2  -> none
create db data-1; create me data-{slot}             -> db
""")
def test_other_writers_include_services_without_a_task(steps, expected):
    pending = Swarm(steps).pending()
    assert listed(e.spec.name for e in followers.other_writers(pending, pending.mounts[0].source)) == expected
