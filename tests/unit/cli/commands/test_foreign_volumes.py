"""Where tasks go when Docker has volumes of their names: the CLI, the real API and loops, simulated hosts."""

import pytest
from tests.unit import local_raft as local
from tests.unit.cli.commands.simulated_swarm import CACHE, DB, READ, WRITE, Swarm, on
from tests.unit.fake_swarm import make_host

from swarmnet.api.v1 import types_pb2 as types

pytestmark = pytest.mark.slow
IMAGE = "localhost:1/app:1"


class Beside(Swarm):
    def add_engines(self, *names):
        for name in names or self.hosts:
            local.edit(
                self.state, types.Node, f"node-{name}", lambda e: e.capabilities.executors.append("docker")
            )

    def leave_copy(self, name, container=""):
        """Put a volume of Docker's on a node, within the reach of its tasks if it has an engine."""
        copy, host = (
            types.VolumeCopy(name="data", docker=True, foreign=True, container=container),
            self.hosts[name],
        )
        if "docker" in self.node(name).capabilities.executors:
            host.volumes = [*(each for each in host.volumes if not each.docker), copy]
        else:
            host.out_of_reach = [copy]
        self.wait(30)

    def contain(self, name, *options):
        return self.run(
            f"service create -d --no-resolve-image --name={name} {' '.join(options)} {IMAGE} true"
        )

    def ps(self, name):
        return self.run(f"service ps --no-trunc {name}")


@pytest.fixture
def swarm(tmp_path, capsys, monkeypatch):
    for host in make_host(tmp_path, capsys, monkeypatch):
        yield Beside(host, tmp_path)


@pytest.mark.parametrize(("has_engine", "remedy"), [(False, "--docker-host"), (True, "change the image")])
def test_database_does_not_start_empty_beside_a_volume_that_it_cannot_mount(swarm, has_engine, remedy):
    if has_engine:
        swarm.add_engines()
    swarm.leave_copy("w3")
    for said in swarm.create("db", DB), swarm.ps("db"), swarm.status():
        assert "volume data on node w3" in said
        assert remedy in said
        assert "swarmnet volume choose --empty --node node-w3 data db.1" in said
    assert swarm.running_on("db") == []
    assert remedy in swarm.run("volume choose --node=w3 data db.1", statuses=(1,))
    swarm.run("volume choose --empty --node=w2 data db.1")
    swarm.run("service update -d --force db")
    assert swarm.running_on("db") == ["w2"]
    assert "data" not in swarm.status()


def test_database_starts_on_dockers_volume_once_its_worker_has_the_engine(swarm):
    swarm.add_engines("w1")
    swarm.leave_copy("w3")
    swarm.contain("db", DB)
    assert swarm.running_on("db") == []
    swarm.hosts["w3"].out_of_reach = []
    swarm.add_engines("w3")
    swarm.leave_copy("w3")
    assert swarm.running_on("db") == ["w3"]


def test_global_database_waits_only_beside_the_volume(swarm):
    swarm.leave_copy("w3")
    swarm.add_engines("w1", "w2")
    swarm.create("db", DB, "--mode=global", on("w3"))
    assert swarm.running_on("db") == []
    assert "--docker-host" in swarm.status()
    swarm.run("volume choose --empty --node=w3 data db.node-w3")
    assert swarm.running_on("db") == ["w3"]


@pytest.mark.parametrize("options", [CACHE, f"{CACHE} --replicas=2", f"{CACHE} --mode=global", READ])
def test_other_tasks_start_with_a_warning(swarm, options):
    swarm.leave_copy("w1")
    swarm.create("files", options)
    assert "w1" in swarm.running_on("files")
    assert "volume data on node w1 is in a Docker engine" in swarm.ps("files")


@pytest.mark.parametrize("has_engine", [False, True])
@pytest.mark.parametrize("options", [DB, WRITE])
def test_service_with_its_own_data_ignores_volumes_of_the_same_name(swarm, options, has_engine):
    if has_engine:
        swarm.add_engines()
    swarm.create_on("w2", "db", options)
    for name in swarm.hosts:
        swarm.leave_copy(name, container="unrelated")
    said = (
        swarm.run("service update -d --force db") + swarm.run("service rm db") + swarm.create("db", options)
    )
    assert swarm.running_on("db") == ["w2"]
    said += swarm.run("service scale -d db=2") + swarm.ps("db") + swarm.status()
    assert len(swarm.running_on("db")) == 2
    assert not [word for word in ("Docker", "executor", "unrelated", "will wait") if word in said]


@pytest.mark.parametrize("options", [DB, WRITE])
def test_single_replica_waits_between_several_of_dockers_copies(swarm, options):
    swarm.add_engines()
    swarm.leave_copy("w1")
    swarm.leave_copy("w3")
    for said in swarm.contain("db", options), swarm.ps("db"), swarm.status():
        assert "choose among data on w1, w3 with `swarmnet volume choose --node NODE data db.1`" in said
    swarm.run("volume choose --node=w3 data db.1")
    assert swarm.running_on("db") == ["w3"]
    assert "volume rm" not in swarm.status()
    swarm.run("service rm db")
    swarm.contain("db", options)
    assert swarm.running_on("db") == ["w3"]
    assert "Docker has another on w1" in swarm.ps("db")


def test_copy_that_is_out_of_reach_makes_the_other_doubtful(swarm):
    swarm.add_engines("w1")
    swarm.leave_copy("w1")
    swarm.leave_copy("w3")
    said = swarm.contain("db", WRITE)
    assert "choose among data on w1, w3" in said
    assert "--docker-host" in said


def test_database_waits_for_the_container_that_writes_to_its_volume(swarm):
    swarm.add_engines()
    swarm.leave_copy("w3", container="old")
    assert "container old writes to volume data on node w3" in swarm.contain("db", DB)
    assert swarm.running_on("db") == []
    swarm.leave_copy("w3")
    assert swarm.running_on("db") == ["w3"]


def test_writer_is_not_drawn_to_a_containers_volume_but_a_reader_is(swarm):
    swarm.add_engines()
    swarm.leave_copy("w3", container="old")
    swarm.contain("reader", READ)
    swarm.contain("files", CACHE)
    assert "gets an empty volume data, although there is one on w3" in swarm.ps("files")
    assert (swarm.running_on("files"), swarm.running_on("reader")) == (["w1"], ["w3"])
    assert "beside container old on node w3" in swarm.contain("pinned", CACHE, on("w3"))


def test_replica_is_warned_that_it_misses_dockers_copy(swarm):
    swarm.add_engines()
    swarm.leave_copy("w3")
    swarm.contain("files", WRITE, "--replicas=2")
    assert "gets an empty volume data, although there is one on w3" in swarm.ps("files")


@pytest.mark.parametrize("options", [CACHE, f"{CACHE} --replicas=2", f"{CACHE} --mode=global"])
def test_update_to_the_other_executor_warns_each_time(swarm, options):
    swarm.add_engines()
    swarm.create("files", options, on("w1"))
    for image in IMAGE, "host":
        swarm.run(f"service update -d --no-resolve-image --update-parallelism=0 --image={image} files")
        assert "separate volumes" in swarm.run("service ps --no-trunc --filter=desired-state=running files")


def test_database_keeps_running_until_an_update_to_the_other_executor_is_accepted(swarm):
    swarm.add_engines()
    swarm.create("db", DB)
    swarm.run(f"service update -d --no-resolve-image --image={IMAGE} db")
    assert [each.spec.image for each in swarm.processes("db")] == ["host"]
    assert "volume choose --empty --node node-w1 data db.1" in swarm.ps("db")
    swarm.run("volume choose --empty --node=w1 data db.1")
    swarm.run("service update -d --force db")
    assert [each.spec.image for each in swarm.processes("db")] == [IMAGE]
    assert "choose" not in swarm.run("service ps --no-trunc --filter=desired-state=running db")


@pytest.mark.parametrize("options", [DB, CACHE])
def test_choice_for_a_stopped_slot_applies_once(swarm, options):
    swarm.add_engines()
    swarm.contain("db", options)
    swarm.run("service scale -d db=0")
    assert "Its copies are on w1;" in swarm.run("volume choose --node=w3 data db.1", statuses=(1,))
    swarm.leave_copy("w2")
    swarm.leave_copy("w3")
    for node in "w2", "w3", "w3":
        swarm.run(f"volume choose --node={node} data db.1")
    swarm.elect()
    swarm.run("service scale -d db=1")
    swarm.run("volume choose --node=w3 data db.1")
    assert swarm.running_on("db") == ["w3"]
    assert "Docker has another" not in swarm.ps("db")
    swarm.run("node update --availability=drain w3")
    assert len(swarm.running_on("db")) == (0 if options == DB else 1)


def test_each_stopped_replica_gets_its_chosen_copy(swarm):
    swarm.add_engines()
    for name in swarm.hosts:
        swarm.leave_copy(name)
    swarm.contain("files", WRITE, "--replicas=0")
    swarm.run("volume choose --node=w3 data files.1")
    swarm.run("volume choose --node=w2 data files.2")
    swarm.run("node update --availability=drain w2")
    swarm.run("service scale -d files=2")
    assert "it waits for node w2, whose copy" in swarm.ps("files")
    swarm.run("volume choose --node=w1 data files.2")
    assert swarm.slots("files") == {1: "w3", 2: "w1"}
    for slot in "files.0", "files.x", "other.1", "files.99999":
        assert "no such slot" in swarm.run(f"volume choose --node=w1 data {slot}", statuses=(1,))
