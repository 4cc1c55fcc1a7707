"""Which of several copies a new task takes, as "Choice of a copy" in docs/volume-reference.md states it."""

import pytest
from tests.unit.cli.commands.simulated_swarm import CACHE, DB, JOB, READ, WRITE, Swarm, on
from tests.unit.fake_swarm import make_host

from swarmnet.api.v1 import types_pb2 as types

pytestmark = pytest.mark.slow

OUT = "--mount=source=out,target=/out"
PER_SLOT = "--stateful --mount=source=v{{.Task.Slot}},target=/srv"
NOWHERE = "--constraint=node.labels.disk==ssd"
STACK = "--label=com.docker.stack.namespace=s"


@pytest.fixture
def swarm(tmp_path, capsys, monkeypatch):
    for host in make_host(tmp_path, capsys, monkeypatch):
        yield Swarm(host, tmp_path)


def give(swarm, node, *, stateful=True, **volumes):
    """Put copies on a node, each with the slots that last wrote to it, such as "db.1 cron.1"."""

    def user(slot):
        service, number = slot.split(".")
        return {"service": service, "slot": int(number), "stateful": stateful}

    swarm.hosts[node].volumes = [
        types.VolumeCopy(name=name, users=map(user, slots.split())) for name, slots in volumes.items()
    ]
    swarm.wait(0)


def leave_copy_on_w1(swarm):
    """Leave one copy behind on w1, and none elsewhere."""
    swarm.create_on("w1", "old", CACHE)
    swarm.run("service update -d --constraint-add=node.hostname==w2 old")
    swarm.run("service rm old")
    give(swarm, "w2")


@pytest.mark.parametrize(("worse", "better"), [("other.1", "db.1"), ("other.2", "other.1"), ("", "other.1")])
def test_slot_prefers_its_own_copy_and_then_one_of_its_number(swarm, worse, better):
    give(swarm, "w2", data=worse)
    give(swarm, "w3", data=better)
    swarm.create("db", DB)
    assert swarm.running_on("db") == ["w3"]


def test_slot_prefers_any_copy_to_one_that_was_left_behind(swarm):
    leave_copy_on_w1(swarm)
    give(swarm, "w3", data="")
    swarm.create("db", DB)
    assert swarm.running_on("db") == ["w3"]


def test_one_own_copy_outranks_two_of_the_same_number(swarm):
    give(swarm, "w2", data="other.1", out="other.1")
    give(swarm, "w3", data="db.1", out="")
    swarm.create("db", DB, OUT)
    assert swarm.running_on("db") == ["w3"]


def test_replica_that_is_not_stateful_takes_one_of_equal_copies(swarm):
    give(swarm, "w2", data="")
    give(swarm, "w3", data="")
    swarm.create("files", CACHE)
    assert swarm.running_on("files") == ["w2"]


def test_replica_that_is_not_stateful_does_not_wait_for_an_unused_copy(swarm):
    give(swarm, "w3", data="")
    swarm.mark_down("w3")
    swarm.create("files", CACHE)
    assert swarm.running_on("files") == ["w1"]


def test_service_goes_to_the_volume_that_it_writes_rather_than_to_its_input(swarm):
    give(swarm, "w2", data="")
    give(swarm, "w3", out="")
    swarm.create("app", READ, OUT)
    assert swarm.running_on("app") == ["w3"]


def test_parallel_job_does_not_crowd_onto_an_unused_copy(swarm):
    give(swarm, "w3", data="")
    swarm.create("batch", JOB, WRITE, "--replicas=2")
    assert swarm.running_on("batch") == ["w1", "w2"]


@pytest.mark.parametrize("has_copy", [True, False])
def test_slot_with_another_volume_leaves_its_node_only_for_a_copy_of_that(swarm, has_copy):
    swarm.create_on("w2", "db", DB)
    if has_copy:
        give(swarm, "w3", out="")
    swarm.run("service update -d --mount-rm=/srv --mount-add=source=out,target=/out db")
    assert swarm.running_on("db") == ["w3" if has_copy else "w2"]


@pytest.mark.parametrize(
    ("owner", "options", "node"), [("", "", "w3"), (OUT, "", "w1"), ("", "--stateful", "w1")]
)
def test_single_replica_joins_its_input_unless_it_would_share_its_output(swarm, owner, options, node):
    swarm.create_on("w3", "files", WRITE, owner)
    swarm.create("app", READ, OUT, options)
    assert swarm.running_on("app") == [node]


def test_replica_takes_the_volume_with_its_number_whichever_slot_wrote_to_it(swarm):
    give(swarm, "w3", v1="old.2")
    swarm.create("db", PER_SLOT, "--replicas=2")
    assert swarm.slots("db")[1] == "w3"


@pytest.mark.parametrize("users", ["db.2", "old.2", "db.2 old.1"])
def test_first_replica_leaves_the_second_its_copy(swarm, users):
    give(swarm, "w1", data=users)
    swarm.create("db", DB, "--replicas=2")
    assert swarm.slots("db") == {1: "w2", 2: "w1"}


def test_copy_of_a_global_service_is_due_to_no_replica(swarm):
    give(swarm, "w3", data="agent.0")
    swarm.create("db", DB)
    assert swarm.running_on("db") == ["w3"]


def test_new_replica_does_not_take_the_copy_of_one_that_was_scaled_away(swarm):
    swarm.create("db", DB, "--replicas=2")
    swarm.run("service scale -d db=1")
    swarm.run("service scale -d db=0")
    swarm.hosts["w1"].volumes = []
    swarm.run("node update --availability=drain w1")
    swarm.run("service scale -d db=1")
    assert swarm.slots("db") == {1: "w3"}


@pytest.mark.parametrize(
    ("stayed", "removed", "new", "joins"),
    [
        ("--stateful", "--stateful", "--stateful", True),
        ("", "--stateful", "--stateful", True),
        ("", "--stateful", "", False),
        ("", "", "--stateful", False),
        ("", "", STACK, True),
        ("", "--stateful", STACK, True),
        ("", "", STACK.replace("=s", "=t"), False),
        ("--stateful", "--stateful", STACK, False),
    ],
)
def test_only_a_successor_of_a_removed_writer_joins_a_copy_in_use(swarm, stayed, removed, new, joins):
    swarm.create("stayed", CACHE, on("w3"), stayed)
    swarm.create("s_removed", CACHE, on("w3"), removed)
    swarm.run("service rm s_removed")
    swarm.create("new", CACHE, new)
    assert swarm.running_on("new") == ["w3" if joins else "w1"]


def test_renamed_service_that_is_not_stateful_does_not_wait_for_the_old_one(swarm):
    swarm.create_on("w3", "old", CACHE, STACK)
    swarm.create("new", CACHE, STACK)
    assert swarm.running_on("new") == ["w3"]


def test_further_replica_of_a_renamed_service_keeps_off_the_old_ones_copy(swarm):
    swarm.create("db", DB, STACK, on("w1"))
    swarm.create("pg", DB, STACK, "--replicas=4")
    assert swarm.running_on("pg") == ["w2", "w3"]


def test_old_name_from_dockers_client_cannot_return_beside_the_new_one(swarm):
    swarm.create("s_db", DB.replace("data", "s_data"), STACK, "--env=A=b")
    swarm.run("service scale -d s_db=0")
    swarm.deploy("pg")
    swarm.run("service scale -d s_db=1")
    assert (swarm.running_on("s_db"), swarm.running_on("s_pg")) == ([], ["w1"])


def test_stopped_replicas_that_shared_a_copy_keep_it_when_they_become_stateful(swarm):
    swarm.create("db", WRITE, on("w3"), "--replicas=2")
    swarm.run("service scale -d db=0")
    swarm.run("service update -d --stateful --replicas=2 db")
    assert swarm.running_on("db") == ["w3", "w3"]


def test_stateful_reader_starts_beside_a_writer_that_looks_like_it(swarm):
    swarm.create("db", DB, STACK, on("w3"))
    swarm.create("reader", "--stateful", READ, STACK)
    assert swarm.running_on("reader") == ["w3"]


def test_docker_volume_that_no_slot_used_holds_back_a_stateful_process(swarm):
    swarm.give("w3", docker=True)
    assert "separate volumes" in swarm.create("db", DB)
    swarm.run("volume choose --empty --node=w3 data db.1")
    assert swarm.running_on("db") == ["w3"]


# Guests


@pytest.mark.parametrize(("volume", "waits"), [("v0", False), ("v1", True), ("v3", True), ("v4", False)])
def test_job_waits_for_the_volume_of_each_replica_that_has_no_node_yet(swarm, volume, waits):
    swarm.create("db", PER_SLOT, NOWHERE, "--replicas=3")
    swarm.create("backup", JOB, READ.replace("data", volume))
    assert swarm.running_on("backup") == ([] if waits else ["w1"])


def test_job_joins_the_volume_of_a_later_replica(swarm):
    swarm.create("db", PER_SLOT, on("w3"), "--replicas=2")
    swarm.create("backup", JOB, READ.replace("data", "v2"))
    assert swarm.running_on("backup") == ["w3"]


def test_job_may_join_any_running_replica(swarm):
    swarm.create_on("w3", "files", WRITE)
    swarm.run("service scale -d files=2")
    swarm.create("backup", JOB, READ)
    assert swarm.running_on("backup") == ["w1"]


def test_job_prefers_a_stopped_services_copy_to_one_that_only_a_worker_remembers(swarm):
    swarm.create_on("w3", "db", DB)
    swarm.run("service scale -d db=0")
    give(swarm, "w1", data="old.1")
    swarm.create("backup", JOB, READ)
    assert swarm.running_on("backup") == ["w3"]


@pytest.mark.parametrize(("guest", "nodes"), [(WRITE, ["w3"]), (READ, [])])
def test_job_fills_a_stopped_services_volume_where_that_can_run(swarm, guest, nodes):
    swarm.create("db", DB, on("w3"), "--replicas=0")
    swarm.create("job", JOB, guest)
    assert swarm.running_on("job") == nodes


def test_constraint_of_a_job_that_fills_a_volume_overrides_that_of_its_owner(swarm):
    swarm.create("db", DB, on("w3"), "--replicas=0")
    swarm.create("job", JOB, WRITE, "--constraint=node.hostname!=w3")
    assert swarm.running_on("job") == ["w1"]


@pytest.mark.parametrize(("owner", "nodes"), [("--replicas=0", ["w3"]), ("", []), ("--mode=global", [])])
def test_job_takes_an_unused_copy_only_while_its_owner_is_stopped(swarm, owner, nodes):
    give(swarm, "w3", data="")
    swarm.create("db", DB, NOWHERE, owner)
    swarm.create("job", JOB, WRITE)
    assert swarm.running_on("job") == nodes


def test_backup_of_a_stopped_service_does_not_read_a_copy_that_was_left_behind(swarm):
    leave_copy_on_w1(swarm)
    swarm.create("db", DB, "--replicas=0")
    swarm.create("backup", JOB, READ)
    assert swarm.running_on("backup") == []


def test_job_waits_if_its_stateful_volumes_are_on_different_nodes(swarm):
    swarm.create("db", DB, on("w2"))
    swarm.create("other", "--stateful", OUT, on("w3"))
    swarm.create("backup", JOB, READ, OUT)
    assert "no node has all its volumes: data is on w2, and out is on w3" in swarm.status()


# After a restore


def restore_after_reboot(swarm, *reporting):
    for host in "w1", "w2", "w3":
        swarm.hosts[host].reboot()
    swarm.restore(swarm.state.freeze()())
    swarm.say_hello(*reporting)


@pytest.mark.parametrize(("options", "nodes"), [(DB, []), (CACHE, ["w1"])])
def test_only_a_stateful_slot_waits_for_the_report_of_a_lost_node(swarm, options, nodes):
    swarm.create("db", options)
    restore_after_reboot(swarm, "w1", "w2")
    assert swarm.running_on("db") == []
    swarm.mark_down("w3")
    swarm.wait(30)
    assert swarm.running_on("db") == nodes


def test_slot_that_is_not_stateful_returns_to_its_recovered_copy_among_several(swarm):
    swarm.create("files", CACHE)
    give(swarm, "w3", stateful=False, data="files.1")
    restore_after_reboot(swarm, "w1", "w2", "w3")
    assert swarm.running_on("files") == ["w1"]


def test_reader_and_new_service_do_not_wait_for_all_reports(swarm):
    swarm.create("reader", READ)
    restore_after_reboot(swarm, "w1")
    swarm.create("new", OUT, "--stateful=false")
    assert swarm.running_on("reader") == swarm.running_on("new") == ["w1"]
