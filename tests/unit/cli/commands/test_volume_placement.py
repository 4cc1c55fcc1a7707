"""Where everyday commands send tasks with volumes: the CLI, the real API and loops, and simulated hosts."""

import re

import pytest
from tests.unit import local_raft as local
from tests.unit.cli.commands.simulated_swarm import CACHE, DB, GUESTS, JOB, READ, WRITE, Swarm, on
from tests.unit.fake_swarm import make_host

from swarmnet.api.v1 import store_pb2 as store
from swarmnet.api.v1 import types_pb2 as types

pytestmark = pytest.mark.slow


@pytest.fixture
def swarm(tmp_path, capsys, monkeypatch):
    for host in make_host(tmp_path, capsys, monkeypatch):
        yield Swarm(host, tmp_path)


@pytest.mark.parametrize("name", ["db", "renamed"])
@pytest.mark.parametrize(
    "options", [DB, WRITE, READ, "--mount=source=v-{{.Node.Hostname}}-{{.Task.Slot}},target=/srv"]
)
def test_new_service_finds_the_unused_copy(swarm, options, name):
    swarm.create("db", options, on("w3"))
    swarm.run("service rm db")
    assert "empty" not in swarm.create(name, options)
    assert swarm.running_on(name) == ["w3"]


@pytest.mark.parametrize("name", ["db", "renamed"])
def test_each_stateful_replica_finds_its_own_copy(swarm, name):
    swarm.create_on("w3", "db", DB)
    swarm.run("service scale -d db=3")
    swarm.run("service rm db")
    swarm.create(name, DB, "--replicas=3")
    assert swarm.slots(name) == {1: "w3", 2: "w1", 3: "w2"}


def test_replica_without_a_copy_does_not_take_its_siblings(swarm):
    swarm.create_on("w3", "db", DB)
    swarm.run("service scale -d db=2")
    swarm.run("service rm db")
    swarm.hosts["w3"].volumes = []
    swarm.create("db", DB, "--replicas=2")
    assert swarm.slots("db") == {1: "w2", 2: "w1"}


def test_left_copies_are_shown_and_avoided_until_used_or_removed(swarm):
    swarm.create("files", CACHE)
    for name in "w1", "w2":
        warning = swarm.run(f"node update --availability=drain {name}")
        assert f"stay behind on {name}: files.1 (volume data)" in warning
    for name in "w1", "w2":
        swarm.run(f"node update --availability=active {name}")
    swarm.run("service update -d --force files")
    swarm.run("service rm files")
    swarm.elect()
    assert re.findall(r"stayed behind on node (\w+)", swarm.status()) == ["w1", "w2"]
    assert re.findall(r"data +(\w+) +files.1", swarm.run("volume ls")) == ["w1", "w2"]
    swarm.create("files", DB)
    assert swarm.running_on("files") == ["w3"]
    swarm.hosts["w1"].volumes = []
    swarm.create("other", CACHE, on("w2"))
    assert "behind" not in swarm.status()


def test_replica_that_was_scaled_away_does_not_hide_a_left_copy(swarm):
    swarm.create_on("w1", "files", CACHE, "--replicas=2")
    swarm.run("service scale -d files=1")
    swarm.run("node update --availability=drain w1")
    assert "stayed behind on node w1" in swarm.status()
    swarm.run("node update --availability=active w1")
    assert "that files.1 left behind" in swarm.create("other", CACHE)


def test_copy_that_was_left_behind_does_not_hide_the_loss_of_the_current_one(swarm):
    swarm.create("files", CACHE)
    swarm.run("node update --availability=drain w1")
    swarm.hosts["w2"].reboot()
    swarm.hosts["w2"].lose_volumes()
    swarm.wait(30)
    shown = swarm.run("service ps files")
    assert "because its copy is gone" in shown
    assert "stayed behind on node w1" in shown


def test_unmarked_service_keeps_a_shared_copy_under_a_new_name(swarm):
    swarm.deploy("app", "cron", labels={}, placement={"constraints": ["node.hostname==w3"]})
    swarm.deploy("web", "cron", labels={}, options="--prune")
    assert swarm.running_on("s_web") == ["w3"]


@pytest.mark.parametrize("down_first", [True, False])
def test_copy_stays_left_behind_when_its_host_joins_again(swarm, down_first):
    swarm.create("files", CACHE)
    swarm.leave("w1")
    swarm.run("service update -d --stateful files")
    if down_first:
        swarm.mark_down("w2")
    else:
        swarm.run("node rm node-w1")
    swarm.join("w1", swarm.hosts["w1"].volumes)
    swarm.run("node rm --force node-w1 node-w2", statuses=(0, 1))
    assert "the node that had volume data was removed" in swarm.run("service ps files")


def test_status_names_a_reader_that_its_service_has_left(swarm):
    swarm.create("files", CACHE)
    swarm.create("reader", READ)
    swarm.run("service update -d --constraint-add=node.hostname==w3 files")
    assert "`swarmnet service update --force reader`" in swarm.status()
    swarm.run("service update -d --force reader")
    assert "--force reader" not in swarm.status()
    assert "behind" not in swarm.run("service ps reader")


def test_claim_overrides_no_constraint_and_takes_no_slot(swarm):
    swarm.give("w1", "db")
    assert "gets an empty volume data, although there is one on w1" in swarm.create("db", DB, on("w3"))
    assert "gets an empty volume" in swarm.run("service ps db")
    swarm.run("service update -d --force --constraint-rm=node.hostname==w3 db")
    swarm.give("w2", "other")
    swarm.create("backup", JOB, READ)
    assert swarm.running_on("db") == swarm.running_on("backup") == ["w3"]


def test_record_with_a_name_unfit_for_messages_is_ignored(swarm):
    swarm.give("w3", "db; reboot")
    swarm.create("db", DB)
    assert swarm.running_on("db") == ["w1"]


@pytest.mark.parametrize("options", [DB, WRITE])
def test_placement_creates_no_second_writer(swarm, options):
    swarm.create_on("w3", "db", DB)
    assert "depending on its node, other.1 gets an empty volume" in swarm.create("other", options)
    assert swarm.running_on("other") == ["w1"]


def test_replicas_with_a_cache_keep_spreading(swarm):
    swarm.give("w3")
    swarm.create("web", WRITE, "--replicas=2")
    assert swarm.running_on("web") == ["w1", "w2"]


@pytest.mark.parametrize("guest", GUESTS)
@pytest.mark.parametrize("command", ["ls", "scale -d db=0", "rm db"])
def test_guest_joins_the_current_copy(swarm, guest, command):
    swarm.create_on("w3", "db", DB)
    swarm.give("w1")
    swarm.run(f"service {command}")
    swarm.create("guest", guest)
    assert swarm.running_on("guest") == ["w3"]


@pytest.mark.parametrize("guest", GUESTS)
def test_guest_waits_for_a_stateful_volume_unless_constrained(swarm, guest):
    swarm.create_on("w3", "db", DB)
    swarm.mark_down("w3")
    swarm.create("elsewhere", guest, "--constraint=node.hostname!=w3")
    swarm.create("guest", guest)
    assert (swarm.running_on("guest"), swarm.running_on("elsewhere")) == ([], ["w1"])
    assert "stateful service's volume, so it waits for node w3" in swarm.status()
    swarm.reconnect("w3")
    swarm.wait(0)
    assert swarm.running_on("guest") == ["w3"]


@pytest.mark.parametrize("options", [DB, WRITE])
@pytest.mark.parametrize("command", ["scale -d db=0", "rm db"])
def test_job_takes_the_first_replicas_copy_of_a_stopped_service(swarm, options, command):
    swarm.create_on("w3", "db", options)
    swarm.run("service scale -d db=3")
    swarm.run(f"service {command}")
    swarm.create("backup", JOB, WRITE)
    assert swarm.running_on("backup") == ["w3"]


def test_service_follows_the_job_that_restores_its_lost_copy(swarm):
    swarm.create_on("w3", "db", DB)
    swarm.run("service scale -d db=2")
    swarm.run("service scale -d db=0")
    swarm.run("node rm --force w3")
    swarm.create("restore", JOB, WRITE)
    swarm.run("service scale -d db=1")
    assert swarm.running_on("restore") == swarm.running_on("db") == ["w2"]


def test_copy_left_under_an_earlier_name_is_still_shown_after_a_restore(swarm):
    move_after_backup(swarm, DB)
    swarm.run("service rm db")
    swarm.create("renamed", DB)
    swarm.restore(swarm.state.freeze()())
    swarm.say_hello("w1", "w2", "w3")
    assert "stayed behind on node w1" in swarm.status()


def test_copy_that_was_not_chosen_is_left_behind(swarm):
    swarm.give("w2", "one")
    swarm.give("w3", "other")
    swarm.create("db", DB)
    swarm.run("volume choose --node=w3 data db.1")
    assert "stayed behind on node w2" in swarm.status()
    (event,) = (each for each in swarm.state.all(types.Event) if each.action == "volume-choose")
    assert event.attributes["by"]


def test_job_goes_to_the_unused_volume_that_it_reads_rather_than_to_its_output(swarm):
    swarm.give("w3")
    swarm.give("w1", name="archives")
    swarm.create("backup", JOB, READ, "--mount=source=archives,target=/out")
    assert swarm.running_on("backup") == ["w3"]


def test_job_follows_a_service_that_has_moved(swarm):
    swarm.create("files", CACHE)
    swarm.create("backup", JOB, READ)
    swarm.run("service update -d --constraint-add=node.hostname==w3 files")
    swarm.run("service update -d --force backup")
    assert swarm.running_on("backup") == ["w3"]


def test_reader_waits_for_a_database_that_has_no_node_yet(swarm):
    swarm.create("db", DB, "--constraint=node.labels.disk==ssd")
    assert "will wait" in swarm.create("backup", JOB, READ)
    swarm.run("node update --label-add=disk=ssd w3")
    assert swarm.running_on("backup") == ["w3"]


def test_process_does_not_read_an_empty_twin_of_a_docker_volume(swarm):
    swarm.give("w3", "db", docker=True)
    assert "separate volumes" in swarm.create("backup", JOB, READ)
    assert swarm.running_on("backup") == []


def test_drain_first_names_the_stateful_replicas_that_go_down_together(swarm):
    swarm.create("kv", "--stateful --replicas=2 --mount=source=kv{{.Task.Slot}},target=/srv", on("w1"))
    assert "kv.1, kv.2 share w1, so they go down together" in swarm.run("node update --availability=drain w1")
    assert swarm.running_on("kv") == []


def test_drain_stops_a_reader_with_its_database(swarm):
    swarm.create("db", DB)
    swarm.create("reader", READ, "--update-order=start-first")
    assert "stop until w1 is active again: db.1" in swarm.run("node update --availability=drain w1")
    assert swarm.running_on("reader") == []


def test_stateful_replica_waits_rather_than_share_a_copy(swarm):
    swarm.create("db", DB, "--replicas=4")
    assert swarm.running_on("db") == ["w1", "w2", "w3"]
    assert "stateful replicas do not share a volume" in swarm.status()
    swarm.join("w4", [])
    assert swarm.slots("db")[4] == "new"


@pytest.mark.parametrize("deploy", [{}, {"replicas": 2}, {"mode": "global"}])
def test_renamed_service_waits_for_the_old_one(swarm, deploy):
    swarm.deploy("db", **deploy)
    before = swarm.running_on("s_db")
    swarm.deploy("pg", **deploy)
    swarm.run("service update -d --force s_db")
    assert (swarm.running_on("s_db"), swarm.running_on("s_pg")) == (before, [])
    assert "--prune" in swarm.status()
    swarm.deploy("pg", options="--prune", **deploy)
    assert swarm.running_on("s_pg") == before


def test_old_name_cannot_return_beside_the_new_one(swarm):
    swarm.deploy("db")
    swarm.deploy("pg")
    swarm.run("service scale -d s_db=0")
    assert "will wait" in swarm.run("service scale -d s_db=1")
    assert (swarm.running_on("s_db"), swarm.running_on("s_pg")) == ([], ["w1"])


def test_rename_by_dockers_client_is_recognized(swarm):
    for name, options in ("db", ""), ("pg", ""), ("cron", "--env=ROLE=cron"):
        swarm.create(name, DB, on("w3"), "--label=com.docker.stack.namespace=s", options)
    assert (swarm.running_on("pg"), swarm.running_on("cron")) == ([], ["w3"])


def test_deliberate_sharing_survives_a_redeploy_and_a_rename(swarm):
    swarm.deploy("app", placement={"constraints": ["node.hostname==w3"]})
    assert "is a second writer" in swarm.deploy(
        "app", "cron", placement={"constraints": ["node.hostname==w3"]}
    )
    swarm.run("stack rm s")
    swarm.deploy("app", "cron")
    swarm.deploy("web", "cron", options="--prune")
    assert swarm.running_on("s_web") == swarm.running_on("s_cron") == ["w3"]


def test_replicas_that_share_a_copy_keep_it(swarm):
    assert "all write to its volume" in swarm.create("db", WRITE, on("w3"), "--replicas=2")
    swarm.run("service update -d --stateful --force db")
    assert swarm.running_on("db") == ["w3", "w3"]
    swarm.run("service rm db")
    swarm.create("db", DB, "--replicas=3")
    assert swarm.slots("db") == {1: "w3", 2: "w3", 3: "w1"}


def test_start_first_is_named_as_a_second_writer_once(swarm):
    swarm.create("files", CACHE)
    assert "second writer" in swarm.run("service update -d --update-order=start-first files")
    assert "second writer" not in swarm.run("service update -d --force files")


@pytest.mark.parametrize("has_disk", [True, False])
def test_stateful_slot_continues_on_a_host_that_joins_again_with_its_disk(swarm, has_disk):
    swarm.create_on("w3", "db", DB)
    swarm.leave("w3")
    assert "Join its host again" in swarm.status()
    swarm.join("w3", swarm.hosts["w3"].volumes if has_disk else [])
    assert swarm.running_on("db") == (["new"] if has_disk else [])
    assert "behind" not in swarm.status()
    swarm.run("node rm node-w3", statuses=(0,) if has_disk else (1,))


def test_namesake_of_a_silent_node_gets_its_slot_only_after_node_rm(swarm):
    swarm.create_on("w3", "db", DB)
    swarm.mark_down("w3")
    swarm.join("w3", swarm.hosts["w3"].volumes)
    assert swarm.running_on("db") == ["w3"]
    assert "remove its old entry" in swarm.status()
    swarm.run("node rm node-w3")
    assert "new" in swarm.running_on("db")


def test_promotion_names_the_stateful_tasks_that_it_stops(swarm):
    swarm.create("db", DB)
    local.edit(swarm.state, types.Node, "node-w1", lambda n: setattr(n.capabilities, "manager", True))
    assert "stop until w1 is demoted: db.1 (volume data)" in swarm.run("node promote w1")


def test_time_without_managers_does_not_end_the_wait_for_a_reboot(swarm):
    swarm.create("files", WRITE)
    swarm.shut_down("w1")
    swarm.wait(0)
    swarm.now += 86400
    swarm.elect()
    swarm.wait(500)
    assert swarm.running_on("files") == []


def move_after_backup(swarm, *options):
    swarm.create("db", *options)
    backup = swarm.state.freeze()()
    swarm.run("service update -d --stateful=false --constraint-add=node.hostname==w3 db")
    swarm.run("service update -d --stateful db")
    return backup


@pytest.mark.parametrize("options", [DB, WRITE])
@pytest.mark.parametrize("order", [("w1", "w3"), ("w3", "w1")])
def test_running_slot_stays_on_its_copy_through_a_restore(swarm, options, order):
    swarm.restore(move_after_backup(swarm, options))
    swarm.starts.clear()
    swarm.say_hello(*order)
    assert [each.node_id for each in swarm.starts] == ["node-w3"]


def test_stopped_slot_and_its_backup_wait_for_a_choice_after_a_restore(swarm):
    backup = move_after_backup(swarm, DB)
    swarm.run("service scale -d db=0")
    swarm.restore(backup)
    swarm.say_hello("w1", "w2", "w3")
    swarm.create("backup", JOB, READ)
    assert swarm.running_on("db") == swarm.running_on("backup") == []
    assert "data on w1, w3 with `swarmnet volume choose --node NODE data db.1`" in swarm.status()
    assert "behind" not in swarm.status()
    assert "Its copies are on w1, w3" in swarm.run("volume choose --node=w2 data db.1", statuses=[1])
    for _ in range(2):
        swarm.run("volume choose --node=w3 data db.1")
    assert swarm.running_on("db") == swarm.running_on("backup") == ["w3"]
    assert "does not wait" in swarm.run("volume choose --node=w1 data db.1", statuses=[1])


def test_choice_of_a_node_that_has_not_reported_after_a_restore_does_not_deny_its_copy(swarm):
    backup = move_after_backup(swarm, DB)
    swarm.run("service scale -d db=0")
    swarm.restore(backup)
    swarm.starts.clear()
    swarm.say_hello("w1", "w2")
    assert "w3 may have newer data" in swarm.status()
    refusal = swarm.run("volume choose --node=w3 data db.1", statuses=[1])
    assert "node w3 has not reported its volumes" in refusal
    assert "copies are on" not in refusal
    swarm.say_hello("w3")
    swarm.run("volume choose --node=w3 data db.1")
    assert [each.node_id for each in swarm.starts] == ["node-w3"]


def test_restored_constraint_does_not_return_a_database_to_its_stale_copy(swarm):
    swarm.create("db", DB, on("w1"))
    backup = swarm.state.freeze()()
    swarm.run(
        "service update -d --stateful=false --constraint-rm=node.hostname==w1 "
        "--constraint-add=node.hostname==w3 db"
    )
    swarm.restore(backup)
    swarm.say_hello("w1", "w2", "w3")
    assert swarm.running_on("db") == []
    assert "constraints" in swarm.run("volume choose --node=w3 data db.1", statuses=[1])
    swarm.run("service update -d --constraint-rm=node.hostname==w1 db")
    assert swarm.running_on("db") == ["w3"]


def test_only_copy_is_used_once_all_workers_have_reported_after_a_restore(swarm):
    swarm.create("db", DB)
    swarm.hosts["w1"].reboot()
    swarm.restore(swarm.state.freeze()())
    swarm.say_hello("w1", "w2")
    assert "w3 may have newer data" in swarm.status()
    swarm.say_hello("w3")
    assert swarm.running_on("db") == ["w1"]


def test_new_stateful_slot_waits_between_equal_copies(swarm):
    swarm.give("w2")
    swarm.give("w3")
    assert "cannot tell which copy" in swarm.create("db", DB)
    swarm.hosts["w2"].volumes = []
    swarm.wait(0)
    assert swarm.running_on("db") == ["w3"]


def test_home_with_a_template_from_release_0_6_is_understood(swarm):
    swarm.create_on("w3", "db", "--stateful --mount=source=v{{.Task.Slot}},target=/srv")
    swarm.run("service scale -d db=0")
    snapshot = store.Snapshot.FromString(swarm.state.freeze()())
    home = store.SlotHomes.FromString(snapshot.indexes["homes"]).homes[0]
    home.volumes[:] = ["v{{.Task.Slot}}"]
    snapshot.indexes["homes"] = store.SlotHomes(homes=[home]).SerializeToString()
    swarm.elect(snapshot.SerializeToString())
    swarm.give("w3", name="v1")
    swarm.give("w1", "db", name="v1")
    swarm.run("service scale -d db=1")
    assert swarm.running_on("db") == ["w3"]


def test_patching_recipe_of_the_previous_release_finds_no_service_to_mark(swarm):
    """It would end with --stateful=false, which now opts out."""
    template = (
        "{{if .Spec.Mode.Replicated}}{{if and (eq .Spec.Mode.Replicated.Replicas 1) "
        '(not (index .Spec.Labels "swarmnet.stateful"))}}{{range .Spec.TaskTemplate.ContainerSpec.Mounts}}'
        '{{if and (eq .Type "volume") .Source (not .ReadOnly)}}{{$.Spec.Name}}{{end}}{{end}}{{end}}{{end}}'
    )
    services = {"files": WRITE, "db": DB, "reader": READ, "web": f"--replicas=4 {WRITE}", "plain": ""}
    for name, options in (services | {"agent": f"--mode=global {WRITE}"}).items():
        swarm.create(name, options)
    marked = swarm.host.swarmnet("service", "inspect", "--format", template, "agent", *services)
    assert (marked.status, marked.out.split()) == (0, [])
