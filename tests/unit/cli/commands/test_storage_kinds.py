"""What shared storage, bind mounts and vanished volumes mean for a slot."""

import json
import re

import pytest
from tests.unit import local_raft as local
from tests.unit.cli.commands.simulated_swarm import CACHE, DB, JOB, READ, WRITE, Swarm, on
from tests.unit.fake_swarm import make_host

from swarmnet.api.v1 import types_pb2 as types

pytestmark = pytest.mark.slow

BIND = "--mount=type=bind,source=/srv/db,target=/srv"
BOUND = f"{WRITE},volume-opt=type=none,volume-opt=o=bind,volume-opt=device=/srv/db"
NFS = f"{WRITE},volume-opt=type=nfs,volume-opt=device=:/db"
PLUGIN = f"{WRITE},volume-driver=ebs"
STORAGE = {"bind": BIND, "bound": BOUND, "nfs": NFS, "plugin": PLUGIN, "external": WRITE}
every_kind = pytest.mark.parametrize("mount", STORAGE.values(), ids=list(STORAGE))


@pytest.fixture
def swarm(tmp_path, capsys, monkeypatch):
    def equip(node):
        node.capabilities.features.append("volume drivers")
        node.capabilities.executors.append("docker")
        node.capabilities.images.append("host")

    for host in make_host(tmp_path, capsys, monkeypatch):
        swarm = Swarm(host, tmp_path)
        for name in swarm.hosts:
            local.edit(swarm.state, types.Node, f"node-{name}", equip)
        yield swarm


@pytest.fixture
def shared(swarm):
    for host in swarm.hosts.values():
        host.shared = {"data", "/srv/db"}
    return swarm


def create(swarm, name, *options):
    """Create a service of a stack, as Docker's client does. Its image needs an engine, as a plugin does."""
    label = "--label=com.docker.stack.namespace=s"
    return swarm.run(f"service create -d --name={name} {label} {' '.join(options)} db:1")


def linger(swarm, name):
    (task,) = swarm.processes(name)
    host = swarm.hosts[task.node_id.removeprefix("node-")]
    host.lingering.add(task.meta.id)
    return host


def let_stop(swarm, host):
    host.lingering.clear()
    swarm.wait(0)


@every_kind
def test_reboot_moves_a_replica_on_shared_storage_at_once(shared, mount):
    create(shared, "wiki", mount)
    shared.shut_down("w1")
    shared.wait(0)
    assert shared.running_on("wiki") == ["w2"]


@pytest.mark.parametrize("mount", [BOUND, WRITE])
def test_reboot_holds_a_replica_on_its_own_directory(swarm, mount):
    create(swarm, "wiki", mount)
    swarm.shut_down("w1")
    swarm.wait(0)
    assert swarm.running_on("wiki") == []


@every_kind
@pytest.mark.parametrize("stateful", ["", "--stateful"])
def test_drain_leaves_no_shared_data_behind(shared, mount, stateful):
    create(shared, "wiki", mount, stateful)
    said = shared.run("node update --availability=drain w1")
    assert shared.running_on("wiki") == ["w2"]
    assert not re.search("behind|stop until", said + shared.status() + shared.run("service ps wiki"))


def test_removed_node_leaves_no_shared_data_behind(shared):
    create(shared, "db", BOUND, "--stateful")
    shared.mark_down("w1")
    assert "without their data" not in shared.run("node rm node-w1")
    assert "w2" in shared.running_on("db")
    assert "behind" not in shared.run("service ps db")


def test_new_database_needs_no_choice_between_records_of_one_shared_volume(shared):
    shared.give("w2", "db", bound=True)  # as earlier releases stored it
    shared.give("w3", "db", storage=types.STORAGE_SHARED)
    shared.mark_down("w2")
    create(shared, "db", BOUND, "--stateful")
    assert shared.running_on("db") == ["w1"]


def test_shared_volume_does_not_hide_an_own_one(swarm):
    swarm.hosts["w1"].shared = {"data"}
    create(swarm, "db", DB, "--mount=source=rows,target=/rows")
    assert "db.1 (volume rows)" in swarm.run("node update --availability=drain w1")
    assert swarm.running_on("db") == []


def test_guest_of_a_shared_volume_starts_while_its_owners_node_is_down(shared):
    create(shared, "db", BOUND, "--stateful")
    shared.mark_down("w1")
    create(shared, "backup", JOB, f"{BOUND},readonly")
    assert shared.running_on("backup") == ["w2"]


@every_kind
def test_replicas_that_share_storage_start_with_a_warning(shared, mount):
    create(shared, "db", mount, "--stateful", on("w1"))
    assert "can write to the same data in /srv" in shared.run("service scale -d db=2")
    assert shared.running_on("db") == ["w1", "w1"]


@pytest.mark.parametrize(
    "options", [BIND.replace("/db", "/{{.Task.Slot}}"), f"{BIND} --replicas-max-per-node=1", WRITE]
)
def test_replicas_with_data_of_their_own_get_no_warning(swarm, options):
    assert "same data" not in create(swarm, "db", options, "--stateful --replicas=2")


@every_kind
def test_renamed_service_waits_until_the_old_one_has_stopped(shared, mount):
    create(shared, "db", mount, "--stateful", on("w1"))
    assert "will wait" in create(shared, "pg", mount, "--stateful", on("w2"))
    shared.run("service update -d --force db")
    assert (shared.running_on("db"), shared.running_on("pg")) == (["w1"], [])
    assert "--prune" in shared.status()
    host = linger(shared, "db")
    shared.run("service rm db")
    assert shared.running_on("pg") == []
    let_stop(shared, host)
    assert shared.running_on("pg") == ["w2"]


def test_renamed_service_waits_on_the_nodes_own_directory(swarm):
    create(swarm, "db", BIND, "--stateful", on("w1"))
    create(swarm, "pg", BIND, "--stateful", on("w1"))
    assert "db.1 writes to /srv/db on node w1" in swarm.status()
    host = linger(swarm, "db")
    swarm.run("service rm db")
    assert swarm.running_on("pg") == []
    let_stop(swarm, host)
    assert swarm.running_on("pg") == ["w1"]


def test_renamed_service_does_not_start_between_two_tasks_of_the_old_one(shared):
    create(shared, "db", BIND, "--stateful --restart-delay=1h")
    shared.hosts["w1"].end(shared.processes("db")[0].meta.id, types.TASK_STATE_FAILED)
    create(shared, "pg", BIND, "--stateful")
    assert shared.running_on("pg") == []


def test_equal_services_on_their_own_nodes_directories_all_start(swarm):
    for number in 1, 2, 3:
        create(swarm, f"minio{number}", BIND, "--stateful", on(f"w{number}"))
    assert [swarm.running_on(f"minio{number}") for number in (1, 2, 3)] == [["w1"], ["w2"], ["w3"]]


def test_renamed_service_without_a_constraint_waits_although_other_nodes_have_that_path(swarm):
    create(swarm, "db", BIND, "--stateful")
    assert "will wait" in create(swarm, "pg", BIND, "--stateful")
    assert swarm.running_on("pg") == []


def test_service_with_a_directory_elsewhere_only_keeps_off_its_twins(swarm):
    create(swarm, "one", BIND, "--stateful")
    create(swarm, "two", BIND, "--stateful", on("w2"))
    swarm.run("service update -d --constraint-rm=node.hostname==w2 --replicas=3 two")
    assert len(swarm.running_on("two")) == 3
    assert "w1" not in swarm.running_on("two")


def test_services_that_share_a_directory_already_keep_doing_so(shared):
    for name in "app", "cron":
        create(shared, name, BIND)
    for name in "app", "cron":
        shared.run(f"service update -d --stateful --force --replicas=2 {name}")
    assert len(shared.running_on("app") + shared.running_on("cron")) == 4


@pytest.mark.parametrize(("image", "starts"), [("mysql", True), ("postgres:18", False)])
def test_one_common_directory_makes_twins_only_of_one_program(shared, image, starts):
    for name, used in ("a", "postgres:17"), ("b", image):
        service = {"image": used, "volumes": ["/srv/db:/backups", f"/srv/{name}:/data"]}
        service["deploy"] = {"labels": {"swarmnet.stateful": True}}
        service["networks"] = ["net"]
        stack = {"services": {name: service}, "networks": {"net": {"external": True}}}
        (file := shared.folder / "stack.yml").write_text(json.dumps(stack))
        shared.run(f"stack deploy --resolve-image=never -c {file} s")
    assert bool(shared.running_on("s_b")) == starts


def test_service_created_again_waits_for_its_task_on_a_silent_node(shared):
    create(shared, "db", NFS, "--stateful")
    shared.mark_down("w1")
    shared.run("service rm db")
    create(shared, "db", NFS, "--stateful")
    assert shared.running_on("db") == ["w1"]
    assert "`swarmnet node rm --force node-w1`" in shared.status()
    shared.run("node rm node-w1")
    assert "w2" in shared.running_on("db")


def test_workers_claim_does_not_stop_an_established_service(shared):
    create(shared, "db", NFS, "--stateful")
    (real,) = shared.node("w1").capabilities.volumes.running
    shared.mark_down("w3")

    def claim(node):
        for service_id in real.service_id, "removed":
            claimed = {"task_id": service_id, "service_id": service_id, "slot": 1}
            node.capabilities.volumes.running.add(locations=real.locations, **claimed)

    local.edit(shared.state, types.Node, "node-w3", claim)
    shared.run("service update -d --force db")
    assert [task.spec.force_update for task in shared.processes("db")] == [1]


@every_kind
@pytest.mark.parametrize("order", [("w1", "w2", "w3"), ("w2", "w1")])
def test_restore_starts_no_slot_beside_its_later_task(shared, mount, order):
    create(shared, "db", mount, "--stateful")
    backup = shared.state.freeze()()
    shared.run("node update --availability=drain w1")
    host = linger(shared, "db")
    shared.restore(backup)
    shared.starts.clear()
    for name in order:
        shared.say_hello(name)
        assert not [task for task in shared.starts if task.spec.name == "db"]
    assert "its previous task has stopped on node w2" in shared.status()
    let_stop(shared, host)
    assert len(shared.running_on("db")) == 1


def test_restore_starts_no_service_beside_its_later_name(swarm):
    create(swarm, "db", BIND, "--stateful", on("w1"))
    backup = swarm.state.freeze()()
    swarm.run("service rm db")
    create(swarm, "pg", BIND, "--stateful", on("w1"))
    host = linger(swarm, "pg")
    swarm.restore(backup)
    swarm.say_hello("w1", "w2", "w3")
    assert swarm.running_on("db") == []
    let_stop(swarm, host)
    assert swarm.running_on("db") == ["w1"]


@pytest.mark.parametrize("mounts", [BOUND, f"{WRITE} {BIND.replace('target=/srv', 'target=/mnt')}"])
def test_choice_of_an_own_copy_ends_the_wait_for_reports(swarm, mounts):
    swarm.create("db", mounts, "--stateful")
    swarm.hosts["w1"].reboot()
    swarm.restore(swarm.state.freeze()())
    swarm.report_volumes("w1")
    swarm.say_hello("w1")
    swarm.run("volume choose --node=w1 data db.1")
    assert swarm.running_on("db") == ["w1"]


def test_node_that_never_returns_from_a_restore_holds_only_slots_that_it_may_run(shared):
    create(shared, "stayed", NFS, "--stateful", on("w1"))
    create(shared, "stopped", BIND, "--stateful --env=A=b", on("w2"))
    shared.restore(shared.state.freeze()())
    shared.hosts["w2"].reboot()
    shared.report_volumes("w2")
    shared.say_hello("w1", "w2")
    shared.mark_down("w3")
    shared.run("service update -d --force stayed")
    assert [task.spec.force_update for task in shared.processes("stayed")] == [1]
    assert shared.running_on("stopped") == []
    assert "w3 may have newer data or a newer task" in shared.status()
    spec = {"stateful": True, "mounts": [{"type": types.MOUNT_TYPE_BIND, "source": "/new"}]}
    local.commit(shared.state, lambda t: t.put(local.service("new", **spec)), shared.now)
    shared.wait(0)
    assert shared.running_on("new")
    shared.run("node rm node-w3")
    assert shared.running_on("stopped") == ["w2"]


@pytest.mark.parametrize("mode", ["", "--mode=global"])
def test_stateful_slot_waits_for_a_vanished_volume_until_an_empty_one_is_accepted(swarm, mode):
    swarm.create("db", DB, mode, on("w1"))
    swarm.hosts["w1"].reboot()
    swarm.hosts["w1"].lose_volumes()
    swarm.wait(30)
    assert swarm.running_on("db") == []
    (command,) = re.findall(r"volume data is gone from node w1.*`swarmnet (.*?)`", swarm.status())
    assert "add --empty" in swarm.run(command.replace("--empty", ""), statuses=[1])
    for _ in range(2):
        swarm.run(command)
    assert swarm.running_on("db") == ["w1"]
    assert not swarm.processes("db")[0].expected_data


def test_stopped_slot_and_its_reader_wait_for_a_pruned_volume_until_a_job_restores_it(swarm):
    swarm.create_on("w3", "db", DB)
    swarm.run("service scale -d db=0")
    swarm.hosts["w3"].lose_volumes()
    swarm.wait(0)
    swarm.elect()
    assert "will wait" in swarm.run("service scale -d db=1")
    swarm.create("backup", JOB, READ)
    assert swarm.running_on("db") == swarm.running_on("backup") == []
    swarm.create("restore", JOB, WRITE)
    assert swarm.running_on("restore") == swarm.running_on("db") == ["w3"]


@pytest.mark.parametrize("is_scaled_away", [False, True])
def test_waiting_slot_does_not_start_on_the_first_file_that_is_copied_back(swarm, is_scaled_away):
    swarm.create("db", DB)
    swarm.hosts["w1"].reboot()
    swarm.hosts["w1"].lose_volumes()
    swarm.run("service scale -d db=0" if is_scaled_away else "service ls")
    swarm.give("w1", "db", refilled=True)
    if is_scaled_away:
        swarm.run("service scale -d db=1")
    else:
        assert swarm.running_on("db") == []
        swarm.run(re.findall(r"Once complete, run `swarmnet (.*?)`", swarm.status())[0])
    assert swarm.running_on("db") == ["w1"]


@pytest.mark.parametrize("is_under_way", [False, True])
def test_rejected_slot_is_shown_and_can_be_accepted_at_any_point_of_its_attempts(swarm, is_under_way):
    def reject():
        fields = {"host_fault": True, "reason": types.TASK_REASON_VOLUME, "message": "nothing is mounted"}
        host.end(swarm.processes("db")[0].meta.id, types.TASK_STATE_REJECTED, **fields)
        swarm.wait(0)

    (host := swarm.hosts["w1"]).shared = {"/srv/db"}
    swarm.create("db", "--stateful", BIND, on("w1"))
    host.starts_as = types.TASK_STATE_PREPARING
    swarm.run("service update -d --force db")
    reject()
    assert swarm.processes("db") == []
    swarm.wait(30 * is_under_way)
    swarm.wait, wait = lambda seconds: None, swarm.wait
    assert "db.1: nothing is mounted" in swarm.status()
    swarm.run("volume choose --empty --node=w1 /srv/db db.1")
    swarm.wait = wait
    if is_under_way:
        reject()
    swarm.wait(30)
    assert not swarm.processes("db")[0].expected_data


def test_update_that_fits_nowhere_does_not_advise_giving_up_a_sound_node(swarm):
    swarm.create("db", DB)
    swarm.run("service update -d --reserve-memory=512G db")
    assert "stays with its data on node w1" in swarm.status()
    assert "node rm" not in swarm.status()


def test_slot_whose_volume_is_gone_can_take_another_copy(swarm):
    swarm.create("db", DB)
    swarm.give("w3", "old")
    swarm.hosts["w1"].reboot()
    swarm.hosts["w1"].lose_volumes()
    swarm.wait(30)
    assert "omit --empty" in swarm.run("volume choose --empty --node=w3 data db.1", statuses=[1])
    swarm.run("volume choose --node=w3 data db.1")
    assert swarm.running_on("db") == ["w3"]
    assert "behind" not in swarm.run("service ps db")


@pytest.mark.parametrize(
    ("options", "is_new"), [(CACHE, False), (f"{CACHE} --replicas=2", False), (DB, True)]
)
def test_other_tasks_start_on_a_vanished_volume_with_a_warning(swarm, options, is_new):
    swarm.create("db", options, on("w1"))
    swarm.run("service rm db" if is_new else "service ls")
    swarm.hosts["w1"].reboot()
    swarm.hosts["w1"].lose_volumes()
    swarm.create("db", options) if is_new else swarm.wait(30)
    assert "w1" in swarm.running_on("db")
    assert "gets an empty volume data, because its copy is gone from node w1" in swarm.run("service ps db")


def test_worker_is_told_which_data_to_expect(swarm):
    swarm.hosts["w1"].shared = {"/srv/db"}
    swarm.create("db", DB, BIND.replace("target=/srv", "target=/mnt"))
    assert not swarm.processes("db")[0].expected_data
    swarm.run("service update -d --force db")
    expected = [types.ExpectedData(mount=0), types.ExpectedData(mount=1, mounted=True, mounted_here=True)]
    assert list(swarm.processes("db")[0].expected_data) == expected


@pytest.mark.parametrize("storage", [types.STORAGE_OWN_DISK, types.STORAGE_SHARED])
def test_stateful_slot_insists_on_a_mount_only_where_it_has_seen_one(swarm, storage):
    swarm.hosts["w1"].examine = lambda task: {0: storage}
    swarm.hosts["w2"].files = {"/srv/db"}
    swarm.create("db", "--stateful", BIND, on("w1"))
    swarm.run("service update -d --force db")
    assert [each.mounted_here for each in swarm.processes("db")[0].expected_data] == [True]
    swarm.run("service update -d --constraint-rm=node.hostname==w1 --constraint-add=node.hostname==w2 db")
    assert swarm.running_on("db") == ["w2"]  # which may be the file server
    assert not any(each.mounted_here for each in swarm.processes("db")[0].expected_data)


@pytest.mark.parametrize("mount", [BIND, BOUND, WRITE])
def test_disk_of_its_own_is_expected_only_on_its_node(swarm, mount):
    swarm.hosts["w1"].examine = lambda task: {0: types.STORAGE_OWN_DISK}
    swarm.create("db", mount, "--stateful=false", on("w1"))
    swarm.run("service update -d --force db")
    assert list(swarm.processes("db")[0].expected_data) == [types.ExpectedData(mounted=True)]
    swarm.run("service update -d --constraint-rm=node.hostname==w1 --constraint-add=node.hostname==w2 db")
    assert not swarm.processes("db")[0].expected_data


@pytest.mark.parametrize("order", ["stop-first", "start-first"])
@pytest.mark.parametrize("names", [("app", "nginx"), ("nginx", "app")])
@pytest.mark.parametrize("event", ["drain", "crash"])
def test_reader_follows_its_writer_from_a_lost_node(swarm, order, names, event):
    for name in names:
        swarm.create_on("w1", name, CACHE if name == "app" else READ, f"--update-order={order}")
    swarm.run("service scale -d busy2=8")
    swarm.starts.clear()
    swarm.run("node update --availability=drain w1") if event == "drain" else swarm.mark_down("w1")
    swarm.wait(30)
    assert [task.spec.name for task in swarm.starts] == ["app", "nginx"]
    assert swarm.starts[0].node_id == swarm.starts[1].node_id


def test_reader_does_not_wait_for_a_writer_that_cannot_move(swarm):
    swarm.create("app", CACHE, on("w1"))
    swarm.create("nginx", READ)
    swarm.run("node update --availability=drain w1")
    assert swarm.running_on("nginx") == ["w2"]


def test_reader_elsewhere_does_not_wait_for_a_writers_restart(swarm):
    swarm.create("app", WRITE, "--restart-delay=1h")
    swarm.hosts["w1"].end(swarm.processes("app")[0].meta.id, types.TASK_STATE_FAILED)
    swarm.create("nginx", READ, on("w2"))
    assert swarm.running_on("nginx") == ["w2"]


@pytest.mark.parametrize(("is_shared", "node"), [(True, "w2"), (False, "w1")])
def test_update_waits_for_a_sick_host_only_for_its_own_data(swarm, is_shared, node):
    swarm.hosts["w1"].shared = {"data"} if is_shared else set()
    swarm.create("db", BOUND)
    swarm.set_fault("w1", "its disk is full")
    swarm.run("service update -d --force db")
    assert swarm.running_on("db") == [node]


def test_first_deploy_puts_a_reader_beside_its_writer(swarm):
    services = {
        name: {"image": "host", "command": "true", "volumes": [volume], "networks": ["net"]}
        for name, volume in (("a_nginx", "static:/srv:ro"), ("app", "static:/srv"))
    }
    services["app"]["deploy"] = {"placement": {"constraints": ["node.hostname==w3"]}}
    stack = {"services": services, "volumes": {"static": {}}, "networks": {"net": {"external": True}}}
    (file := swarm.folder / "stack.yml").write_text(json.dumps(stack))
    assert re.findall(r"Creating service (\w+)", swarm.run(f"stack deploy -c {file} s")) == [
        "s_app",
        "s_a_nginx",
    ]
    assert swarm.running_on("s_a_nginx") == ["w3"]


def test_replica_limit_spreads_a_collapsed_web_tier(swarm):
    swarm.create_on("w1", "web", WRITE, "--replicas=4")
    swarm.run("service update -d --force web")
    assert swarm.running_on("web") == ["w1"] * 4
    swarm.run("service update -d --force --replicas-max-per-node=2 web")
    swarm.run("service update -d --replicas-max-per-node=0 web")
    assert swarm.running_on("web").count("w1") == 2
    assert len(swarm.running_on("web")) == 4


def remove_slowly(swarm, mount):
    """Remove a stateful service whose task on w1 has yet to stop."""
    create(swarm, "db", mount, "--stateful", on("w1"))
    linger(swarm, "db")
    swarm.run("service rm db")


def test_only_a_stateful_task_waits_for_a_removed_services_writer(shared):
    remove_slowly(shared, NFS)
    create(shared, "web", NFS, "--mount=source=cache,target=/cache", "--stateful=false")
    create(shared, "pg", NFS, "--stateful --env=A=b")
    assert (len(shared.running_on("web")), shared.running_on("pg")) == (1, [])
    assert "a removed service's task that writes to volume data has stopped on node w1" in shared.status()


@pytest.mark.parametrize(
    ("options", "is_down", "nodes"),
    [("", False, []), (on("w2"), False, ["w2"]), ("", True, ["w2"]), ("--mode=global", False, ["w2", "w3"])],
)
def test_removed_writer_of_an_own_directory_holds_only_tasks_that_may_join_it(swarm, options, is_down, nodes):
    remove_slowly(swarm, BIND)
    if is_down:
        swarm.mark_down("w1")
    create(swarm, "pg", BIND, "--stateful", options)
    assert swarm.running_on("pg") == nodes


def test_removed_writer_of_a_bound_directory_holds_its_successor(swarm):
    remove_slowly(swarm, BOUND)
    create(swarm, "pg", BOUND, "--stateful")
    assert swarm.running_on("pg") == []


def test_removed_writer_holds_no_task_with_other_storage(shared):
    remove_slowly(shared, NFS)
    create(shared, "pg", BIND, "--stateful", on("w2"))
    assert shared.running_on("pg") == ["w2"]


def test_last_report_of_a_node_that_has_left_holds_no_task(shared):
    create(shared, "db", NFS, "--stateful")
    shared.leave("w1")
    shared.run("service rm db")
    create(shared, "pg", BIND, NFS.replace("/srv", "/mnt"), "--stateful", on("w3"))
    assert shared.running_on("pg") == ["w3"]


def test_wait_for_a_silent_writer_names_it_before_the_remedy(shared):
    remove_slowly(shared, NFS)
    shared.mark_down("w1")
    create(shared, "pg", NFS, "--stateful")
    assert "has stopped on node w1. Bring that node back" in shared.status()


def test_renamed_global_service_starts_everywhere_but_beside_the_old_one(swarm):
    create(swarm, "db", BIND, "--stateful")
    create(swarm, "pg", BIND, "--stateful --mode=global")
    assert swarm.running_on("pg") == ["w2", "w3"]
    assert "db.1 writes to /srv/db on node w1" in swarm.run("service ps --no-trunc pg")


@pytest.mark.parametrize("other", ["--stateful --env=ROLE=cron", JOB])
def test_other_program_or_a_job_is_no_former_name(shared, other):
    create(shared, "other", BIND, other)
    create(shared, "db", BIND, "--stateful")
    assert shared.running_on("other")
    assert shared.running_on("db")


def test_renamed_service_with_another_image_is_recognized_by_its_mounts(shared):
    for name, image in ("a", "mysql"), ("b", "mariadb"):
        service = {"image": image, "volumes": ["/srv/db:/data"], "networks": ["net"]}
        service["deploy"] = {"labels": {"swarmnet.stateful": True}}
        stack = {"services": {name: service}, "networks": {"net": {"external": True}}}
        (file := shared.folder / "stack.yml").write_text(json.dumps(stack))
        shared.run(f"stack deploy --resolve-image=never -c {file} s")
    assert (shared.running_on("s_a"), shared.running_on("s_b")) == (["w1"], [])


def test_only_one_of_two_names_starts_when_both_get_a_node_at_once(shared):
    for name in "db", "pg":
        create(shared, name, NFS, "--stateful --constraint=node.labels.disk==ssd")
    shared.run("node update --label-add=disk=ssd w3")
    assert shared.running_on("db") + shared.running_on("pg") == ["w3"]


def test_old_name_holds_only_the_directory_of_its_last_task(swarm):
    swarm.hosts["w2"].files = {"/srv/db"}
    create(swarm, "db", BIND, "--stateful --restart-delay=1h", on("w1"))
    swarm.run("service update -d --constraint-rm=node.hostname==w1 --constraint-add=node.hostname==w2 db")
    swarm.hosts["w2"].end(swarm.processes("db")[0].meta.id, types.TASK_STATE_FAILED)
    create(swarm, "pg", BIND, "--stateful --mode=global")
    assert swarm.running_on("pg") == ["w1", "w3"]


def test_renamed_service_does_not_move_onto_the_old_ones_directory(swarm):
    swarm.hosts["w3"].files = {"/srv/db"}
    create(swarm, "db", BIND, "--stateful")
    create(swarm, "pg", BIND, "--stateful", on("w2"))
    swarm.run("service update -d --constraint-rm=node.hostname==w2 pg")
    swarm.run("node update --availability=drain w2")
    assert swarm.running_on("pg") == ["w3"]


@pytest.mark.parametrize("mount", [BIND, NFS])
def test_unexamined_mount_counts_as_shared(swarm, mount):
    swarm.hosts["w1"].examine = lambda task: {}
    create(swarm, "db", mount, "--stateful")
    create(swarm, "pg", mount, "--stateful", on("w2"))
    assert swarm.running_on("pg") == []


@pytest.mark.parametrize("options", [f"{BIND},readonly", f"{BIND} --mode=global"])
def test_reader_and_global_slot_do_not_wait_for_other_nodes_after_a_restore(swarm, options):
    create(swarm, "db", options, "--stateful", on("w1"))
    swarm.hosts["w1"].reboot()
    swarm.restore(swarm.state.freeze()())
    swarm.hosts["w1"].records.ClearField("running")
    swarm.say_hello("w1")
    assert swarm.running_on("db") == ["w1"]


def test_service_created_after_a_restore_waits_for_a_node_that_may_still_report(shared):
    shared.restore(shared.state.freeze()())
    shared.say_hello("w1", "w2")
    spec = {"stateful": True, "mounts": [{"type": types.MOUNT_TYPE_BIND, "source": "/new"}]}
    local.commit(shared.state, lambda t: t.put(local.service("new", **spec)), shared.now)
    shared.wait(0)
    assert shared.running_on("new") == []


@pytest.mark.parametrize("mode", ["", "--mode=global"])
def test_later_task_of_another_slot_holds_no_slot_after_a_restore(swarm, mode):
    create(swarm, "db", BIND, "--stateful --constraint=node.hostname!=w3", mode)
    backup = swarm.state.freeze()()
    swarm.run("service update -d --force db" if mode else "service scale -d db=2")
    swarm.hosts["w2"].lingering.update(swarm.hosts["w2"].processes)
    swarm.hosts["w1"].reboot()
    swarm.report_volumes("w1")
    swarm.restore(backup)
    swarm.say_hello("w2", "w3", "w1")
    assert "w1" in swarm.running_on("db")


def test_restore_starts_no_task_twice_that_was_pending_in_the_backup(shared):
    create(shared, "db", NFS, "--stateful --constraint=node.labels.disk==ssd")
    backup = shared.state.freeze()()
    shared.run("node update --label-add=disk=ssd w2")
    linger(shared, "db")
    shared.restore(backup)
    shared.say_hello("w1", "w2", "w3")
    shared.run("node update --label-add=disk=ssd w1")
    assert shared.running_on("db") == ["w2"]


def test_restarted_reader_is_told_whose_volume_is_gone(swarm):
    swarm.create("db", DB)
    swarm.create("reader", READ)
    swarm.run("service scale -d db=0")
    swarm.hosts["w1"].reboot()
    swarm.hosts["w1"].lose_volumes()
    swarm.wait(30)
    assert "volume data of db.1 is gone from node w1" in swarm.status()


def test_only_a_written_volume_with_the_slots_own_data_is_expected(swarm):
    swarm.hosts["w1"].shared = {"/srv/db"}
    swarm.create("other", "--mount=source=theirs,target=/theirs", on("w1"))
    unwritten = "--mount=type=tmpfs,target=/tmp --mount=source=input,target=/in,readonly"
    swarm.create("db", unwritten, BIND.replace("target=/srv", "target=/mnt,readonly"), DB, on("w1"))
    swarm.run("service update -d --mount-add=source=theirs,target=/theirs db")
    (task,) = swarm.processes("db")
    assert [task.spec.mounts[each.mount].source for each in task.expected_data] == ["data"]


def test_shared_mount_is_not_expected_once_it_is_only_read(shared):
    shared.create("db", BIND, "--stateful")
    shared.run(f"service update -d {BIND.replace('--mount', '--mount-add')},readonly db")
    assert not shared.processes("db")[0].expected_data


@pytest.mark.parametrize("record", [{"users": []}, {"docker": True}])
def test_volume_is_not_expected_without_a_record_of_data_for_the_tasks_executor(swarm, record):
    swarm.create("db", CACHE)
    swarm.run("service scale -d db=0")
    swarm.give("w1", "db", **record)
    swarm.run("service scale -d db=1")
    assert not swarm.processes("db")[0].expected_data


@pytest.mark.parametrize(
    ("options", "reason", "insists"),
    [
        (CACHE, types.TASK_REASON_VOLUME, False),
        (DB, types.TASK_REASON_VOLUME, True),
        (CACHE, types.TASK_REASON_UNSPECIFIED, True),
    ],
)
def test_only_a_stateful_slot_insists_on_data_that_its_worker_missed(swarm, options, reason, insists):
    swarm.create("db", options)
    swarm.hosts["w1"].starts_as = types.TASK_STATE_PREPARING
    swarm.run("service update -d --force --update-failure-action=continue db")
    swarm.hosts["w1"].end(swarm.processes("db")[0].meta.id, types.TASK_STATE_REJECTED, reason=reason)
    swarm.wait(120)
    assert bool(swarm.processes("db")[0].expected_data) == insists
    assert ("may start without its data" in swarm.run("service ps --no-trunc db")) != insists
