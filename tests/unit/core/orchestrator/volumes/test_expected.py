"""The data that the worker of node w1 must find before it starts a task."""

from tests.unit.core.orchestrator.volumes.tables import Swarm, listed, table

from swarmnet.core.orchestrator.slots.volumes.expected import expected_data, rejection_on


@table("""
# A volume that the slot last used on this node must exist.
create db data                                      -> none
    has w1 data                                     -> none
    assign db w1; end db SHUTDOWN                   -> none
    ran db w2; has w1 data                          -> none
    ran db w1                                       -> data exists
        update db logs ref:ro anonymous data        -> data exists
        update db data:ro                           -> none
        update db image=pg                          -> none
        queue db chosen=w1 empty                    -> none
        ran db w2                                   -> none
        # A protected slot insists until an operator gives in. Any other starts at its next attempt.
        reject db w1                                -> data exists
        reject db w1 empty                          -> none
        update db opt-out                           -> data exists
            reject db w1                            -> none
                ran db w1                           -> data exists
create db data-{node}; ran db w1                    -> data-{{.Node.Hostname}} exists
create db data global; ran db.0 w1; queue db.0 node=w1 -> data exists

# Shared storage and disks must be mounted. Where this node had them, local files do not count either.
create db /shared                                   -> none
    ran db w2                                       -> /shared mounted
        update db /shared:ro                        -> none
        reject db w1                                -> none
        reject db w3                                -> /shared mounted
        update db stateful; reject db w1            -> /shared mounted
        create web /shared                          -> none
    ran db w1                                       -> /shared mounted
        update db stateful                          -> /shared mounted_here
    ran db w2; ran db w1 finds=own; update db opt-out -> /shared mounted
create db shared; ran db w2                         -> shared mounted
create db shared global; ran db.0 w1; queue db.0 node=w1 -> shared mounted
create db /disk; ran db w1                          -> /disk mounted_here
    reject db w1                                    -> /disk mounted_here
    update db opt-out                               -> /disk mounted
create db /disk opt-out; ran db w2                  -> none
create db disk; ran db w1                           -> disk mounted
    ran db w2                                       -> none

# Away from its host, a directory must have files if it had some.
create db /srv; ran db w1                           -> none
create db /srv; ran db w2                           -> /srv has_files
    has w2 /srv empty                               -> none
    update db /other /srv                           -> /srv has_files
    update db /srv data                             -> /srv has_files
    update db opt-out                               -> none
    reject db w1                                    -> /srv has_files
    queue db chosen=w1                              -> /srv has_files
    queue db chosen=w1 empty                        -> none
    node_rm w2                                      -> /srv has_files
    rm db; create db /srv                           -> /srv has_files
create db /srv; ran db w1; ran db w2                -> /srv has_files
create db /disk; ran db w2                          -> /disk has_files
create db /disk; ran db w1; ran db w2               -> /disk mounted_here has_files
create s_db /srv; ran s_db w2; create s_pg /srv omitted=s_db -> /srv has_files
    rm s_db                                         -> /srv has_files
create db /srv; ran db w1; backup; ran db w2; recover w1 w2 w3 -> /srv has_files

# So must a copy that a job was to restore after the slot's node was removed.
create db data; ran db w2; node_rm w2               -> none
    has w1 data                                     -> data has_files
    update db data memory; has w1 memory            -> none
    create x data; ran x w1; queue db               -> none
""")
def test_task_expects_what_its_slot_has_written(steps, expected):
    swarm = Swarm(steps)
    pending = swarm.pending()

    def describe(data):
        mounted = "mounted_here" if data.mounted_here else "mounted"
        needs = [word for word, flag in ((mounted, data.mounted), ("has_files", data.has_files)) if flag]
        return " ".join([pending.mounts[data.mount].source, *(needs or ["exists"])])

    assert listed(map(describe, expected_data(pending, swarm.node("w1")))) == expected


@table("""
create db data                                      -> none on w1, none on any
    reject db w1                                    -> w1 on w1, w1 on any
        assign db w1                                -> w1 on w1, w1 on any
        run db w1                                   -> none on w1, none on any
        ran db w2                                   -> w1 on w1, none on any
        reject db w2                                -> w1 on w1, w2 on any
        assign db w1 unprepared; end db REJECTED    -> w1 on w1, w1 on any
    assign db w1; end db REJECTED                   -> none on w1, none on any
    assign db w1; end db SHUTDOWN VOLUME            -> none on w1, none on any
""")
def test_rejection_counts_until_a_later_task_has_run_or_ended(steps, expected):
    swarm = Swarm(steps)
    tasks = (rejection_on(swarm.pending().in_slot, node) for node in (swarm.node("w1"), None))
    assert "{} on w1, {} on any".format(*(task.node_id if task else "none" for task in tasks)) == expected
