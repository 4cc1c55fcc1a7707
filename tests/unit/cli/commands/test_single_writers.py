"""A single replica that has written data starts without it only after an explicit act."""

import asyncio
import re

import pytest
from tests.unit import local_raft as local
from tests.unit.cli.commands.simulated_swarm import CACHE, DB, JOB, READ, WRITE, Swarm, on
from tests.unit.fake_swarm import make_host

from swarmnet.api.v1 import store_pb2 as store
from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.compat.version import V0_7, V0_8
from swarmnet.manager.cluster.cluster_version import VersionMonitor
from swarmnet.manager.metrics import read_swarm

pytestmark = pytest.mark.slow

BIND = "--mount=type=bind,source=/srv/db,target=/srv"
STACK = "--label=com.docker.stack.namespace=s"
SOURCES = {WRITE: "data", BIND: "/srv/db"}
own_data = pytest.mark.parametrize("mount", [WRITE, BIND], ids=["volume", "directory"])
EVENTS = {
    "drain": lambda swarm: swarm.run("node update --availability=drain w1"),
    "forced drain": lambda swarm: swarm.run("node update --availability=drain --force w1"),
    "crash": lambda swarm: (swarm.hosts["w1"].reboot(), swarm.mark_down("w1")),
    "shutdown": lambda swarm: swarm.shut_down("w1"),
    "constraint": lambda swarm: swarm.run("service update -d --constraint-add=node.hostname!=w1 db"),
}


@pytest.fixture
def swarm(tmp_path, capsys, monkeypatch):
    for host in make_host(tmp_path, capsys, monkeypatch):
        yield Swarm(host, tmp_path)


def hosts_of(swarm, name="db"):
    """Return the hosts on which a service has ever started."""
    return sorted({task.node_id.removeprefix("node-") for task in swarm.starts if task.spec.name == name})


def waiting_slots(swarm):
    return asyncio.run(read_swarm(swarm.state, lambda _: (), 0)).waiting_slots


def fill(swarm, node):
    """Restore the volume on a node, as the manual's job does."""
    swarm.create("restore", JOB, WRITE, on(node))
    swarm.run("service rm restore")


@own_data
@pytest.mark.parametrize("event", EVENTS)
def test_slot_waits_visibly_for_its_node_and_continues_there(swarm, mount, event):
    swarm.create("db", mount)
    EVENTS[event](swarm)
    swarm.elect()
    swarm.wait(3600)
    assert hosts_of(swarm) == ["w1"]
    assert re.search(r"problem +(stateful|volumes) +db\.1.* w1", swarm.status())
    assert "`swarmnet " in swarm.run("service ps db")
    assert waiting_slots(swarm) == {("db",): 1}
    swarm.reconnect("w1")
    swarm.run("node update --availability=active w1")
    swarm.run("service update -d --constraint-rm=node.hostname!=w1 db", statuses=(0, 1))
    assert (swarm.running_on("db"), waiting_slots(swarm)) == (["w1"], {})


@own_data
@pytest.mark.parametrize("options", ["--stateful=false", "--replicas=2"])
def test_other_services_move(swarm, mount, options):
    swarm.create_on("w1", "db", mount, options)
    swarm.shut_down("w1")
    swarm.wait(0)
    assert set(swarm.running_on("db")) - {"w1"}
    assert waiting_slots(swarm) == {}


@own_data
def test_opting_out_ends_a_wait_and_is_stored(swarm, mount):
    swarm.create("db", mount)
    swarm.run("node update --availability=drain w1")
    swarm.run("service update -d --stateful=false db")
    swarm.run("service update -d --force db")
    swarm.run(f"node update --availability=drain {swarm.running_on('db')[0]}")
    assert len(hosts_of(swarm)) == 3


@own_data
def test_start_first_update_stops_first_on_the_same_node_and_says_so(swarm, mount):
    swarm.create("db", mount, "--update-order=start-first")
    swarm.create("neighbour", on("w1"), "--replicas=9")
    swarm.hosts["w1"].lingering.add(swarm.processes("db")[0].meta.id)
    assert "updates stop-first" in swarm.run("service update -d --force db")
    assert len(swarm.processes("db")) == 1
    swarm.hosts["w1"].lingering.clear()
    swarm.wait(30)
    assert [task.spec_version for task in swarm.processes("db")] == [2]
    assert hosts_of(swarm) == ["w1"]


@own_data
@pytest.mark.parametrize("has_copy", [True, False])
def test_choice_moves_a_waiting_slot_for_good(swarm, mount, has_copy):
    swarm.create("db", mount)
    swarm.run("node update --availability=drain w1")
    if has_copy and mount == WRITE:
        fill(swarm, "w3")
    swarm.hosts["w3"].files = {SOURCES[mount]} if has_copy else set()
    swarm.wait(600)
    assert swarm.running_on("db") == []  # the copy may be incomplete
    swarm.run(f"volume choose --node=w3 {'' if has_copy else '--empty'} {SOURCES[mount]} db.1")
    assert swarm.running_on("db") == ["w3"]
    swarm.elect()
    swarm.run("node update --availability=active w1")
    swarm.run("node update --availability=drain w3")
    assert swarm.running_on("db") == []


@own_data
def test_choice_of_a_node_without_the_data_starts_nothing(swarm, mount):
    swarm.create("db", mount)
    swarm.run("node update --availability=drain w1")
    swarm.run(f"volume choose --node=w3 {SOURCES[mount]} db.1", statuses=(0, 1))
    assert hosts_of(swarm) == ["w1"]


@own_data
def test_running_slot_takes_no_choice(swarm, mount):
    swarm.create("db", mount)
    assert "does not wait" in swarm.run(
        f"volume choose --empty --node=w3 {SOURCES[mount]} db.1", statuses=(1,)
    )


# Directories


def test_directory_that_has_files_on_another_host_lets_the_slot_move(swarm):
    swarm.hosts["w3"].files = {"/srv/db"}
    swarm.create("db", BIND)
    assert "db.1 (/srv/db)" in swarm.run("node update --availability=drain w1")
    assert hosts_of(swarm) == ["w1", "w3"]
    assert "gets node w3's own /srv/db" in swarm.run("service ps db")


def test_slot_is_not_promised_an_empty_start_on_its_older_files(swarm):
    swarm.create("db", BIND)
    swarm.run("node update --availability=drain w1")
    assert "--availability active" in swarm.run("service ps db")
    swarm.run("volume choose --empty --node=w3 /srv/db db.1")
    swarm.run("node update --availability=active w1")
    swarm.hosts["w3"].reboot()
    swarm.mark_down("w3")
    assert "choose --node NODE /srv/db db.1" in swarm.run("node rm w3", statuses=(1,))
    swarm.run("node rm --force w3")
    assert "older files" in swarm.run("volume choose --empty --node=w1 /srv/db db.1", statuses=(1,))
    assert swarm.running_on("db") == []
    swarm.run("volume choose --node=w1 /srv/db db.1")
    assert swarm.running_on("db") == ["w1"]


@pytest.mark.parametrize("holds_nothing", ["idle", "single_files"])
def test_bind_mount_without_files_holds_nothing(swarm, holds_nothing):
    setattr(swarm.hosts["w1"], holds_nothing, {"/srv/db"})
    swarm.create("db", BIND)
    swarm.run("node update --availability=drain w1")
    assert len(swarm.running_on("db")) == 1
    swarm.run("node rm --force w1")


def test_read_only_directory_holds_nothing(swarm):
    swarm.create("db", f"{BIND},readonly")
    swarm.mark_down("w1")
    swarm.wait(0)
    assert hosts_of(swarm) == ["w1", "w2"]


@pytest.mark.parametrize(
    "steps", [("scale -d db=0", "scale -d db=1"), ("rm db", f"create -d --name=db {BIND} host")]
)
def test_stopped_or_removed_service_finds_its_directory_again(swarm, steps):
    swarm.create_on("w3", "db", BIND)
    swarm.run(f"service {steps[0]}")
    swarm.elect()
    swarm.hosts["w3"].files.clear()  # emptying it on its own host is a fresh start
    swarm.run(f"service {steps[1]}")
    assert swarm.running_on("db") == ["w3"]


@pytest.mark.parametrize("event", ["service rm", "restore"])
def test_slot_finds_its_newest_directory_when_the_managers_have_forgotten_its_move(swarm, event):
    swarm.create("db", BIND)
    backup = swarm.state.freeze()()
    swarm.run("node update --availability=drain w1")
    swarm.run("volume choose --empty --node=w3 /srv/db db.1")
    swarm.run("node update --availability=active w1")
    if event == "restore":
        swarm.hosts["w3"].reboot()
        swarm.report_volumes("w3")
        swarm.restore(backup)
        swarm.say_hello("w1", "w2", "w3")
    else:
        swarm.run("service rm db")
        swarm.create("db", BIND)
    assert swarm.running_on("db") == ["w3"]


# Stacks


def test_advice_to_opt_out_names_each_service_that_shares_the_volume(swarm):
    swarm.create("s_app", WRITE, STACK)
    swarm.create("s_cron", WRITE, STACK, "--env=ROLE=cron")
    swarm.run("node update --availability=drain w1")
    assert re.search(r"--stateful=false s_\w+`, and likewise for s_\w+\.", swarm.status())


@pytest.mark.parametrize("other", [WRITE, READ, CACHE])
def test_single_replicas_of_a_stack_share_one_copy(swarm, other):
    swarm.create_on("w3", "s_app", WRITE, STACK)
    swarm.create("s_cron", other, STACK, "--env=ROLE=cron")
    assert swarm.running_on("s_cron") == ["w3"]


def test_identical_services_of_one_file_all_run_on_one_copy(swarm):
    swarm.deploy("a", "b", "c", labels={})
    assert swarm.running_on("s_a") == swarm.running_on("s_b") == swarm.running_on("s_c") != []


def test_services_that_are_pinned_apart_keep_their_own_copies(swarm):
    for node in "w1", "w2":
        swarm.create(f"s_{node}", WRITE, STACK, on(node))
        assert swarm.running_on(f"s_{node}") == [node]


def test_renamed_service_waits_for_its_former_name_and_takes_its_data(swarm):
    swarm.deploy("db", labels={}, placement={"constraints": ["node.hostname==w3"]})
    swarm.deploy("pg", labels={})
    assert swarm.running_on("s_pg") == []
    assert "--prune" in swarm.status()
    swarm.deploy("pg", labels={}, options="--prune")
    assert hosts_of(swarm, "s_pg") == ["w3"]


@pytest.mark.parametrize("event", ["node update --availability=drain w1", "node rm --force w1"])
def test_choice_for_one_service_of_a_stack_takes_along_those_that_share_its_copy(swarm, event):
    swarm.deploy("db", "cron", labels={})
    swarm.run(event)
    swarm.hosts["w1"].processes.clear()
    swarm.run("volume choose --empty --node=w3 s_data s_db.1")
    assert swarm.running_on("s_db") == swarm.running_on("s_cron") == ["w3"]


@pytest.mark.parametrize(("second", "nodes"), [("s_db.1", ["w3", "w3"]), ("s_cron.1", ["w2", "w3"])])
def test_later_choice_replaces_an_implied_one_but_not_the_operators(swarm, second, nodes):
    swarm.deploy("db", "cron", labels={})
    swarm.run("service scale -d s_db=0 s_cron=0")
    for node, slot in ("w2", "s_db.1"), ("w3", second):
        swarm.give(node, name="s_data")
        swarm.run(f"volume choose --node={node} s_data {slot}")
    swarm.run("service scale -d s_db=1 s_cron=1")
    assert swarm.running_on("s_db") + swarm.running_on("s_cron") == nodes


def test_stack_starts_afresh_once_its_volume_is_removed(swarm):
    swarm.deploy("db", labels={})
    swarm.run("service rm s_db")
    swarm.hosts["w1"].volumes = []
    swarm.run("node update --availability=drain w1")
    swarm.deploy("db", labels={})
    assert swarm.running_on("s_db") == ["w2"]


# Retiring a host


@pytest.mark.parametrize("options", [WRITE, BIND, DB, f"{DB} --replicas=2"])
@pytest.mark.parametrize("is_stopped", [False, True])
def test_removal_of_the_node_with_the_data_needs_force_and_then_the_slot_waits(swarm, options, is_stopped):
    swarm.create("db", options)
    swarm.run("service scale -d db=0" if is_stopped else "service ls")
    swarm.leave("w1")
    assert "has the only current data of db.1" in swarm.run("node rm w1", statuses=(1,))
    assert swarm.node("w1") is not None
    assert "have lost their data on w1" in swarm.run("node rm --force w1")
    swarm.elect()
    swarm.run("service scale -d db=1")
    assert swarm.running_on("db") == []
    source = SOURCES.get(options, "data")
    assert f"`swarmnet volume choose --node NODE {source} db.1`" in swarm.status()
    swarm.run(f"volume choose --empty --node=w3 {source} db.1")
    assert swarm.running_on("db") == ["w3"]


@own_data
def test_node_is_removed_without_force_once_another_copy_is_chosen(swarm, mount):
    swarm.create("db", mount)
    swarm.run("service scale -d db=0")
    fill(swarm, "w3")
    swarm.hosts["w3"].files.add("/srv/db")
    swarm.run(f"volume choose --node=w3 {SOURCES[mount]} db.1")
    swarm.leave("w1")
    assert "lost" not in swarm.run("node rm w1")
    swarm.run("service scale -d db=1")
    assert swarm.running_on("db") == ["w3"]


@pytest.mark.parametrize(("is_complete", "nodes"), [(True, ["w3"]), (False, [])])
def test_slot_takes_the_copy_that_was_restored_while_it_was_stopped(swarm, is_complete, nodes):
    swarm.create("db", WRITE)
    swarm.leave("w1")
    swarm.run("service scale -d db=0")
    swarm.run("node rm --force w1")
    swarm.hosts["w3"].idle = set() if is_complete else {"data"}
    fill(swarm, "w3")
    swarm.run("service scale -d db=1")
    assert swarm.running_on("db") == nodes


def test_waiting_slot_takes_no_copy_before_it_is_chosen(swarm):
    swarm.create("db", WRITE)
    swarm.leave("w1")
    swarm.run("node rm --force w1")
    fill(swarm, "w3")
    assert swarm.running_on("db") == []
    swarm.run("volume choose --node=w3 data db.1")
    assert swarm.running_on("db") == ["w3"]


def test_slot_does_not_return_to_an_older_copy_when_its_node_is_removed(swarm):
    swarm.create("db", WRITE)
    swarm.run("node update --availability=drain w1")
    swarm.run("volume choose --empty --node=w2 data db.1")
    swarm.run("node update --availability=active w1")
    swarm.run("service scale -d db=0")
    swarm.leave("w2")
    swarm.run("node rm --force w2")
    swarm.run("service scale -d db=1")
    assert swarm.running_on("db") == []


@own_data
def test_service_that_was_created_again_waits_for_the_data_of_a_removed_node(swarm, mount):
    swarm.create("db", mount)
    swarm.run("service rm db")
    swarm.mark_down("w1")
    swarm.create("db", mount)
    swarm.run("node rm w1", statuses=(1,))
    swarm.run("node rm --force w1")
    assert swarm.running_on("db") == []


# A stopped worker


@pytest.fixture
def shared(swarm):
    for host in swarm.hosts.values():
        host.shared = {"data", "/srv/db"}
    return swarm


@pytest.mark.parametrize("mount", [WRITE, BIND, f"{BIND} --update-order=start-first"])
@pytest.mark.parametrize(
    "commands",
    [
        ["service ls"],
        ["node update --availability=drain w1"],
        ["service update -d --force db"],
        ["service scale -d db=0", "service scale -d db=1"],
    ],
)
def test_writer_of_shared_storage_is_replaced_only_once_its_host_is_silent(shared, mount, commands):
    shared.create("db", mount)
    shared.mark_down("w1", host_runs=True)
    for command in commands:
        shared.run(command)
    assert hosts_of(shared) == ["w1"]
    assert "its host still answers" in shared.status()
    assert waiting_slots(shared) == {("db",): 1}
    shared.mark_down("w1")
    shared.wait(0)
    assert hosts_of(shared) == ["w1", "w2"]


def test_service_that_is_created_again_waits_for_its_task_on_a_stopped_worker(shared):
    shared.create("db", BIND)
    shared.mark_down("w1", host_runs=True)
    shared.run("service rm db")
    shared.create("db", BIND)
    assert hosts_of(shared) == ["w1"]
    shared.mark_down("w1")
    shared.wait(0)
    assert hosts_of(shared) == ["w1", "w2"]


@pytest.mark.parametrize("options", [f"{BIND} --stateful=false", f"{BIND} --replicas=2", f"{BIND},readonly"])
def test_other_tasks_of_a_stopped_worker_are_replaced(shared, options):
    shared.create_on("w1", "db", options)
    shared.mark_down("w1", host_runs=True)
    shared.wait(0)
    assert hosts_of(shared) != ["w1"]


def test_writer_of_a_socket_is_replaced(swarm):
    swarm.hosts["w1"].examine = lambda task: {0: types.STORAGE_TRANSIENT}
    swarm.create("db", BIND)
    swarm.mark_down("w1", host_runs=True)
    swarm.wait(0)
    assert hosts_of(swarm) == ["w1", "w2"]


# The upgrade


@pytest.mark.parametrize(
    ("options", "is_held"),
    [(WRITE, True), (BIND, True), (f"{WRITE} --replicas=2", False), (f"{BIND},readonly", False)],
)
def test_writer_stays_on_a_worker_that_the_upgraded_manager_refuses(swarm, options, is_held):
    local.set_version(swarm.state, V0_8)
    swarm.create_on("w1", "db", options)
    local.edit(swarm.state, types.Node, "node-w1", lambda n: setattr(n.capabilities, "cluster_version", V0_7))
    swarm.mark_down("w1")
    swarm.wait(30)
    assert (set(hosts_of(swarm)) == {"w1"}) is is_held
    assert ("Upgrade that worker" in swarm.run("service ps --no-trunc db")) is is_held
    swarm.run("node update --availability=drain --force w1")
    assert "w2" in hosts_of(swarm)


def test_rule_starts_with_the_cluster_version_and_names_its_services_once(swarm):
    local.set_version(swarm.state, V0_8)
    for name, options in {"db": WRITE, "files": BIND, "cache": CACHE, "web": f"{WRITE} --replicas=2"}.items():
        swarm.create(name, options.replace("data", name), on("w1"))
        swarm.run(f"service update -d --constraint-rm=node.hostname==w1 {name}")
    snapshot = store.Snapshot.FromString(swarm.state.freeze()())
    homes = store.SlotHomes.FromString(snapshot.indexes["homes"])
    homes.ClearField("directories")  # as 0.8.0 saved it
    snapshot.indexes["homes"] = homes.SerializeToString()
    swarm.elect(snapshot.SerializeToString())
    swarm.starts.clear()
    for _ in range(2):
        local.commit(swarm.state, lambda t: VersionMonitor(lambda _: None).plan(t, swarm.now))
        swarm.wait(30)
    (event,) = (each for each in swarm.state.all(types.Event) if each.action == "stateful-by-default")
    assert ([each.name for each in event.subjects], swarm.starts) == (["db", "files"], [])
    swarm.run("node update --availability=drain w1")
    assert {task.spec.name for task in swarm.starts} == {"cache", "web"}


@pytest.mark.parametrize(("event", "hosts"), [("drain", ["w1", "w2"]), ("shutdown", ["w1"])])
def test_slot_waits_only_for_a_reboot_until_all_nodes_are_upgraded(swarm, event, hosts):
    local.set_version(swarm.state, V0_8)
    swarm.create("db", WRITE)
    EVENTS[event](swarm)
    swarm.wait(30)
    assert hosts_of(swarm) == hosts
