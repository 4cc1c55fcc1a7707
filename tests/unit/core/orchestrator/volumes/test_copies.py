"""What the swarm knows about the data behind a mount on one node."""

import pytest
from tests.unit import local_raft as local
from tests.unit.core.orchestrator.volumes.tables import Swarm, listed, table

from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.orchestrator.slots.volumes.copies import Copy
from swarmnet.core.orchestrator.slots.volumes.names import location_on


def _copies(pending):
    """Return the copies of the task's first mount: of its volume if that is local, else of its location."""
    if pending.written or pending.read:
        copies = pending.copies.of(pending.task)
    else:
        copies = pending.copies.named(location_on(pending.mounts[0], pending.task, types.Node())).values()
    return sorted(copies, key=lambda copy: copy.node.meta.id)


def _each(steps, describe):
    pending = Swarm(steps).pending()
    return "; ".join(f"{e.node.meta.id} {describe(e, pending.spec)}" for e in _copies(pending)) or "none"


@table("""
create db data                                      -> none
    has w1 data                                     -> w1 USABLE
    has w1 data out-of-reach                        -> none
    assign db w1                                    -> w1 USABLE
    ran db w1                                       -> w1 USABLE
        lose w1 data                                -> w1 GONE
            has w1 data refilled; ran db w1         -> w1 REFILLED
            has w1 data docker                      -> w1 GONE
            create x data image=pg; ran x w1        -> w1 USABLE
        has w1 data refilled                        -> w1 REFILLED
        has w1 data docker                          -> w1 USABLE
        node_rm w1                                  -> none
        # Containers and processes have separate volumes, and the slot's own copy decides.
        update db image=pg                          -> w1 UNMOUNTABLE
            has w1 data docker                      -> w1 UNMOUNTABLE
    has w1 data docker                              -> w1 UNMOUNTABLE
        update db image=pg                          -> w1 USABLE
        has w1 data                                 -> w1 USABLE
create db data stateful; ran db w1; create web data image=pg opt-out; ran web w1 -> w1 UNMOUNTABLE
create db bound; ran db w1; update db image=pg      -> w1 USABLE
create db data opt-out; ran db w1; has w1 data docker; update db image=pg -> w1 UNMOUNTABLE
create db data-{node}; ran db w1; has w2 data-w2; has w3 data-w1 -> w1 USABLE; w2 USABLE
create db data-{slot}; has w1 data-1; has w2 data-2 -> w1 USABLE
create db data; ran db w1; ran db w2 finds=shared; rm db; create db data -> w1 USABLE
""")
def test_state_says_what_a_task_would_find(steps, expected):
    assert _each(steps, lambda copy, spec: copy.state_for(spec).name) == expected


@table("""
# `*` marks a stateful user.
create db data
    has w1 data                                     -> w1 none
    has w1 data foreign                             -> w1 none (foreign)
        assign db w1                                -> w1 db.1*
        has w1 data docker; has w2 data             -> w1 none (foreign); w2 none
    ran db w1                                       -> w1 db.1*
        update db opt-out                           -> w1 db.1
        update db replicas=0; prune db              -> w1 db.1*
        rm db; create db data                       -> w1 db.1*
        ran db w2                                   -> w1 none (left behind); w2 db.1*
            rm db; create db data                   -> w1 none (left behind); w2 db.1*
            create web data opt-out; run web w1     -> w1 web.1; w2 db.1*
        create dump data job; run dump w1           -> w1 db.1*
        create reader data:ro; run reader w1        -> w1 db.1*
        # A host that joins again keeps its copy, but another host of its name does not get it.
        leave w1; rejoin w1                         -> w1b db.1*
            leave w1b; rejoin w1b                   -> w1bb db.1*
        leave w1; rejoin w1; volume_rm w1b data     -> w1 db.1*
        leave w1; rejoin w1; volume_rm w1b data; has w1b data -> w1 db.1*; w1b none
        down w1; rejoin w1                          -> w1 db.1*; w1b db.1*
        leave w1; has w2 data                       -> w1 db.1*; w2 none
        ran db w2; leave w1; rejoin w1              -> w1b none (left behind); w2 db.1*
        ran db w2; rm db; leave w1; rejoin w1; create db data -> w1b none (left behind); w2 db.1*
create db data:ro; assign db w1                     -> w1 none
create db data opt-out; ran db w1; rm db; create x data -> w1 db.1

# A slot that is scaled away keeps its copy, unless it is ordinary and a sibling has left that copy.
create web data replicas=2; ran web.2 w1; ran web w1 -> w1 web.1, web.2
    update web replicas=1                           -> w1 web.1*, web.2
    ran web w2                                      -> w1 web.2; w2 web.1
        update web replicas=1                       -> w1 none (left behind); w2 web.1*
        update web replicas=1 stateful              -> w1 web.2*; w2 web.1*
create agent data global; run agent.0 w1; run agent.0 w2 -> w1 agent; w2 agent
""")
def test_users_are_the_slots_whose_newest_data_a_copy_has(steps, expected):
    def describe(copy, _):
        users = listed(f"{slot}{'*' if stateful else ''}" for slot, stateful in sorted(copy.users.items()))
        return users + (" (left behind)" if copy.is_left_behind else " (foreign)" if copy.is_foreign else "")

    assert _each(steps, describe) == expected


@table("""
create db data; ran db w1                           -> w1 db.1 active certain
    update db replicas=0                            -> w1 db.1 certain
    run db w1; update db replicas=0                 -> w1 db.1 active certain
    recover w1                                      -> w1 db.1 active
    leave w1; rejoin w1                             -> w1b db.1 active certain
        create web data; assign web w1b             -> w1b db.1 active certain, web.1 active certain
    run db w1; recover w1                           -> w1 db.1 active certain
    rm db; create db data                           -> w1 none

# A location has no home. Its writer is the task that runs, or the last one of a slot that is restarting.
create db /shared; run db w1                        -> w1 db.1 active certain
    dismiss db; update db replicas=0; create web /shared -> w1 db.1 active certain
    stop db                                         -> w1 db.1 active certain
        run db w2                                   -> w1 none; w2 db.1 active certain
        create web /shared                          -> w1 none
    rm db; create db /shared                        -> w1 none
create db /shared job; run db w1                    -> w1 none
create db /shared; assign db w1                     -> w1 db.1 active certain
    node_rm w1                                      -> none
""")
def test_writers_are_the_slots_that_write_or_will(steps, expected):
    def describe(copy, _):
        return listed(
            f"{slot}{' active' if e.is_active else ''}{' certain' if e.is_certain else ''}"
            for slot, e in copy.writers.items()
        )

    assert _each(steps, describe) == expected


@table("""
create db /srv
    assign db w1                                    -> w1 True
    ran db w1                                       -> w1 False
    ran db w1 finds=disk                            -> w1 False
    ran db w1 finds=socket                          -> w1 False
    ran db w1 finds=unexamined                      -> w1 True
    ran db w1 finds=uncertain; ran db w2 finds=shared -> w1 True; w2 True
create db data; assign db w1                        -> w1 False
""")
def test_location_may_be_shared_until_it_is_examined(steps, expected):
    assert _each(steps, lambda copy, _: copy.may_be_shared) == expected


@table("""
create db /shared; run db w1                        -> w1 none
    rm db; create new /shared                       -> w1 confirmed
        hang w1                                     -> w1 confirmed
        stop db                                     -> w1 none
        # A stored task shows when it has stopped. Of an orphan, only its worker's word is left.
        end db SHUTDOWN                             -> w1 none
        end db ORPHANED                             -> w1 reported
            leave w1                                -> w1 none
            recover w1                              -> w1 confirmed
        end db ORPHANED; prune db                   -> w1 reported
        unassign db                                 -> w1 reported
backup; create db /shared; run db w1; recover w1; create new /shared -> w1 confirmed
create db /shared; ran db w1; update db /other; run db w1; rm db; end db ORPHANED; create new /shared
    -> w1 none
""")
def test_removed_service_counts_while_its_task_may_write(steps, expected):
    def describe(copy, _):
        return listed("confirmed" if each else "reported" for each in copy.removed_writers)

    assert _each(steps, describe) == expected


PLAIN, BUSY = types.VolumeCopy(), types.VolumeCopy(docker=True, container="c1")


@pytest.mark.parametrize(
    ("records", "executor", "image", "is_out_of_reach", "is_mountable", "container"),
    [
        ([PLAIN, BUSY], "docker", "pg", False, True, "c1"),
        ([PLAIN, BUSY], "docker", "host", False, True, ""),
        ([BUSY], "process", "pg", False, True, "c1"),  # its engine is away for now
        ([BUSY], "process", "pg", True, False, ""),
        ([PLAIN], "process", "pg", False, True, ""),
        ([PLAIN], "process", "host", True, False, ""),
    ],
)
def test_image_and_engine_decide_which_volume_a_task_gets(
    records, executor, image, is_out_of_reach, is_mountable, container
):
    node, spec = local.node("w1", 1, capabilities={"executors": [executor]}), types.ServiceSpec(image=image)
    copy = Copy("data", node, records, is_out_of_reach=is_out_of_reach)
    assert (copy.is_mountable_by(spec), copy.container_beside(spec)) == (is_mountable, container)


def test_copies_on_a_node_are_the_existing_ones_that_a_task_mounts():
    swarm = Swarm("has w1 data; has w1 ref; has w1 other; create db data logs ref:ro")
    pending, node = swarm.pending(), swarm.node("w1")
    assert [copy.name for copy in pending.copies.on(pending.task, node)] == ["data", "ref"]
    assert [copy.name for copy in pending.copies.on(pending.task, node, written=True)] == ["data"]


@table("""
create db data                                      -> w2 db.1
    ran db w1                                       -> w1 db.1; w2 db.1
create db /srv                                      -> w2 db.1
create db data:ro                                   -> w2 none
""")
def test_task_counts_as_soon_as_its_transaction_has_placed_it(steps, expected):
    swarm = Swarm(steps)
    pending = swarm.pending()
    _copies(pending)
    pending.task.node_id = "w2"
    pending.copies.add_placed(pending.task, swarm.node("w2"))
    assert "; ".join(f"{e.node.meta.id} {listed(map(str, e.writers))}" for e in _copies(pending)) == expected
