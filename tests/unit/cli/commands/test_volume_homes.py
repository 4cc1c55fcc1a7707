"""How a slot's home and the copies that it has left follow moves, removed volumes and restores."""

import re

import pytest
from tests.unit import local_raft as local
from tests.unit.cli.commands.simulated_swarm import CACHE, DB, JOB, READ, WRITE, Swarm, on
from tests.unit.fake_swarm import make_host

from swarmnet.api.v1 import types_pb2 as types

pytestmark = pytest.mark.slow

OUT = "--mount=source=out,target=/out"


@pytest.fixture
def swarm(tmp_path, capsys, monkeypatch):
    for host in make_host(tmp_path, capsys, monkeypatch):
        yield Swarm(host, tmp_path)


def left_behind(swarm):
    return re.findall(r"stayed behind on node (\w+)", swarm.status())


def move(swarm, name, node):
    swarm.run(f"service update -d --constraint-add=node.hostname=={node} {name}")
    swarm.run(f"service update -d --constraint-rm=node.hostname=={node} {name}")


def remove_volume(swarm, node, name="data"):
    """Remove a volume as `volume rm` does, which leaves no record that it is missing."""
    swarm.hosts[node].volumes = [each for each in swarm.hosts[node].volumes if each.name != name]
    swarm.wait(0)


@pytest.mark.parametrize("options", [DB, WRITE])
def test_removing_its_volume_releases_a_stopped_slot(swarm, options):
    swarm.create_on("w3", "db", options)
    swarm.run("service scale -d db=0")
    remove_volume(swarm, "w3")
    swarm.run("service scale -d db=1")
    assert swarm.running_on("db") == ["w1"]


@pytest.mark.parametrize(("options", "nodes"), [(DB, []), (CACHE, ["w1"])])
def test_vanished_volume_releases_a_stopped_slot_unless_it_is_stateful(swarm, options, nodes):
    swarm.create_on("w3", "db", options)
    swarm.run("service scale -d db=0")
    swarm.hosts["w3"].lose_volumes()
    swarm.wait(0)
    swarm.run("service scale -d db=1")
    assert swarm.running_on("db") == nodes


def test_stopped_slot_stays_with_its_other_volume(swarm):
    swarm.create_on("w3", "web", WRITE, OUT, "--replicas=2")
    swarm.run("service scale -d web=0")
    remove_volume(swarm, "w3")
    swarm.run("service scale -d web=2")
    assert swarm.running_on("web") == ["w3", "w3"]


def test_removing_another_nodes_copy_releases_no_slot(swarm):
    swarm.create_on("w3", "web", WRITE, "--replicas=2")
    swarm.give("w2")
    swarm.run("service scale -d web=0")
    remove_volume(swarm, "w2")
    swarm.run("service scale -d web=2")
    assert swarm.running_on("web") == ["w3", "w3"]


def test_slot_that_should_run_keeps_its_home_while_its_volume_is_away(swarm):
    swarm.create_on("w3", "files", WRITE, "--restart-delay=1h")
    swarm.hosts["w3"].end(swarm.processes("files")[0].meta.id, types.TASK_STATE_FAILED)
    swarm.wait(0)
    remove_volume(swarm, "w3")
    swarm.wait(3700)
    assert swarm.running_on("files") == ["w3"]


def test_worker_that_has_yet_to_list_its_volumes_releases_no_slot(swarm):
    swarm.create_on("w3", "web", WRITE, "--replicas=2")
    swarm.run("service scale -d web=0")
    local.edit(swarm.state, types.Node, "node-w3", lambda node: node.capabilities.ClearField("volumes"))
    swarm.run("service scale -d web=2")
    assert swarm.running_on("web") == ["w3", "w3"]


def test_copy_is_no_longer_left_behind_once_its_slot_returns(swarm):
    swarm.create("files", CACHE)
    move(swarm, "files", "w2")
    move(swarm, "files", "w1")
    swarm.run("service rm files")
    assert left_behind(swarm) == ["w2"]


def test_new_volume_in_place_of_a_left_one_is_not_left_behind(swarm):
    swarm.create("files", WRITE)
    move(swarm, "files", "w2")
    remove_volume(swarm, "w1")
    swarm.give("w1")
    assert left_behind(swarm) == []


@pytest.mark.parametrize("event", ["service rm db", "node rm --force w3", "crash"])
def test_copy_that_a_slot_did_not_take_stays_left_behind_without_its_home(swarm, event):
    swarm.give("w1", "db")
    swarm.create("db", DB, on("w3"))
    assert left_behind(swarm) == ["w1"]
    swarm.mark_down("w3") if event == "crash" else swarm.run(event)
    assert left_behind(swarm) == ["w1"]


def test_no_copy_counts_as_left_behind_until_a_restored_slot_is_found(swarm):
    swarm.create("files", CACHE)
    move(swarm, "files", "w2")
    swarm.restore(swarm.state.freeze()())
    swarm.say_hello("w1")
    assert left_behind(swarm) == []
    swarm.say_hello("w2", "w3")
    assert left_behind(swarm) == ["w1"]


def test_choice_does_not_mark_the_copy_of_another_slot_as_left_behind(swarm):
    swarm.give("w1", users=[{"service": "other", "slot": 2, "stateful": True}])
    swarm.give("w2", "one")
    swarm.give("w3", "two")
    swarm.create("db", DB)
    swarm.run("volume choose --node=w3 data db.1")
    assert left_behind(swarm) == ["w2"]


def test_job_that_mounts_a_volume_elsewhere_leaves_no_copy_behind(swarm):
    swarm.give("w1", "old")
    swarm.create("job", JOB, WRITE, on("w2"))
    swarm.create("other", WRITE, on("w3"))
    assert left_behind(swarm) == []


def test_two_replicas_do_not_wait_for_a_reboot(swarm):
    swarm.create("web", WRITE, "--replicas=2")
    swarm.shut_down("w1")
    swarm.wait(0)
    assert len(swarm.running_on("web")) == 2


def test_move_is_an_event_that_names_both_nodes_and_the_volumes(swarm):
    swarm.create("files", CACHE, OUT)
    move(swarm, "files", "w2")
    (event,) = (each for each in swarm.state.all(types.Event) if each.action == "data-left-behind")
    assert (event.type, list(event.nodes)) == (types.EVENT_TYPE_SERVICE, ["node-w1"])
    assert [(each.id, each.name) for each in event.subjects] == [(swarm.starts[-1].service_id, "files")]
    assert dict(event.attributes) == {"slot": "1", "node.old": "w1", "node.new": "w2", "volumes": "data,out"}


def test_warnings_of_one_start_are_one_event(swarm):
    swarm.create("db", DB, on("w2"))
    swarm.give("w3", name="out")
    said = swarm.create("app", WRITE, OUT, on("w2"))
    (event,) = (each for each in swarm.state.all(types.Event) if each.action == "volume-warning")
    assert event.reason == (
        "app.1 is a second writer of volume data, beside db.1 on node w2. Unless they can share it, "
        "mount it readonly or use another volume; "
        "app.1 gets an empty volume out, although there is one on w3. To use that data, constrain the "
        "service to its node"
    )
    assert "app.1 gets an empty volume out" in said


@pytest.mark.parametrize(
    ("options", "replicas", "warning"),
    [(f"{JOB} {WRITE}", 1, "scale that service to zero first"), (READ, 1, ""), (WRITE, 0, "")],
)
def test_only_a_writer_beside_a_running_one_is_a_second_writer(swarm, options, replicas, warning):
    swarm.create("db", DB)
    swarm.run(f"service scale -d db={replicas}")
    said = swarm.create("other", options, on("w1"))
    assert warning in said
    assert ("second writer" in said) == bool(warning)


def test_slot_that_returns_to_its_copy_is_not_warned_again(swarm):
    swarm.give("w3")
    swarm.create("db", DB, on("w1"))
    swarm.create("app", WRITE, on("w1"))
    for name in "db", "app":
        swarm.run(f"service update -d --force {name}")
        assert not swarm.processes(name)[0].volume_warning


def test_another_services_vanished_volume_causes_no_warning(swarm):
    swarm.give("w1", "other")
    swarm.hosts["w1"].lose_volumes()
    swarm.wait(0)
    swarm.create("files", WRITE)
    assert not swarm.processes("files")[0].volume_warning
