"""Which host has the directories of a single replica."""

from tests.unit.core.orchestrator.volumes.tables import Swarm, listed, table


@table("""
create db /srv                                      -> none
    # The home moves once a task has started, because only then can it have written.
    assign db w1                                    -> none
        end db COMPLETE                             -> /srv on w1
        end db FAILED                               -> /srv on w1
        end db SHUTDOWN                             -> none
        set db host_restarted; end db FAILED        -> none
        starting db                                 -> /srv on w1
            recover                                 -> /srv on w1
    ran db w1                                       -> /srv on w1
        has w1 /srv empty                           -> empty /srv on w1
        has w1 /srv file                            -> none
        reject db w2                                -> /srv on w1
        ran db w2                                   -> /srv on w2
        assign db w2; starting db                   -> /srv on w2
        assign db w2; end db COMPLETE; old_snapshot -> /srv on w2
        update db replicas=0; prune db              -> /srv on w1
        update db /srv:ro                           -> none
        update db /other                            -> none
        update db /other /srv                       -> /srv on w1
        update db /srv/                             -> /srv/ on w1
        update db on=w2                             -> /srv on w1
        # A host that joins again has the directory under its new id.
        rejoin w1                                   -> /srv on w1
        down w1                                     -> /srv on w1
            rejoin w1                               -> /srv on w1b
        leave w1; rejoin w1                         -> /srv on w1b
            node_rm w1                              -> /srv on w1b
        update db /other; ran db w2; update db /srv -> /srv on w1
        update db /other; ran db w2; update db /srv /other; node_rm w2 -> ..., /other on w2
        update db replicas=2; ran db.2 w2           -> /srv on w1
        update db replicas=2; queue db.2            -> none
        # A removed node keeps only the directories with files.
        node_rm w1                                  -> /srv on w1
        node_rm w2                                  -> /srv on w1
        has w1 /srv empty; node_rm w1               -> none
        has w1 /srv file; node_rm w1                -> none
    # A task that is being stopped, or that has started already, does not take the home back.
    assign db w1; dismiss db; run db w2; end db@w1 FAILED -> /srv on w2
    run db w1; run db w2; set db@w1 unreachable     -> /srv on w2
create db /srv /logs /shared /socket data; ran db w1 -> /srv on w1, /logs on w1
create db /shared; ran db w1; node_rm w1            -> none
create db /uncertain /disk; ran db w1               -> /uncertain on w1, /disk on w1
create db /unexamined; ran db w1                    -> /unexamined on w1

# A service that is created again finds its directory, unless its constraints exclude the node.
create db /srv; ran db w2; rm db
    create db /srv                                  -> /srv on w2
        down w2; node_rm w2                         -> /srv on w2
    create db /srv on=!w2                           -> none
    create web /srv                                 -> none
create db /srv; ran db w1; ran db w2; rm db; create db /srv -> /srv on w2
create db /srv replicas=2; ran db.2 w2; rm db; create db /srv -> none

# So does a renamed service, with and without the old one. The file's other services do not.
create s_db /srv; ran s_db w2
    create s_pg /srv omitted=s_db                   -> /srv on w2
        rm s_db                                     -> /srv on w2
    create s_pg /srv                                -> /srv on w2
        queue s_pg; rm s_pg                         -> /srv on w2
    create s_pg /srv listed=s_db                    -> none
    rm s_db
        create s_pg /srv                            -> /srv on w2
        create t_pg /srv                            -> none
        create s_pg /srv on=w3                      -> none
        create s_pg /own; ran s_pg w1; update s_pg /own /srv -> /own on w1

# After a recovery, the slot may have moved since the backup.
create db /srv; ran db w1; backup
    recover w1 w2 w3                                -> /srv on w1
        node_rm w1                                  -> /srv on w1
    run db w2; recover w1 w2 w3                     -> /srv on w2
        down w2; node_rm w2                         -> /srv on w2
    ran db w2; recover w1 w2 w3                     -> /srv on w2
        ran db w3                                   -> /srv on w3
        update db on=!w2                            -> /srv on w2
    ran db w2 chosen=w2; recover w1 w2 w3; node_rm w2 -> /srv on w2
    ran db w2; ran db w1; recover w1 w2 w3          -> /srv on w1
    create web /srv; run web w2; recover w1 w2 w3; queue db -> /srv on w1

# A path with the node's name in it.
create db /srv/{node}; ran db w2                    -> /srv/{{.Node.Hostname}} on w2
    has w2 /srv/w2 empty                            -> empty /srv/{{.Node.Hostname}} on w2
    rm db; create db /srv/{node}                    -> /srv/{{.Node.Hostname}} on w2
    backup; ran db w3; recover w1 w2 w3             -> /srv/{{.Node.Hostname}} on w3
""")
def test_slot_has_the_directories_that_it_last_wrote_to(steps, expected):
    pending = Swarm(steps).pending()
    own = pending.homes.directories.own(pending.task)
    assert listed(f"{'' if e.has_files else 'empty '}{e.source} on {e.node_id}" for e in own) == expected


@table("""
create db /srv; ran db w1                           -> left none; rejected by none
    # A choice leaves the old directory for good. A move without one does not.
    ran db w2                                       -> left none; rejected by none
    ran db w1 chosen=w1                             -> left none; rejected by none
    backup; ran db w2; recover w1 w2 w3; node_rm w2 -> left w1; rejected by none
    ran db w2 chosen=w2                             -> left w1; rejected by none
        ran db w2                                   -> left w1; rejected by none
        prune db; backup; recover                   -> left w1; rejected by none
        ran db w3 chosen=w3                         -> left w1, w2; rejected by none
        ran db w1 chosen=w1                         -> left w2; rejected by none
        rm db; create db /srv                       -> left none; rejected by none
    # A rejection counts until the slot runs, or its spec changes.
    reject db w2; reject db w3                      -> left none; rejected by w2, w3
        update db                                   -> left none; rejected by w2, w3
        update db image=pg                          -> left none; rejected by none
        ran db w1                                   -> left none; rejected by none
    assign db w2; end db REJECTED                   -> left none; rejected by none
    assign db w2; end db SHUTDOWN VOLUME            -> left none; rejected by none
    update db replicas=2; reject db.2 w2            -> left none; rejected by none
create db /srv; ran db w1 chosen=w1                 -> left none; rejected by none
create db data; reject db w2                        -> left none; rejected by none
""")
def test_slot_remembers_the_hosts_that_lack_its_files(steps, expected):
    pending = Swarm(steps).pending()
    known = pending.homes.directories
    left, rejected = known.home(pending.task).left_node_ids, known.rejected.get(pending.task.service_id, ())
    assert f"left {listed(left)}; rejected by {listed(sorted(rejected))}" == expected


def test_removed_service_leaves_no_entry():
    known = Swarm("create db /srv; ran db w1; reject db w2; rm db; create web").pending().homes.directories
    assert (known.homes, known.rejected) == ({}, {})


@table("""
create db /srv                                      -> may
    ran db w1                                       -> does not
    ran db w1 finds=shared                          -> may
    ran db w1 finds=uncertain                       -> may
    ran db w1 finds=unexamined                      -> may
    ran db w1 finds=socket                          -> does not
    ran db w1 finds=shared; ran db w2               -> may
create db /srv /shared; ran db w1                   -> may
create db /srv /shared:ro; ran db w1                -> does not
""")
def test_mount_may_share_data_unless_its_workers_have_found_otherwise(steps, expected):
    pending = Swarm(steps).pending()
    assert pending.homes.directories.may_share_data(pending.task) == (expected == "may")
