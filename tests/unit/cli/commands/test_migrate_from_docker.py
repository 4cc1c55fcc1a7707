"""`swarmnet migrate` between a scripted Docker swarm, and the real API and loops on simulated hosts."""

import json
import os
import signal
from base64 import b64encode
from copy import deepcopy
from functools import partial
from itertools import count

import pytest
from tests.tools.stack_state import connect
from tests.unit import local_raft as local
from tests.unit.cli.commands.scripted_docker import SECRET, serving
from tests.unit.cli.commands.simulated_swarm import Swarm
from tests.unit.fake_swarm import make_host

from swarmnet.api.v1 import control_pb2 as control
from swarmnet.api.v1 import store_pb2 as store
from swarmnet.api.v1 import types_pb2 as types
from swarmnet.cli.commands.migrate import secret_reader, switching
from swarmnet.core.compat.version import V0_8
from swarmnet.core.errors import Unavailable
from swarmnet.manager.store import Store

pytestmark = pytest.mark.slow

HOSTS = ("w1", "w2", "w3")
NETWORK = {"Networks": [{"Target": "id-back", "Aliases": ["db"]}]}
PASSWORD = {"Secrets": [{"SecretID": "id-password", "SecretName": "password", "File": {"Name": "password"}}]}
SITE = {"Configs": [{"ConfigID": "id-site", "ConfigName": "site", "File": {"Name": "/site"}}]}
PORT = {"Ports": [{"Protocol": "tcp", "TargetPort": 80, "PublishMode": "ingress"}]}
GLOBAL = {"Global": {}}
SLOW = {"Parallelism": 1, "Delay": 3600 * 10**9, "Order": "start-first", "FailureAction": "rollback"}
"""An update policy that a switch must not be subject to."""


def mount(source, kind="volume", **fields):
    return {"Mounts": [{"Type": kind, "Source": source, "Target": "/data", **fields}]}


class Both(Swarm):
    """Two swarms on three hosts. Each request lets both go on, and checks that no service runs in both."""

    def __init__(self, host, folder, docker):
        super().__init__(host, folder)
        self.docker, docker.around = docker, self._around
        self.changes_left = None
        """Half steps until the command is cut off: before a change, or before its answer."""
        self.overlaps, self._requests = set(), count()
        for name in HOSTS:
            self.set_executors(name, "process", "docker")

    def set_executors(self, name, *executors):
        def change(node):
            node.capabilities.executors[:] = executors

        local.edit(self.state, types.Node, f"node-{name}", change)

    def copies(self, name, *hosts, **fields):
        for host in hosts:
            self.hosts[host].volumes.append(types.VolumeCopy(name=name, docker=True, foreign=True, **fields))
        self.wait(0)

    def migrate(self, line, status=0):
        api = Store(self.state)
        api.attach(local.LocalRaft(api))
        connect(self.fake, api)
        self.fake.answers["ListVolumes"] = [self._list_volumes]
        for name, (answer,) in self.fake.answers.items():
            self.fake.answers[name] = [partial(self._call, name, answer)]
        result = self.host.swarmnet("migrate", *line.split(), f"--docker-host=unix://{self.folder}/d.sock")
        self.changes_left, self.exit_status = None, result.status
        for host in self.hosts.values():
            host.lingering.clear()
        assert status in (None, result.status), result.out + result.err
        assert not self.overlaps
        return result.out + result.err

    def _list_volumes(self, _):
        return control.ListVolumesResponse(
            volumes=[
                {
                    "name": e.name,
                    "hostname": name,
                    "executor": "docker",
                    "containers": [e.container] * bool(e.container),
                }
                for name, host in self.hosts.items()
                for e in host.volumes
            ]
        )

    def _call(self, name, answer, request):
        try:
            return self._around(not name.startswith(("List", "Get", "Check")), partial(answer, request))
        except ConnectionError:
            raise Unavailable("cut off") from None

    def _around(self, is_change, answer):
        self._count(is_change)
        result = answer()
        self.now += 0.1
        is_slow = next(self._requests) % 15  # stopping takes time
        for host in self.hosts.values():
            host.lingering = set(host.processes) if is_slow else set()
        self.settle(waits=False)
        names = (each.spec.name for each in self.state.all(types.Service))
        self.overlaps |= {name for name in names if self.processes(name) and self.docker.slots(name)}
        self._count(is_change)
        return result

    def _count(self, is_change):
        if self.changes_left is not None:
            self.changes_left -= is_change
            if self.changes_left < 0:
                raise ConnectionError

    def spec(self, name):
        return next(each.spec for each in self.state.all(types.Service) if each.spec.name == name)

    def names(self, kind):
        return {getattr(each, "spec", each).name for each in self.state.all(kind)} - {"busy2", "busy3", "net"}

    def add_shop(self):
        """Add a stack whose database has a stale copy on w1, where both schedulers would send it."""
        self.docker.add_network("back")
        self.docker.add("shop_db", "w3", container=mount("data"), template=NETWORK)
        self.docker.add("shop_web", "w1", "w2", template=NETWORK, EndpointSpec=PORT, UpdateConfig=SLOW)
        self.docker.add("shop_agent", *HOSTS, Mode=GLOBAL, UpdateConfig=SLOW)
        self.copies("data", "w1", "w3")

    def check_shop_is_ours(self, db="w3"):
        assert self.slots("shop_db") == {1: db}
        assert (len(self.processes("shop_web")), sorted(self.running_on("shop_agent"))) == (2, list(HOSTS))
        assert [each.published for each in self.spec("shop_web").endpoint.ports] == [30007]
        for name in ("shop_db", "shop_web", "shop_agent"):
            assert not self.docker.slots(name)
            assert (len(self.spec(name).labels), self.spec(name).constraints) == (1, [])

    def check_shop_is_dockers(self, specs, db="w3"):
        assert self.docker.slots("shop_db") == {1: db}
        assert (len(self.docker.slots("shop_web")), len(self.docker.slots("shop_agent"))) == (2, 3)
        assert not self.spec("shop_web").endpoint.ports
        assert self.dockers_specs() == specs
        assert not any(map(self.processes, ("shop_db", "shop_web", "shop_agent")))

    def dockers_specs(self):
        return deepcopy([each["Spec"] for each in self.docker.services.values()])


@pytest.fixture
def both(tmp_path, capsys, monkeypatch):
    for module in (switching, secret_reader):
        monkeypatch.setattr(module, "_POLL_S", 0)
    monkeypatch.setattr(switching, "_WAIT_S", 20)
    for host in make_host(tmp_path, capsys, monkeypatch):
        with serving(tmp_path / "d.sock") as docker:
            yield Both(host, tmp_path, docker)


def test_plan_names_data_ports_and_differences_and_changes_nothing(both):
    both.add_shop()
    both.docker.add("blog_app", "w1", template=NETWORK)
    both.docker.add("shop_box", "w1", container={"Privileges": {"Seccomp": {"Mode": "unconfined"}}})
    both.docker.add("shop_lan", "w1", template={"Networks": [{"Target": "id-host"}]})
    both.docker.add("shop_ids", "w1", container=mount("v{{.Node.ID}}"))
    both.docker.nodes["w2"]["Spec"]["Labels"] = {"disk": "ssd"}
    both.set_executors("w1", "process")
    both.create("rival", "--publish=30007:80")
    plan = both.migrate("import shop")
    for expected in (
        "node w2: add labels disk=ssd",
        "lacks --docker-host",
        "network back: create, encrypted",
        "data: data on w3",
        "copies that Docker is not using: on w1",
        "by name from blog_app",
        "shop_web: cannot be imported: cannot create service shop_web: port '30007' is already in use",
        "shop_box: cannot be imported: only the default Seccomp",
        "shop_lan: cannot be imported: it uses a network that is local",
        "shop_ids: cannot be imported: a mount is named after an ID",
    ):
        assert expected in plan
    assert "service blog_app" not in plan
    assert (both.names(types.Service), both.docker.changes) == ({"rival", "ingress"}, [])


def test_import_copies_what_a_stack_uses_starts_nothing_and_can_be_repeated(both):
    both.add_shop()
    both.docker.add_secret("password")
    both.docker.add_config("site", b"text")
    both.docker.add_config("unused", b"text")
    both.docker.nodes["w2"]["Spec"]["Labels"] = {"disk": "ssd"}
    pinned = {"Placement": {"Constraints": ["node.id == dw2", "node.labels.disk==ssd"]}}
    both.docker.add("shop_app", "w2", container=PASSWORD | SITE, template=pinned)
    both.docker.add("shop_sweep", Mode={"GlobalJob": {}})
    both.docker.add("shop_seed", Mode={"ReplicatedJob": {}})
    specs, starts = both.dockers_specs(), len(both.starts)
    assert "needs secret password" in both.migrate("import --apply shop", 1)
    assert both.docker.changes == []
    output = both.migrate("import --apply --read-secrets shop")
    assert "horse" not in output
    assert "refuse" not in output
    both.wait(60)
    assert (both.dockers_specs(), len(both.starts)) == (specs, starts)
    assert [each.data for each in both.state.all(store.SecretData)] == [SECRET]
    assert both.names(types.Config) == {"site"}
    assert "ingress" not in both.names(types.Service)
    assert not both.spec("shop_db").HasField("stateful")
    assert "Made 0 changes" in both.migrate("import --apply --read-secrets shop")
    both.migrate("switch shop")
    assert both.running_on("shop_app") == ["w2"]
    assert not {"shop_sweep", "shop_seed"} & {each.spec.name for each in both.starts}
    assert not any("sweep" in path or "seed" in path for _, path in both.docker.changes)


def test_database_stays_with_its_data_after_its_unchanged_file_and_a_drain(both):
    both.docker.add("shop_db", "w3", container=mount("shop_data"))
    both.copies("shop_data", "w3")
    both.migrate("import --apply")
    both.migrate("switch shop")
    db = {"image": both.spec("shop_db").image, "volumes": ["data:/data"], "networks": ["net"]}
    stack = {"services": {"db": db}, "volumes": {"data": {}}, "networks": {"net": {"external": True}}}
    (file := both.folder / "stack.yml").write_text(json.dumps(stack))
    assert "stateful" not in both.run(f"stack deploy -c {file} shop")
    both.run("node update --availability=drain w3")
    assert {each.node_id for each in both.starts if each.spec.name == "shop_db"} == {"node-w3"}


def test_services_that_share_a_volume_keep_their_subpaths_and_its_host(both):
    for name in "ab":
        both.docker.add(f"shop_{name}", "w3", container=mount("shop_data", VolumeOptions={"Subpath": name}))
    both.copies("shop_data", "w3")
    both.migrate("import --apply")
    both.migrate("switch shop")
    for name in "ab":
        assert both.spec(f"shop_{name}").mounts[0].volume_subpath == name
        assert both.running_on(f"shop_{name}") == ["w3"]


def test_import_is_refused_until_the_cluster_protects_single_replicas(both):
    both.add_shop()
    local.set_version(both.state, V0_8)
    assert "needs release 0.9.0 or later on every node" in both.migrate("import --apply", 1)


def test_stateful_mark_of_an_earlier_import_is_not_carried_to_several_replicas(both):
    both.add_shop()
    both.migrate("import --apply")
    both.run("service update -d --stateful shop_db")
    both.docker.spec("shop_db")["Mode"]["Replicated"]["Replicas"] = 2
    assert "Import it again" in both.migrate("switch shop", 1)
    both.migrate("import --apply")
    assert not both.spec("shop_db").stateful


@pytest.mark.parametrize(("hosts", "is_noted"), [(("w1",), False), (("w1", "w2"), True)])
def test_plan_notes_bind_mounts_that_keep_no_task_on_its_host(both, hosts, is_noted):
    both.docker.add("shop_db", *hosts, container=mount("/srv/data", "bind"))
    assert ("keep no task on its host" in both.migrate("import")) == is_noted


def test_network_keeps_its_subnet_unless_swarmnet_uses_it_and_never_loses_its_encryption(both):
    both.run("network create --subnet=10.0.7.0/24 plain")
    both.docker.add_network("plain", "10.0.9.0/24")
    both.docker.add_network("back")
    both.docker.add_network("front", "10.0.0.0/24")
    output = both.migrate("import --apply")
    assert "network plain: cannot be imported" in output
    assert "gets a new subnet" in output
    networks = {each.name: each for each in both.state.all(types.Network)}
    assert (networks["front"].subnets[0].cidr, networks["back"].encrypted) == ("10.0.0.0/24", True)


def test_registry_login_is_added_to_a_service_that_was_imported_without(both, tmp_path, monkeypatch):
    both.docker.add("shop_app", "w1", container={"Image": "registry.test/app:1"})
    login = {"auths": {"registry.test": {"auth": b64encode(b"me:password").decode()}}}
    (tmp_path / "config.json").write_text(json.dumps(login))
    monkeypatch.setenv("DOCKER_CONFIG", str(tmp_path))
    both.migrate("import --apply")
    both.migrate("import --apply --with-registry-auth")
    both.migrate("switch shop")
    assert both.spec("shop_app").registry_auth


def test_service_that_reads_secrets_is_removed_after_a_failure_or_by_the_next_run(both):
    both.docker.add_secret("password")
    both.docker.add("shop_app", "w1", container=PASSWORD)
    both.docker.cat_status = 1
    assert "cannot read the secrets" in both.migrate("import --apply --read-secrets", 1)
    assert (len(both.docker.services), both.names(types.Service)) == (1, set())
    both.changes_left = 2
    both.migrate("import --apply --read-secrets", 1)
    reader = list(both.docker.services.values())[1]["Spec"]["TaskTemplate"]
    assert (reader["LogDriver"], reader["RestartPolicy"]) == ({"Name": "none"}, {"Condition": "none"})
    assert "Removed the temporary service" in both.migrate("import")
    assert len(both.docker.services) == 1


def test_service_that_reads_secrets_is_removed_on_sigterm(both):
    both.docker.add_secret("password")

    def around(_, answer):
        if both.docker.changes[-1:] == [("POST", "/services/create")] and not sent:
            sent.append(os.kill(os.getpid(), signal.SIGTERM))
        return answer()

    sent, both.docker.around = [], around
    both.migrate("import --apply --read-secrets", 130)
    assert not both.docker.services


def test_change_in_docker_needs_another_import_which_spares_a_switched_service(both):
    both.add_shop()
    both.migrate("import --apply")
    both.docker.spec("shop_web")["TaskTemplate"]["ContainerSpec"]["Env"] = ["A=1"]
    assert "shop_web: it has changed in Docker" in both.migrate("switch shop", 1)
    both.migrate("import --apply")
    both.migrate("switch shop")
    both.docker.spec("shop_web")["TaskTemplate"]["ContainerSpec"]["Env"] = ["A=2"]
    assert "Made 0 changes" in both.migrate("import --apply")
    assert both.spec("shop_web").env == ["A=1"]
    both.check_shop_is_ours()


def test_docker_returns_to_the_copy_and_the_scale_that_swarmnet_last_had(both):
    both.add_shop()
    both.copies("data", "w2")
    both.migrate("import --apply")
    both.migrate("switch shop")
    both.run("service update -d --stateful=false --constraint-add=node.hostname==w2 shop_db")
    both.run("service scale -d shop_web=3")
    both.migrate("switch --back shop")
    assert (both.docker.slots("shop_db"), len(both.docker.slots("shop_web"))) == ({1: "w2"}, 3)


@pytest.mark.parametrize(
    ("mounts", "hosts", "has_files"),
    [
        (["data"], ("w3",), True),
        (["v{{.Task.Slot}}"], ("w3", "w2"), True),
        (["/srv/data"], ("w3",), True),
        (["/srv/data"], ("w3",), False),
        (["/srv/a", "/srv/b"], ("w3",), False),
        (["data", "/srv/data"], ("w3",), False),
        (["/srv/{{.Task.Slot}}"], ("w3", "w2"), True),
        (["/srv/{{.Task.Slot}}"], ("w3", "w2"), False),
        (["/srv/{{.Task.Slot}}", "data"], ("w3", "w2"), False),
    ],
)
def test_second_switch_follows_docker_to_another_host(both, mounts, hosts, has_files):
    kinds = {each: "bind" if each.startswith("/") else "volume" for each in mounts}
    container = {
        "Mounts": [{"Type": kinds[e], "Source": e, "Target": f"/m{n}"} for n, e in enumerate(mounts)]
    }
    both.docker.add("shop_db", *hosts, container=container)
    for name in ("data", "v1", "v2"):
        both.copies(name, *HOSTS)
    both.migrate("import --apply")
    both.migrate("switch shop")
    both.migrate("switch --back shop")
    next(e for e in both.docker.tasks if e["ServiceID"] == "id-shop_db" and e["Slot"] == 1)["NodeID"] = "dw1"
    both.hosts["w1"].files = set(both.hosts["w3"].files) if has_files else set()
    both.migrate("switch shop")
    both.run("service update -d --force shop_db")
    assert both.slots("shop_db") == dict(enumerate(hosts, 1)) | {1: "w1"}


@pytest.mark.parametrize(
    "container",
    [
        mount("data"),
        mount("data", ReadOnly=True),
        mount("shared"),
        mount("v{{.Task.Slot}}"),
        mount("/srv/data", "bind"),
        mount("/srv/{{.Task.Slot}}", "bind"),
    ],
)
@pytest.mark.parametrize("hosts", [("w3",), ("w3", "w2")])
def test_slots_stay_on_their_hosts_in_both_directions(both, container, hosts):
    both.docker.add("shop_db", *hosts, container=container)
    for name in ("data", "v1", "v2"):
        both.copies(name, *HOSTS)
    both.copies("shared", *HOSTS, storage=types.STORAGE_SHARED)
    is_per_slot = "Slot" in container["Mounts"][0]["Source"]
    order = (
        (lambda slots: [slots[e] for e in sorted(slots)])
        if is_per_slot
        else (lambda s: sorted(s.values())[::-1])
    )
    both.migrate("import --apply")
    both.migrate("switch shop")
    both.wait(60)
    assert order(both.slots("shop_db")) == list(hosts)
    assert sum(each.spec.name == "shop_db" for each in both.starts) == len(hosts)
    both.migrate("switch --back shop")
    assert order(both.docker.slots("shop_db")) == list(hosts)


def test_finished_service_without_restarts_does_not_run_again(both):
    both.docker.add("shop_init", "w1", state="complete", template={"RestartPolicy": {"Condition": "none"}})
    both.migrate("import --apply")
    assert "is not started again" in both.migrate("switch shop")
    both.migrate("switch --back shop")
    assert (both.processes("shop_init"), both.docker.changes) == ([], [])


def _fail_on_two_hosts(both):
    next(each for each in both.docker.tasks if each["ServiceID"] == "id-shop_db")["Status"]["State"] = (
        "failed"
    )
    both.docker.add_task("shop_db", 1, "w1", "failed")


def _write_beside(both):
    both.hosts["w3"].volumes[0].container = "backup"


@pytest.mark.parametrize(
    ("change", "reason"),
    [
        (lambda both: both.docker.nodes["w3"]["Status"].update(State="down"), "w3 is down in Docker"),
        (lambda both: both.set_executors("w2", "process"), "Restart them with --docker-host"),
        (lambda both: both.mark_down("w3"), "its data is on w3, where swarmnet cannot run it"),
        (lambda both: both.hosts["w3"].volumes.clear(), "lists no volume data"),
        (lambda both: both.create("rival", "--publish=30007:80"), "port '30007' is already in use"),
        (lambda both: both.docker.add("shop_new", "w1"), "swarmnet lacks these services: shop_new"),
        (_fail_on_two_hosts, "has been tried on w1, w3"),
        (_write_beside, "would wait for backup"),
    ],
)
def test_switch_refuses_before_it_stops_anything(both, change, reason):
    both.add_shop()
    both.migrate("import --apply")
    change(both)
    assert reason in both.migrate("switch shop", 1)
    assert both.docker.changes == []


def test_dead_host_holds_up_no_service_without_data(both):
    both.add_shop()
    both.migrate("import --apply")
    both.docker.nodes["w2"]["Status"]["State"] = "down"
    listed = both.docker.slots
    both.docker.slots = lambda name: {slot: host for slot, host in listed(name).items() if host != "w2"}
    both.migrate("switch shop")
    assert len(both.processes("shop_web")) == 2


@pytest.mark.parametrize("has_gone_back", [False, True])
def test_only_a_switch_starts_a_service_that_docker_runs(both, has_gone_back):
    both.add_shop()
    both.migrate("import --apply")
    if has_gone_back:
        both.migrate("switch shop")
        both.migrate("switch --back shop")
    for line in (
        "scale -d shop_db=1",
        "update -d --replicas=1 shop_db",
        "update -d --replicas=1 --label-rm=migrate.swarmnet.stopped shop_db",
        "update -d --constraint-rm=node.id==stopped-for-migration shop_agent",
        *["rollback -d shop_db"] * has_gone_back,
    ):
        assert "swarmnet migrate switch" in both.run(f"service {line}", statuses=(1,))
    both.run("service update -d --label-rm=migrate.swarmnet.stopped shop_web")
    both.run("service scale -d shop_web=1")
    assert (len(both.processes("shop_web")), both.processes("shop_db")) == (1, [])


def test_change_in_docker_while_switched_needs_an_import_after_going_back(both):
    both.add_shop()
    both.migrate("import --apply")
    both.migrate("switch shop")
    both.docker.spec("shop_db")["TaskTemplate"]["ContainerSpec"]["Env"] = ["V=7"]
    both.migrate("switch --back shop")
    assert "shop_db: it has changed in Docker" in both.migrate("switch shop", 1)
    assert "loses any changes" in both.migrate("import --apply")
    both.migrate("switch shop")
    assert both.spec("shop_db").env == ["V=7"]


def test_service_that_docker_scaled_to_zero_keeps_its_changes_and_takes_no_doubtful_copy(both):
    both.add_shop()
    both.migrate("import --apply")
    both.migrate("switch shop")
    both.run("service update -d --env-add=V=3 shop_db")
    both.run("service scale -d shop_web=1")
    both.migrate("switch --back shop")
    both.docker.spec("shop_db")["Mode"]["Replicated"]["Replicas"] = 0
    both.docker.tasks[:] = [each for each in both.docker.tasks if each["ServiceID"] != "id-shop_db"]
    assert "Made 0 changes" in both.migrate("import --apply")
    assert "last used the data on w1, w3" in both.migrate("switch shop", 1)
    both.hosts["w1"].volumes.clear()
    both.wait(0)
    assert "shop_db has no replicas in swarmnet" in both.migrate("switch shop")
    assert both.spec("shop_db").env == ["V=3"]


def test_running_job_delays_a_switch(both):
    both.docker.add("shop_seed", "w1", Mode={"ReplicatedJob": {}})
    both.migrate("import --apply")
    assert "the job still runs" in both.migrate("switch shop", 1)


@pytest.mark.parametrize("side", ["Docker", "swarmnet"])
def test_way_back_is_refused_while_the_host_of_the_data_is_down(both, side):
    both.add_shop()
    both.migrate("import --apply")
    both.migrate("switch shop")
    if side == "Docker":
        both.docker.nodes["w3"]["Status"]["State"] = "down"
    else:
        both.hosts["w3"].is_connected = False
        both.mark_down("w3")
        both.wait(60)
    assert "w3" in both.migrate("switch --back shop", 1)
    assert len(both.processes("shop_web")) >= 2


@pytest.mark.extended
@pytest.mark.parametrize("is_undone", [False, True], ids=["finished", "undone"])
@pytest.mark.parametrize("is_back", [False, True], ids=["over", "back"])
def test_switch_that_is_killed_at_any_step_can_be_finished_or_undone(both, is_back, is_undone):
    both.add_shop()
    both.migrate("import --apply")
    specs = both.dockers_specs()

    def switch(back):
        both.migrate(f"switch {'--back' * back} shop")
        both.check_shop_is_dockers(specs) if back else both.check_shop_is_ours()

    for step in count():
        switch(not is_back)
        both.changes_left = step
        both.migrate(f"switch {'--back' * is_back} shop", None)
        was_killed = bool(both.exit_status)
        switch(is_back != is_undone)
        if not was_killed:
            break
    assert step >= 18  # three services are stopped, started and finished


@pytest.mark.parametrize(
    ("line", "error"),
    [
        ("import shpo", "has no stack shpo"),
        ("switch --service=db", "has no service db"),
        ("switch", "Name a stack"),
    ],
)
def test_unknown_names_are_refused(both, line, error):
    both.add_shop()
    assert error in both.migrate(line, 1)
