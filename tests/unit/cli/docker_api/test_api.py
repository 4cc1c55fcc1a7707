"""Tests that the Engine API responds like a Docker engine that is a swarm manager."""

import json
import socket
import subprocess
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import pytest
from tests.support.timeouts import NEVER_S, TIMEOUT_S
from tests.tools.client import SWARMNET
from tests.unit.control_api import HERE, make_swarm
from tests.unit.docker_gateway import Docker, serving
from tests.unit.local_raft import put, service

from swarmnet.api.v1 import control_pb2 as control
from swarmnet.api.v1 import types_pb2 as types
from swarmnet.cli.docker_api.listeners import unix_socket
from swarmnet.core.errors import FailedPrecondition, Unavailable


@pytest.fixture
async def docker() -> AsyncIterator[Docker]:
    async with serving(make_swarm()) as docker:
        yield docker


async def test_ping_info_and_version(docker: Docker) -> None:
    ping = await docker.get("/_ping")
    info = await docker.get("/v1.41/info")

    assert (ping.status, ping.body, ping.headers["Api-Version"], ping.headers["Ostype"]) == (
        200,
        "OK",
        "1.54",
        "linux",
    )
    assert ping.headers["Connection"] == "close"
    assert (info.body["Swarm"]["NodeID"], info.body["Swarm"]["ControlAvailable"]) == (HERE, True)
    assert (await docker.get("/version")).body["MinAPIVersion"] == "1.24"


async def test_network_life_cycle(docker: Docker) -> None:
    created = await docker.post(
        "/v1.41/networks/create", {"Name": "mine", "Driver": "overlay", "Options": {"encrypted": ""}}
    )
    shown = await docker.get("/networks/mine")
    again = await docker.post("/networks/create", {"Name": "mine", "Driver": "overlay"})
    named = await docker.get("/networks", filters=json.dumps({"name": {"mi": True}, "driver": ["overlay"]}))
    gone = await docker.delete("/networks/mine")
    missing = await docker.get("/networks/mine")

    assert (created.status, created.body) == (201, {"Id": shown.body["Id"], "Warning": ""})
    assert shown.body["Options"]["encrypted"] == ""
    assert (again.status, again.body["message"].splitlines()[0]) == (
        409,
        "network with name mine already exists",
    )
    assert [each["Name"] for each in named.body] == ["mine"]
    assert (gone.status, gone.body) == (204, "")
    assert (missing.status, missing.body) == (404, {"message": "network mine not found"})


async def test_node_update_requires_the_current_version(docker: Docker) -> None:
    (worker,) = (await docker.get("/nodes", filters='{"name":{"w1":true}}')).body
    path, version = f"/nodes/{worker['ID']}/update", str(worker["Version"]["Index"])
    spec = worker["Spec"] | {"Labels": {"zone": "a"}, "Availability": "drain"}

    done = await docker.post(path, spec, version=version)
    late = await docker.post(path, worker["Spec"], version=version)
    blind = await docker.post(path, spec)

    assert (done.status, done.body) == (200, "")
    assert (late.status, "update out of sequence" in late.body["message"]) == (500, True)
    assert (blind.status, "invalid node version ''" in blind.body["message"]) == (400, True)
    assert (await docker.get(f"/nodes/{worker['ID']}")).body["Spec"] == spec


@pytest.mark.parametrize(
    ("path", "status", "says"),
    [
        ("/v1.99/nodes", 400, "client version 1.99 is too new. Maximum supported API version is 1.54"),
        ("/v1.5/nodes", 400, "client version 1.5 is too old. Minimum supported API version is 1.24"),
        ("/nonsense", 404, "page not found"),
        ("/nodes/nobody", 404, "node nobody not found"),
        ('/networks?filters={"nonsense":{"a":true}}', 400, "Invalid filter 'nonsense'"),
        ('/networks?filters={"dangling":["yes"]}', 400, "Invalid dangling filter: 'yes'"),
        ('/nodes?filters={"role":{"boss":true}}', 400, "Invalid role filter: 'boss'"),
        ('/tasks?filters={"desired-state":{"runing":true}}', 400, "Invalid desired-state filter: 'runing'"),
        ("/networks?filters=nonsense", 400, "invalid JSON"),
    ],
)
async def test_errors_match_the_engines(docker: Docker, path: str, status: int, says: str) -> None:
    answer = await docker.get(path)
    assert (answer.status, answer.headers["Content-Type"]) == (status, "application/json")
    assert answer.body["message"].startswith(says)


async def test_unsupported_method_is_404(docker: Docker) -> None:
    async with docker.http.put("/networks") as answer:
        assert (answer.status, await answer.json()) == (404, {"message": "page not found"})


def test_unix_socket_is_private_and_never_replaces_another_file(tmp_path: Path) -> None:
    path = tmp_path / "docker.sock"
    with unix_socket(str(path)):
        assert path.stat().st_mode & 0o777 == 0o600
        with pytest.raises(FailedPrecondition, match="another process is listening"), unix_socket(str(path)):
            pass
    assert not path.exists()
    path.write_text("mine")
    with pytest.raises(FailedPrecondition, match="is not a socket"), unix_socket(str(path)):
        pass
    assert path.read_text() == "mine"


def web(**container: object) -> dict[str, Any]:
    """Return a service spec as docker's client sends it, using the `host` image."""
    return {
        "Name": "shop",
        "Labels": {"com.docker.stack.namespace": "st"},
        "TaskTemplate": {
            "ContainerSpec": {"Image": "host:latest", **container},
            "Networks": [{"Target": "front"}],
        },
        "Mode": {"Replicated": {"Replicas": 2}},
    }


@pytest.mark.slow
def test_systemd_socket_is_served_and_not_removed(tmp_path: Path) -> None:
    """Tasks that mount the socket would not see a new one."""
    own, theirs = tmp_path / "own.sock", tmp_path / "docker.sock"
    with unix_socket(str(theirs)) as listening:
        serve = f'exec "$0" -H unix:///none docker-api --engine "" --listen unix://{own}'
        handed = f"LISTEN_PID=$$ LISTEN_FDS=1 {serve} 3<&{listening.fileno()}"
        argv = ["bash", "-c", handed, SWARMNET]
        with subprocess.Popen(argv, pass_fds=[listening.fileno()], stdout=subprocess.PIPE) as process:
            assert process.stdout is not None
            printed = [process.stdout.readline().decode() for _ in range(2)]
            with socket.socket(socket.AF_UNIX) as client:
                client.settimeout(TIMEOUT_S)
                client.connect(str(theirs))
                client.sendall(b"GET /_ping HTTP/1.1\r\nHost: x\r\n\r\n")
                assert client.recv(100).startswith(b"HTTP/1.1 200 OK")
            process.terminate()
        assert printed == [f"unix://{own}\n", f"unix://{theirs}\n"]
        assert (process.returncode, own.exists(), theirs.exists()) == (0, False, True)


async def test_another_gateway_returns_the_spec_as_submitted(docker: Docker) -> None:
    created = await docker.post("/v1.41/services/create", web(Args=["sleep", "9"], Init=False))
    async with serving(docker.store) as another:
        service = (await another.get("/services/shop")).body

    assert (created.status, created.body) == (201, {"ID": service["ID"]})
    container = {"Image": "host:latest", "Args": ["sleep", "9"], "Init": False, "Isolation": "default"}
    assert service["Spec"]["TaskTemplate"]["ContainerSpec"] == container
    assert service["Spec"]["TaskTemplate"]["Networks"] == [{"Target": "net-front"}]


async def test_routing_mesh_service_is_hidden(docker: Docker) -> None:
    ports = {"EndpointSpec": {"Ports": [{"TargetPort": 80, "PublishedPort": 8080}]}}
    assert (await docker.post("/services/create", web() | ports)).status == 201
    own = [each.meta.id for each in docker.store.state.all(types.Service) if each.spec.mesh]
    assert len(own) == 1
    assert (await docker.get("/services/ingress")).body == {"message": "service ingress not found"}
    assert (await docker.delete("/services/ingress")).status == 404
    assert docker.store.state.get(types.Service, own[0]) is not None


async def test_service_updated_over_grpc_shows_its_current_spec(docker: Docker) -> None:
    await docker.post("/services/create", web(Env=["A=1"]))
    swarm = docker.swarm
    now = (await swarm.GetService(control.GetRequest(ref="shop"))).service.spec
    now.env[:] = ["A=2"]
    await swarm.UpdateService(control.UpdateServiceRequest(ref="shop", spec=now))

    service = (await docker.get("/services/shop")).body

    assert service["Spec"]["TaskTemplate"]["ContainerSpec"]["Env"] == ["A=2"]
    assert service["PreviousSpec"]["TaskTemplate"]["ContainerSpec"]["Env"] == ["A=1"]


async def test_service_update_and_rollback_require_the_current_version(docker: Docker) -> None:
    await docker.post("/services/create", web())
    read = (await docker.get("/services/shop")).body
    spec, version = read["Spec"], str(read["Version"]["Index"])
    spec["TaskTemplate"]["ContainerSpec"]["Env"] = ["A=1"]

    done = await docker.post(f"/services/{read['ID']}/update", spec, version=version)
    late = await docker.post("/services/shop/update", spec, version=version)
    now = (await docker.get("/services/shop")).body
    stale = await docker.post("/services/shop/update", spec, version=version, rollback="previous")
    back = await docker.post(
        "/services/shop/update", spec, version=str(now["Version"]["Index"]), rollback="previous"
    )

    assert (done.status, done.body, now["Spec"]) == (200, {"Warnings": None}, spec)
    assert [each.status for each in (late, stale, back)] == [500, 500, 200]
    assert (await docker.get("/services/shop")).body["Spec"]["TaskTemplate"] == read["Spec"][
        "TaskTemplate"
    ] | {"ContainerSpec": {"Image": "host:latest", "Isolation": "default"}}


@pytest.mark.parametrize(
    ("change", "status", "says"),
    [
        ({"Name": "web"}, 409, "service with name web already exists"),
        ({"Name": "z w"}, 400, "invalid service name"),
        ({"TaskTemplate": {"ContainerSpec": {}}}, 400, "service shop has no image"),
        (
            {"TaskTemplate": {"ContainerSpec": {"Image": "host"}, "Networks": [{"Target": "x"}]}},
            404,
            "network x not found",
        ),
        ({"Mode": {"GlobalJob": {}}, "UpdateConfig": {"Parallelism": 2}}, 400, "a job has no update policy"),
    ],
)
async def test_invalid_services_are_refused(
    docker: Docker, change: dict[str, Any], status: int, says: str
) -> None:
    answer = await docker.post("/services/create", web() | change)
    assert (answer.status, answer.body["message"][: len(says)]) == (status, says)


async def test_redeploy_keeps_secrets_and_configs_and_refuses_changed_data(docker: Docker) -> None:
    for noun in ("secrets", "configs"):
        spec = {"Name": "key", "Labels": {"a": "1"}, "Data": "dm0K"}
        created = await docker.post(f"/{noun}/create", spec)
        (read,) = (await docker.get(f"/{noun}", filters='{"name":{"key":true}}')).body
        path, version = f"/{noun}/{read['ID']}/update", str(read["Version"]["Index"])
        same = await docker.post(path, spec | {"Labels": {"a": "2"}}, version=version)
        late = await docker.post(path, spec, version=version)
        now = (await docker.get(f"/{noun}/key")).body
        other = await docker.post(path, spec | {"Data": "eA=="}, version=str(now["Version"]["Index"]))

        assert (created.status, created.body, same.status, late.status) == (201, {"ID": read["ID"]}, 200, 500)
        assert (other.status, other.body["message"].splitlines()[0]) == (
            400,
            "only updates to Labels are allowed",
        )
        assert now["Spec"] == {"Name": "key", "Labels": {"a": "2"}} | (
            {"Data": "dm0K"} if noun == "configs" else {}
        )
        assert (await docker.delete(f"/{noun}/key")).status == 204


async def test_templating_of_secrets_and_configs_is_immutable(docker: Docker) -> None:
    for noun in ("secrets", "configs"):
        spec = {"Name": "key", "Labels": {}, "Data": "dm0K", "Templating": {"Name": "golang"}}
        await docker.post(f"/{noun}/create", spec)
        now = (await docker.get(f"/{noun}/key")).body
        version = str(now["Version"]["Index"])
        plain = await docker.post(f"/{noun}/key/update", spec | {"Templating": None}, version=version)
        same = await docker.post(f"/{noun}/key/update", spec, version=version)

        assert now["Spec"]["Templating"] == {"Name": "golang"}
        assert (plain.status, same.status) == (400, 200)


async def test_invalid_secret_data_is_not_echoed(docker: Docker) -> None:
    answer = await docker.post("/secrets/create", {"Name": "key", "Data": "s3cret!"})
    assert (answer.status, answer.body) == (400, {"message": "Data is not base64"})


async def test_task_list_fetches_only_the_filtered_service(docker: Docker) -> None:
    docker.swarm.asked.clear()
    answer = await docker.get("/tasks", filters='{"service":{"web":true},"_up-to-date":{"true":true}}')
    missing = await docker.get("/tasks", filters='{"service":["nothere"]}')

    assert (answer.status, answer.body) == (200, [])
    assert (missing.status, missing.body["message"].splitlines()[0]) == (404, "no such service: nothere")
    assert [list(asked.services) for name, asked in docker.swarm.asked if name == "ListTasks"] == [
        ["web"],
        ["nothere"],
    ]


async def test_ingress_network_can_be_recreated(docker: Docker) -> None:
    """Docker's manual does this to change its subnet."""
    ports = {"EndpointSpec": {"Ports": [{"TargetPort": 80}]}}
    shop = {"Name": "shop", "TaskTemplate": {"ContainerSpec": {"Image": "host"}}} | ports
    assert (await docker.post("/services/create", shop)).status == 201
    refused = await docker.delete("/networks/ingress")
    assert (refused.status, "because service shop depends on it" in refused.body["message"]) == (400, True)

    await docker.delete("/services/shop")
    assert (await docker.delete("/networks/ingress")).status == 204
    mesh = {"Name": "mesh", "Driver": "overlay", "Ingress": True}
    assert (await docker.post("/networks/create", mesh)).status == 201
    assert (await docker.post("/services/create", shop)).status == 201
    assert "ingress" not in {each["Name"] for each in (await docker.get("/networks")).body}


async def test_waiting_client_sees_job_slots_numbered_from_0() -> None:
    """Docker's client expects a job's slots to start at 0."""
    job = service("job", 2, mode=types.SERVICE_MODE_REPLICATED_JOB)
    tasks = [
        types.Task(
            meta=types.Meta(id=f"task{slot}"),
            service_id=job.meta.id,
            slot=slot,
            spec=job.spec,
            spec_version=1,
        )
        for slot in (1, 2)
    ]
    swarm = make_swarm()
    put(swarm.state, job, *tasks)
    async with serving(swarm) as docker:
        awaited = await docker.get("/tasks", filters='{"service":{"job":true},"_up-to-date":{"true":true}}')
        listed = await docker.get("/tasks", filters='{"service":{"job":true}}')
    assert {each.get("Slot", 0) for each in awaited.body} == {0, 1}
    assert {each["Slot"] for each in listed.body} == {1, 2}  # as in `swarmnet exec job.1`


async def test_one_poll_of_a_waiting_client_makes_four_calls(
    docker: Docker, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Waiting clients poll constantly. bench/docker_api measures the cost to a manager."""
    monkeypatch.setattr("swarmnet.cli.docker_api.tasks._PAUSE_S", 0)
    monkeypatch.setattr("swarmnet.cli.docker_api.nodes._ROOT_S", NEVER_S)
    for _ in range(2):  # the first round also fills the caches
        docker.swarm.asked.clear()
        await docker.get("/services/web", insertDefaults="false")
        await docker.get("/tasks", filters='{"service":{"web":true},"_up-to-date":{"true":true}}')
        await docker.get("/nodes")
    calls = [name for name, _ in docker.swarm.asked]
    assert calls == ["GetService", "ListServices", "ListTasks", "ListNodes"]


async def test_waiting_client_is_answered_after_a_delay(
    docker: Docker, monkeypatch: pytest.MonkeyPatch
) -> None:
    paused = []

    async def pause(seconds: float) -> None:
        if seconds:  # aiohttp itself sleeps for 0 s
            paused.append(seconds)

    monkeypatch.setattr("asyncio.sleep", pause)
    await docker.get("/tasks", filters='{"service":{"web":true}}')
    assert paused == []
    await docker.get("/tasks", filters='{"service":{"web":true},"_up-to-date":{"true":true}}')
    assert len(paused) == 1


async def test_logs_require_stdout_or_stderr(docker: Docker) -> None:
    answer = await docker.get("/services/web/logs")
    assert (answer.status, "choose at least one stream" in answer.body["message"]) == (400, True)
    assert (await docker.get("/services/nothere/logs", stdout="1")).status == 404


async def test_swarm_update_applies_the_whole_spec(docker: Docker) -> None:
    read = (await docker.get("/swarm")).body
    spec, version = read["Spec"], str(read["Version"]["Index"])
    spec["Orchestration"]["TaskHistoryRetentionLimit"] = 2

    done = await docker.post("/swarm/update", spec, version=version, rotateWorkerToken="true")
    now = (await docker.get("/swarm")).body
    late = await docker.post(
        "/swarm/update", spec | {"EncryptionConfig": {"AutoLockManagers": True}}, version=version
    )
    raft = await docker.post("/swarm/update", spec | {"Raft": {"SnapshotInterval": 5}}, version=version)

    assert (done.status, now["Spec"]) == (200, spec)
    assert now["JoinTokens"]["Worker"] != read["JoinTokens"]["Worker"]
    assert now["JoinTokens"]["Manager"] == read["JoinTokens"]["Manager"]
    assert (late.status, raft.status) == (500, 400)
    assert (await docker.get("/swarm/unlockkey")).body == {"UnlockKey": ""}


async def test_info_uses_a_short_timeout_and_reports_the_error(
    docker: Docker, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def be_silent(rpc: object, request: object, timeout_s: float | None) -> None:
        assert timeout_s is not None  # the default would be the long timeout for changes
        raise Unavailable("nobody is there")

    monkeypatch.setattr(docker.swarm, "invoke", be_silent)
    answer = await docker.get("/info")
    swarm = answer.body["Swarm"]
    assert (answer.status, swarm["LocalNodeState"], swarm["Error"]) == (200, "error", "nobody is there")


async def test_swarm_init_is_refused_with_remote_managers(docker: Docker) -> None:
    answer = await docker.post("/swarm/init", {"ListenAddr": "0.0.0.0:2377", "SubnetSize": 24})
    assert answer.status == 503


async def test_read_only_mode_refuses_changes_and_hides_secrets(docker: Docker) -> None:
    driver = {"Name": "local", "Options": {"type": "cifs", "device": "//s/d", "o": "password=hunter2"}}
    mount = {"Type": "volume", "Target": "/x", "VolumeOptions": {"DriverConfig": driver}}
    await docker.post("/services/create", web(Env=["PASSWORD=hunter2"], Args=["sleep", "9"], Mounts=[mount]))
    await docker.post("/secrets/create", {"Name": "key", "Data": "dm0K"})
    async with serving(docker.store, read_only=True) as reading:
        shown = (await reading.get("/v1.41/services/shop")).body
        refused = [
            await reading.post("/v1.41/services/create", web()),
            await reading.delete("/services/shop"),
            await reading.get("/v1.41/secrets"),
            await reading.get("/secrets/key"),
            await reading.get("/swarm"),
            await reading.get("/v1.41/swarm/unlockkey"),
        ]
        engines = await reading.get("/containers/json")

    assert shown["Spec"]["TaskTemplate"]["ContainerSpec"]["Env"] == ["PASSWORD"]
    assert "hunter2" not in json.dumps(shown)
    assert "cifs" not in json.dumps(shown)
    assert [each.status for each in refused] == [403] * 6
    assert engines.status == 404
    assert (await docker.get("/services/shop")).status == 200
