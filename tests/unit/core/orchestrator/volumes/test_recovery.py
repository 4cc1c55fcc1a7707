"""Who waits for which node after a recovery. `recover w1` means that only w1 has connected since."""

import re

from tests.unit.core.orchestrator.volumes.tables import Swarm, listed, table

from swarmnet.core.orchestrator.slots.volumes.recovery import await_recovery, moved_to


@table("""
create db data; ran db w1                           -> passes
    # A stopped stateful slot waits for all workers, even for lost ones, until they are removed.
    recover                                         -> awaits w1, w2, w3; offers w1
    recover w1 w2 w3                                -> passes
    recover w1 w2                                   -> awaits w3; offers w1
        down w3                                     -> awaits w3; offers w1
        leave w3                                    -> passes
        node_rm w3                                  -> passes
        queue db chosen=w1                          -> passes
        choose db w1                                -> passes
        update db on=w2                             -> awaits w3; offers none
        update db logs                              -> awaits w3; offers none
        # Without protection, it waits only for nodes that are expected.
        update db opt-out                           -> awaits w3; offers w1
            down w3                                 -> passes
            update db logs                          -> passes
            node_rm w1                              -> passes
        update db replicas=2                        -> passes
            update db stateful                      -> awaits w3; offers w1
    # A slot that one worker still ran has not moved on, if its recovered home has reported too.
    run db w1; recover w1; stop db                  -> passes
        update db logs                              -> awaits w2, w3; offers none
        node_rm w1                                  -> awaits w2, w3; offers none
    backup; run db w2
        recover w1 w2                               -> passes
        recover w2                                  -> awaits w1, w3; offers w1, w2
        recover w1                                  -> awaits w2, w3; offers w1
    # Once it has run again, its home is certain.
    recover w1; ran db w1                           -> passes
create db data-{node}; ran db w1; recover w1        -> awaits w2, w3; offers w1
create db data global stateful; recover; queue db.0 node=w1 -> passes
create db data:ro stateful; recover w1              -> awaits w2, w3; offers none
create reader data:ro; ran reader w1; recover w1    -> passes
create db data; ran db w1; step_clock -3600; recover w1 w2; down w3 -> awaits w3; offers w1

# The recovered state may lack a service, so a new one waits too, but not for a node that is lost.
recover w1 w2; down w1
    create db data                                  -> awaits w3; offers none
        down w3                                     -> passes
    create db data opt-out                          -> passes
    create db data job                              -> passes
create db data; recover w1 w2; down w3              -> awaits w3; offers none
backup; create db /srv; ran db w3; recover w1 w2; create db /srv -> awaits w3; offers none

# A directory's slot may have moved since the backup.
create db /srv; ran db w1; backup
    recover w1 w2                                   -> awaits w3; offers none
        down w3                                     -> awaits w3; offers none
        update db replicas=0                        -> awaits w3; offers none
        update db opt-out                           -> passes
        ran db w1                                   -> passes
    recover w1 w2 w3                                -> passes
    run db w2; recover w2                           -> awaits its task on w2
        queue db chosen=w1                          -> awaits its task on w2
        stop db                                     -> passes
        leave w2                                    -> awaits w1, w3; offers none
        update db opt-out                           -> passes
    create web /srv; run web w2; recover w1 w2 w3; queue db -> passes
create db /srv data:ro; ran db w1; recover w1       -> awaits w2, w3; offers w1
create db /srv opt-out; recover w1                  -> passes
create db /srv; backup; run db w2; recover w2; stop db -> passes

# A stateful slot on shared storage must not run beside a task that the recovered state lacks.
create db /shared stateful replicas=2; ran db w1
    recover w1                                      -> awaits w2, w3; offers none
    run db w1; recover w1                           -> passes
    backup; run db w2; recover w1 w2 w3             -> awaits its task on w2
        queue db.2                                  -> passes
        stop db                                     -> passes
create db stateful; recover                         -> passes
create db /shared stateful; recover w1; ran db w1   -> awaits w2, w3; offers none
create db /shared:ro stateful; recover              -> passes
create db /shared; ran db w1; backup; run db w2; recover w2 -> passes

# A job or a reader waits while the stateful slot that it follows may have moved, unless it names a node.
create db data; ran db w1
    recover w1 w2
        create reader data:ro                       -> awaits w3; offers w1
            down w3                                 -> awaits w3; offers w1
        create dump data job                        -> awaits w3; offers w1
        create dump data job on=!w1                 -> awaits w3; offers none
        create dump data job on=w1                  -> passes
        create web data:ro replicas=2               -> passes
        create web data opt-out                     -> passes
        update db opt-out; create reader data:ro    -> passes
    run db w1; recover w1; create reader data:ro    -> passes
""")
def test_slot_waits_for_the_nodes_that_may_have_its_newest_data_or_task(steps, expected):
    assert _summary(await_recovery(Swarm(steps).pending())) == expected


def _summary(wait):
    if wait is None:
        return "passes"
    if stop := re.match(r"it waits until its previous task has stopped on node (\w+)", wait.reason):
        return f"awaits its task on {stop[1]}"
    nodes = re.match("the swarm was recovered, and (.*) may have newer data", wait.reason)[1]
    return f"awaits {nodes}; offers {listed(copy.node.hostname for copy in wait.choices)}"


@table("""
create db data; ran db w1; backup
    recover w1 w2 w3                                -> none
    ran db w2; recover w1 w2 w3                     -> none
    run db w2; recover w1 w2                        -> w2
        update db on=!w2                            -> none
    run db w2; recover w2 w3                        -> none
    run db w2; run db w3; recover w1 w2 w3          -> none
    create web data; run web w2; recover w1 w2 w3; queue db -> none
create db data logs; ran db w1; backup; run db w2; recover w1 w2 -> w2
""")
def test_slot_has_moved_if_its_home_has_reported_and_exactly_one_other_node_ran_it(steps, expected):
    pending = Swarm(steps).pending()
    node = moved_to(pending, pending.home_node)
    assert (node.hostname if node else "none") == expected
