"""What makes a task wait on node w1, and what only warns. The tables follow the order of the checks."""

import re

from tests.unit.core.orchestrator.volumes.tables import Swarm, describe, listed, table

from swarmnet.core.orchestrator.slots.volumes import obstacles
from swarmnet.core.orchestrator.slots.volumes.locate import locate
from swarmnet.core.orchestrator.slots.volumes.outcomes import Found
from swarmnet.core.orchestrator.slots.volumes.protection import Protection

_KINDS = {
    "emptied": "because its copy is gone",
    "gone": "is gone from node",
    "restore": "has new files",
    "removed writer": "a removed service's task",
    "sibling": "stateful replicas do not share",
    "former name": "former name",
    "other executor": "would be empty for image",
    "unmountable": "is the other executor's|is in a Docker engine",
    "second writer": "is a second writer",
    "container": "container c1 writes",
    "left behind": "left behind",
    "better copy": "although there is one on|Docker has another",
    "other directory": "without the data in another node's",
}


def _outcome(steps):
    """Return the wait and the warnings. A task without protection waits only if it needs that node."""
    swarm = Swarm(steps)
    pending, node = swarm.pending(), swarm.node("w1")
    is_required = isinstance(found := locate(pending), Found) and found.is_required
    may_wait = is_required or pending.is_protected(Protection.ONE_WRITER)
    return obstacles.find_wait(pending, node) if may_wait else None, obstacles.find_warnings(pending, node)


def _kind(text):
    return next(kind for kind, pattern in _KINDS.items() if re.search(pattern, text))


@table("""
# Nothing is wrong with a first start, or with a return.
create db data /srv /shared anonymous               -> starts
    ran db w1                                       -> starts

# The volume is gone.
create db data; ran db w1; lose w1 data             -> waits: gone
    update db replicas=2 stateful                   -> waits: gone
    update db opt-out                               -> warns: emptied
    update db replicas=2                            -> warns: emptied
    queue db chosen=w1 empty                        -> warns: emptied
    queue db chosen=w1                              -> waits: gone
    rm db; create db data                           -> warns: emptied
    create web data                                 -> warns: second writer
    update db data:nfs                              -> starts
    update db data:ro /shared                       -> warns: emptied
    create reader data:ro                           -> waits: gone
        update reader data:ro /srv                  -> waits: gone
            update db opt-out                       -> starts
        update db opt-out                           -> starts
    create restore data job                         -> warns: second writer
        ran restore w1; lose w1 data                -> warns: second writer
        run restore w1; lose w1 data; stop restore  -> starts
        update db replicas=0                        -> starts
create db data; ran db w1; update db replicas=0; volume_rm w1 data; update db replicas=1 -> starts
create db data-{node}; ran db w1; lose w1 data-w1   -> waits: gone
create db data global stateful; ran db.0 w1; lose w1 data; queue db.0 node=w1 -> waits: gone
create db data opt-out; ran db w2; lose w2 data     -> warns: emptied
    has w1 data                                     -> starts
    update db /srv                                  -> starts

# Files are being copied back.
create db data; ran db w1; has w1 data refilled     -> starts
    queue db waiting                                -> waits: restore
    queue db waiting chosen=w1                      -> starts
    update db opt-out; queue db waiting             -> starts
    create reader data:ro stateful; queue reader waiting -> starts
    create load data job stateful; queue load waiting -> warns: second writer
create db data; ran db w1; queue db waiting         -> starts

# A removed service's task may still write. Only a stopped worker holds back a plain writer of shared storage.
create db /shared; run db w2; rm db
    create db /shared                               -> starts
        hang w2                                     -> waits: removed writer
            update db opt-out                       -> starts
            update db replicas=2                    -> starts
            update db /shared:ro /other             -> starts
            update db on=w1                         -> waits: removed writer
        down w2                                     -> starts
    create db /shared stateful                      -> waits: removed writer
        down w2                                     -> waits: removed writer
        stop db                                     -> starts
        node_rm w2                                  -> starts
        update db job                               -> starts
    create db /shared data                          -> waits: removed writer
    # A worker's word alone delays only a service that has not used the storage.
    end db ORPHANED; create pg /shared stateful replicas=2 -> waits: removed writer
        run pg.2 w3                                 -> starts
    create pg /shared stateful replicas=2; run pg.2 w3 -> waits: removed writer
create db shared; run db w2; hang w2; rm db; create db shared -> waits: removed writer
create db nfs; run db w2; hang w2; rm db; create pg nfs -> waits: removed writer
create db /socket; run db w2; hang w2; rm db; create db /socket stateful -> starts
create db /socket; run db w1; rm db; create db /socket stateful -> starts
create db /srv; run db w1; rm db; create db /srv    -> waits: removed writer
create db bound; run db w1; rm db; create db bound  -> waits: removed writer
create db data; run db w1; rm db; create db data    -> starts
create old /srv; run old w2; rm old; create db /srv stateful -> waits: removed writer
    down w2                                         -> starts
    update db on=w1                                 -> starts
    ran db w1                                       -> starts
    update db global; queue db.0 node=w1            -> starts

# Stateful replicas do not share a copy, unless they already do.
create db data stateful replicas=2; run db.2 w1     -> waits: sibling
    assign db w1; end db SHUTDOWN                   -> starts
    update db data:ro                               -> starts
    ran db w1                                       -> starts
        rm db; create db data stateful replicas=2; run db.2 w1 -> starts
        ran db w2                                   -> waits: sibling
    update db opt-out                               -> starts
create db data-{slot} stateful replicas=2; run db.2 w1 -> starts
create db data:ro stateful replicas=2; run db.2 w1  -> starts
create db /shared stateful replicas=2; run db.2 w1  -> starts
create db data; run db w2; assign db w1             -> starts

# A renamed service waits for its former name, unless they already share the data.
create s_old data; run s_old w1
    create s_db data omitted=s_old image=host       -> waits: former name
        update s_db data logs                       -> waits: former name
        update s_db opt-out                         -> warns: second writer
        ran s_db w1                                 -> starts
        stop s_old; update s_old replicas=0         -> starts
        stop s_old; rm s_old                        -> starts
    create s_db data listed=s_old                   -> warns: second writer
    stop s_old; create s_db data omitted=s_old; run s_db w1; queue s_old -> waits: former name
create s_old data; assign s_old w1; create s_db data omitted=s_old -> waits: former name
    assign s_db w1; end s_db SHUTDOWN               -> starts
create s_old /srv; run s_old w1
    create s_db /srv omitted=s_old                  -> waits: former name
        ran s_db w3                                 -> waits: former name
        update s_db opt-out                         -> starts
        ran s_db w1                                 -> starts
        stop s_old; rm s_old                        -> starts
    create s_db /srv /logs omitted=s_old image=pg   -> starts
    create s_db /srv listed=s_old                   -> starts
create s_old /srv; run s_old w2; create s_db /srv omitted=s_old -> waits: former name
    update s_db on=w1                               -> starts
create s_old /shared; run s_old w2; create s_db /shared omitted=s_old -> starts
    update s_db stateful                            -> waits: former name
        update s_db on=w1                           -> waits: former name
        ran s_db w3                                 -> starts
create s_old data /shared; run s_old w1; create s_db data logs omitted=s_old; has w1 data docker
    update s_db image=pg                            -> waits: former name

# The data is the other executor's.
create db data; ran db w1
    update db image=pg                              -> waits: unmountable
        queue db chosen=w1 empty                    -> starts
        update db opt-out                           -> warns: unmountable
    create dump data:ro job image=pg                -> waits: other executor
        update db opt-out                           -> warns: unmountable
    create load data job image=pg                   -> waits: other executor
    create reader data:ro stateful image=pg         -> waits: other executor
has w1 data docker foreign; create db data          -> waits: unmountable
    update db opt-out                               -> warns: unmountable
    update db replicas=2                            -> warns: unmountable
    update db data:ro /shared                       -> warns: unmountable
    update db image=pg                              -> starts
    queue db chosen=w1 empty                        -> starts
    ran db w1                                       -> starts
has w1 data out-of-reach; create db data image=pg   -> waits: unmountable
    has w1 data docker                              -> warns: unmountable
    update db opt-out                               -> warns: unmountable
has w2 data out-of-reach; create db data            -> warns: unmountable
    update db replicas=2                            -> starts
    assign db w1; end db SHUTDOWN                   -> starts
has w1 data out-of-reach; create db data; assign db w2; end db SHUTDOWN -> warns: unmountable...
has w1 shared out-of-reach; create db shared; ran db w2 -> starts
has w1 data docker foreign; create db data; ran db w2 -> warns: better copy
has w1 data docker; create db data:ro global stateful; assign db.0 w1; end db.0 SHUTDOWN
    queue db.0 node=w1                              -> warns: unmountable
has w1 data out-of-reach
    create db logs; ran db w1; update db logs data  -> waits: unmountable
    create x data opt-out; assign x w1; create db data -> waits: unmountable

# Another program writes to the volume.
has w1 nfs docker container; create db nfs image=pg -> starts
has w1 data docker container; create db data image=pg -> waits: container
    update db opt-out                               -> warns: second writer
    update db replicas=2                            -> warns: second writer
    update db data:ro /shared                       -> starts
    ran db w1                                       -> waits: container
        update db opt-out                           -> starts
create web data opt-out; run web w1
    create db data                                  -> warns: second writer
        ran db w1                                   -> starts
    create db data stateful replicas=2              -> warns: second writer
    create db data replicas=2                       -> starts
    create db data global; queue db.0 node=w1       -> starts
    create load data job                            -> warns: second writer
    create reader data:ro                           -> starts

# The copy is older, or another node has a better one.
has w2 nfs; create db nfs                           -> starts
create db data; ran db w1; create reader data:ro; ran reader w1; ran db w2; queue reader -> starts
create db data image=pg; has w1 data docker; has w2 data docker foreign shared -> starts
create db data opt-out; ran db w1; ran db w2        -> warns: left behind
    update db replicas=2                            -> starts
    update db replicas=2 stateful                   -> warns: left behind
    choose db w1                                    -> starts
create db data; has w2 data                         -> warns: better copy
    has w1 data                                     -> starts
    ran db w1                                       -> starts
    update db replicas=2                            -> starts
    update db global; queue db.0 node=w1            -> starts
create db data image=pg; has w2 data docker foreign -> warns: better copy
    ran db w1                                       -> starts
    update db global; queue db.0 node=w1            -> starts
    update db replicas=2                            -> warns: better copy
        update db on=!w2                            -> starts
        has w1 data docker                          -> starts
        create x data image=pg; assign x w2; queue db -> starts
    has w1 data docker foreign                      -> warns: better copy
        queue db chosen=w1                          -> starts
        update db on=w1                             -> starts

# The slot's files are in another node's directory.
create db /srv; ran db w2                           -> warns: other directory
    has w2 /srv empty                               -> starts
    queue db chosen=w1                              -> starts
    queue db chosen=w1 empty                        -> warns: other directory
    update db opt-out                               -> starts
    update db /srv:ro /other                        -> starts
    update db /other                                -> starts
    update db /srv /other                           -> warns: other directory
create db /srv stateful replicas=2; ran db w2       -> warns: other directory
    queue db.2                                      -> starts
    update db on=w1                                 -> starts
    update db /srv:ro                               -> starts
    ran db.2 w1                                     -> starts
    update db opt-out                               -> starts
create db /srv replicas=2; ran db w2; update db stateful -> starts
create db /shared stateful replicas=2; ran db w2    -> starts
create db bound stateful replicas=2; ran db w2      -> starts
create db /srv stateful global; ran db.0 w2; queue db.0 node=w1 -> starts

# The first check that applies decides, whichever mount it concerns. Warnings keep that order too.
create old /shared; run old w2; rm old
    create db /shared logs data; ran db w1; has w1 logs refilled; queue db waiting -> waits: restore
        lose w1 data                                -> waits: gone
    create db data /shared stateful replicas=2; run db.2 w1 -> waits: removed writer
create s_old logs; run s_old w1; create s_db logs data omitted=s_old stateful replicas=2 -> waits: former name
    run s_db.2 w1                                   -> waits: sibling
has w1 logs docker container; has w1 data out-of-reach; create db logs data image=pg -> waits: unmountable
    create x ref; run x w1; update db logs data ref:ro; queue db -> waits: other executor
create db old data opt-out; ran db w1; update db old; ran db w2; lose w1 data; has w2 new; has w1 ref docker
    create x logs opt-out; run x w1; update db new old logs ref data; queue db
        -> warns: emptied, unmountable, second writer, left behind, better copy
""")
def test_protection_makes_an_obstacle_a_wait_or_a_warning(steps, expected):
    wait, warnings = _outcome(steps)
    warns = f"warns: {listed(map(_kind, warnings))}" if warnings else "starts"
    assert (f"waits: {_kind(wait.reason)}" if wait else warns) == expected


@table("""
create db data; ran db w1; lose w1 data
    -> waits [w1]: volume data is gone ...`swarmnet volume choose --empty --node w1 data db.1`
    has w2 data -> waits [w1, w2]: ...db.1`. Or choose among data on w2 with `...`
        update db on=w1                             -> waits [w1]: ...
        create x data; run x w2; queue db           -> waits [w1]: ...
    has w2 data docker                              -> waits [w1]: ...
    create reader data:ro                           -> waits: volume data of db.1 is gone from node w1
    update db opt-out                               -> db.1 gets an empty volume data, ... gone from node w1
create db data opt-out; ran db w2; lose w2 data     -> db.1 gets an empty ... gone from its previous node
create db data global stateful; ran db.0 w1; lose w1 data; has w2 data; queue db.0 node=w1
    -> waits [w1]: ... --empty --node w1 data db.w1`
create db bound; ran db w1; has w1 bound refilled; queue db waiting
    -> waits [w1]: ... `swarmnet volume choose --node w1 bound db.1`
create db /shared; run db w2; hang w2; rm db; create db /shared
    -> waits: ... writes to /shared has stopped on node w2. ...`swarmnet node rm --force w2`...
create db data stateful replicas=2; run db.2 w1 -> waits: db.2 writes to volume data ... data-{{.Task.Slot}}
create s_a /srv; run s_a w2; create s_b /srv
    -> waits: s_a.1 writes to /srv on node w2, ... two services ... remove the ... lists both
create db data; ran db w1
    update db image=pg -> waits [w1]: ...`swarmnet volume choose --empty --node w1 data db.1`
    create dump data:ro job image=pg -> waits: ... because containers and ... like that of db.1: ...
    create load data job -> load.1 ... beside db.1 ... or scale that service to zero first
has w1 data docker container; create db data image=pg
    -> waits: container c1 ... once that has stopped, ... read-only
    create x data image=pg; run x w1; update db opt-out; queue db
        -> db.1 ... beside container c1, x.1 ... or use another volume
create db data; has w2 data -> db.1 ... there is one on w2. To use that data, ... to its node
create db data image=pg; has w1 data docker foreign; has w2 data docker foreign
    -> db.1 ... another on w2. To use that, ... `swarmnet volume choose`
create db data data; has w2 data                    -> db.1 gets an empty volume data, although ... on w2. ...
create db data opt-out; ran db w1; ran db w2
    -> db.1 ... left behind on node w1, which ... `swarmnet volume ls`
has w1 data out-of-reach; network_only w1; create db data -> waits [w1]: ... --empty --node NODE data db.1`
""")
def test_message_names_the_data_and_how_to_go_on(steps, expected):
    wait, warnings = _outcome(steps)
    (message,) = [describe(wait)] if wait else warnings
    assert message == expected


@table("""
create db data                                      -> none
    has w2 data docker foreign                      -> unmountable
        update db on=w1                             -> none
        update db stateful replicas=2               -> unmountable
    has w2 data out-of-reach                        -> unmountable
create db data stateful replicas=2; run db.2 w1     -> none
create db /shared; run db w2; hang w2; rm db; create db /shared -> removed writer
create s_old /srv; run s_old w2; create s_db /srv   -> former name
""")
def test_some_obstacles_hold_on_any_node(steps, expected):
    wait = obstacles.find_wait(Swarm(steps).pending(), obstacles.ANY_NODE)
    assert (_kind(wait.reason) if wait else "none") == expected


@table("""
create db data ref:ro; has w1 data; has w2 ref      -> w1
create db data-{node}; leave w3                     -> w1, w2
create s_old /srv; run s_old w2
    create s_db /srv omitted=s_old                  -> w2
    create s_db /srv listed=s_old                   -> none
    rm s_old; create db /srv                        -> w2
""")
def test_contested_nodes_are_those_on_which_another_writer_may_be(steps, expected):
    assert listed(node.meta.id for node in obstacles.contested_nodes(Swarm(steps).pending())) == expected


@table("""
create web data opt-out; run web w1; create db data replicas=2 -> second writer
""")
def test_prediction_warns_of_any_second_writer(steps, expected):
    swarm = Swarm(steps)
    pending = swarm.pending()
    pending.task.meta.id = ""
    assert listed(map(_kind, obstacles.find_warnings(pending, swarm.node("w1")))) == expected
