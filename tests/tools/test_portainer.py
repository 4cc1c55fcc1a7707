"""A replay of Portainer's requests, in its order, which checks the response fields that it reads.

No package registry has Portainer itself, so the requests follow its source code.
"""

import json
from base64 import b64encode
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from copy import deepcopy
from dataclasses import dataclass, field
from http import HTTPStatus
from pathlib import Path
from typing import Any, Final

from aiohttp import ClientSession, UnixConnector, web
from tests.tools.swarm import published, serve
from tests.unit.control_api import make_swarm
from tests.unit.local_raft import put

from swarmnet.api.v1 import types_pb2 as types
from swarmnet.api.v1.store_pb2 import SecretData

ROUTES: Final = """
HEAD /_ping
GET /_ping
GET /version
GET /info
GET /events
GET /containers/json
GET /containers/{}/json
POST /containers/{}/exec
POST /exec/{}/resize
GET /images/json
GET /distribution/{}/json
GET /volumes
GET /plugins
GET /swarm
GET /nodes
GET /nodes/{}
POST /nodes/{}/update
DELETE /nodes/{}
GET /services
GET /services/{}
GET /services/{}/logs
POST /services/create
POST /services/{}/update
DELETE /services/{}
GET /tasks
GET /tasks/{}
GET /tasks/{}/logs
GET /secrets
GET /secrets/{}
POST /secrets/create
DELETE /secrets/{}
GET /configs
GET /configs/{}
POST /configs/create
DELETE /configs/{}
GET /networks
GET /networks/{}
POST /networks/create
POST /networks/{}/connect
POST /networks/{}/disconnect
DELETE /networks/{}
"""
FIELDS_READ: Final = """
info: Swarm.ControlAvailable Swarm.NodeID Swarm.Cluster.ID ServerVersion NCPU MemTotal OSType
info: Plugins.Volume Plugins.Network Plugins.Log
version: ApiVersion Components
services: ID CreatedAt UpdatedAt Version.Index Spec.Name Spec.Labels Spec.Mode.Replicated.Replicas
services: Spec.TaskTemplate.ContainerSpec.Image Spec.TaskTemplate.ForceUpdate Spec.EndpointSpec.Mode
services: Endpoint.Ports Endpoint.VirtualIPs
nodes: ID CreatedAt UpdatedAt Version.Index Spec.Role Spec.Availability Spec.Labels Description.Hostname
nodes: Description.Platform.Architecture Description.Platform.OS Description.Resources.NanoCPUs
nodes: Description.Resources.MemoryBytes Description.Engine.EngineVersion Description.Engine.Plugins
nodes: Status.State Status.Addr
tasks: ID CreatedAt UpdatedAt Slot Spec.ContainerSpec.Image Status.State Status.Timestamp
tasks: Status.ContainerStatus.ContainerID DesiredState ServiceID NodeID
networks: Id Name Scope Driver Attachable Internal Ingress IPAM.Config IPAM.Driver Options
secrets: ID CreatedAt UpdatedAt Version.Index Spec.Name Spec.Labels
configs: ID CreatedAt UpdatedAt Version.Index Spec.Name Spec.Labels
"""
"""The response fields that Portainer displays, by resource."""
LOGIN: Final = b64encode(b'{"username":"me","password":"~~~???","serveraddress":"example.org"}').decode()
"""Registry credentials in standard base64 (`+` and `/`). The docker CLI uses the URL-safe alphabet."""
assert {"+", "/"} & {*LOGIN}
ENGINE_RESPONSES: Final = {
    "/_ping": "OK",
    "/info": {"ID": "x", "NCPU": 2, "MemTotal": 1 << 30, "ServerVersion": "28.0", "OSType": "linux"}
    | {"Plugins": {"Volume": ["local"], "Network": ["bridge"], "Log": ["json-file"]}},
    "/version": {"Version": "28.0", "ApiVersion": "1.48", "Components": []},
    "/containers/json": [{"Id": "c1", "State": "running", "Status": "Up", "Labels": {}}],
    "/images/json": [{"Id": "i1", "RepoTags": ["nginx:latest"]}],
    "/volumes": {"Volumes": [{"Name": "data", "Driver": "local"}]},
    "/plugins": [],
    "/containers/c1/exec": {"Id": "e1"},
    "/networks": [{"Name": "bridge", "Id": "b1", "Scope": "local", "Driver": "bridge", "Attachable": False}
    | {"Internal": False, "Ingress": False, "IPAM": {"Driver": "default", "Config": []}, "Options": {}}
    | {"Labels": {}}],
    "/networks/bridge": {"Name": "bridge", "Id": "b1", "Scope": "local", "Driver": "bridge"},
}  # fmt: skip


@asynccontextmanager
async def engine(folder: Path) -> AsyncIterator[str]:
    """Yield the socket of a fake engine that serves ENGINE_RESPONSES and accepts any other request."""

    async def respond(request: web.Request) -> web.Response:
        path = request.path.removeprefix("/v1.48")
        return web.json_response(ENGINE_RESPONSES.get(path, {}), headers={"Api-Version": "1.48"})

    application = web.Application()
    application.router.add_route("*", "/{any:.*}", respond)
    runner = web.AppRunner(application)
    await runner.setup()
    await web.UnixSite(runner, str(folder / "engine.sock")).start()
    try:
        yield str(folder / "engine.sock")
    finally:
        await runner.cleanup()


@dataclass
class Portainer:
    http: ClientSession
    prefix: str = ""
    requested: set[str] = field(default_factory=set)

    async def send(
        self, route: str, ref: str = "", body: object = None, auth: str | None = None, **query: str
    ) -> Any:
        """Send a request, check that the response has the fields that Portainer reads, and return it.

        `auth` is the X-Registry-Auth header.
        """
        self.requested.add(route)
        method, path = route.split()
        url = f"http://docker{self.prefix}{path.format(ref)}"
        headers = {} if auth is None else {"X-Registry-Auth": auth}
        async with self.http.request(method, url, params=query, json=body, headers=headers) as answer:
            raw = await answer.read()
            assert answer.status < HTTPStatus.BAD_REQUEST, (route, raw)
            if path == "/_ping":
                assert "Portainer-Agent" not in answer.headers  # or Portainer would use its agent's API
                return answer.headers["Api-Version"]
            if path.endswith("/logs"):
                return raw
        if path == "/events":
            return [json.loads(line) for line in raw.splitlines()]
        document = json.loads(raw or "null")
        lacking = missing(path.split("/")[1], document) if method == "GET" else []
        assert not lacking, (route, document)
        return document


def missing(noun: str, found: Any) -> list[str]:
    """Return the fields that Portainer reads from a response but that are absent."""
    every = found if isinstance(found, list) else [found]
    names = [
        name for line in FIELDS_READ.splitlines() if line.startswith(f"{noun}: ") for name in line.split()[1:]
    ]
    return [name for each in every for name in names if value(each, name) is None]


def value(document: Any, path: str) -> Any:
    for name in path.split("."):
        document = document.get(name) if document else None
    return document


async def take_snapshot(portainer: Portainer) -> None:
    """Take the environment snapshot that Portainer refreshes every five minutes with docker's Go client."""
    await portainer.send("GET /_ping")
    portainer.prefix = f"/v{await portainer.send('HEAD /_ping')}"
    assert (await portainer.send("GET /info"))["Swarm"]["ControlAvailable"]
    await portainer.send("GET /services")
    await portainer.send("GET /nodes")
    assert [each["Id"] for each in await portainer.send("GET /containers/json", all="1")] == ["c1"]
    await portainer.send("GET /images/json")
    await portainer.send("GET /volumes")
    assert {each["Scope"] for each in await portainer.send("GET /networks")} == {"swarm", "local"}
    await portainer.send("GET /version")
    portainer.prefix = ""


async def create_objects(portainer: Portainer) -> str:
    """Create a network, a secret, a config and a service as Portainer's forms do. Return the service's ID."""
    await portainer.send("GET /plugins")
    network = {"Name": "mine", "Driver": "overlay", "CheckDuplicate": True, "Internal": False, "Labels": {}}
    network |= {"Attachable": True, "EnableIPv6": False, "IPAM": {"Driver": "default", "Config": []}}
    on = (await portainer.send("POST /networks/create", body=network | {"Options": {"encrypted": ""}}))["Id"]
    assert (await portainer.send("GET /networks/{}", on))["Options"]["encrypted"] == ""
    files = {}
    for noun in ("secrets", "configs"):
        made = await portainer.send(
            f"POST /{noun}/create", body={"Name": "key", "Data": "eA==", "Labels": {}}
        )
        assert made["ID"] in [each["ID"] for each in await portainer.send(f"GET /{noun}")]
        file, kind = {"Name": "key", "UID": "0", "GID": "0", "Mode": 444}, noun.title().removesuffix("s")
        files[noun.title()] = [{f"{kind}ID": made["ID"], f"{kind}Name": "key", "File": file}]
        await portainer.send(f"GET /{noun}/{{}}", made["ID"])
    options = {"Labels": None, "DriverConfig": {"Name": "local", "Options": None}}
    mount = {"Type": "volume", "Source": "data", "Target": "/data", "ReadOnly": False}
    container = {"Image": "host:latest", "Args": ["sleep", "9"], "Env": ["A=b"], "Labels": {}, **files}
    restart = {"Condition": "any", "Delay": 5 * 10**9, "MaxAttempts": 0, "Window": 0}
    service = {
        "Name": "own",
        "Labels": {},
        "TaskTemplate": {
            "ContainerSpec": container | {"Mounts": [mount | {"VolumeOptions": options}]},
            "Placement": {"Constraints": ["node.role==worker"], "Preferences": []},
            "Resources": {"Limits": {}, "Reservations": {}},
            "RestartPolicy": restart,
        },
        "Mode": {"Replicated": {"Replicas": 1}},
        "EndpointSpec": {"Ports": [{"Protocol": "tcp", "PublishMode": "ingress", "TargetPort": 80}]},
        "Networks": [{"Target": on}],
        "UpdateConfig": {"Parallelism": 1, "Delay": 0, "FailureAction": "pause", "Order": "stop-first"},
    }
    return str((await portainer.send("POST /services/create", body=service, auth=LOGIN))["ID"])


async def update_service(portainer: Portainer, id_: str) -> None:
    """Update and roll back as the service page does, which sends the networks in two places."""
    read = await portainer.send("GET /services/{}", id_)
    parts = ("Name", "Labels", "TaskTemplate", "Mode", "EndpointSpec", "UpdateConfig")
    sent = deepcopy({name: read["Spec"][name] for name in parts})
    sent["Mode"]["Replicated"]["Replicas"] = 3
    sent["TaskTemplate"] |= {
        "ForceUpdate": read["Spec"]["TaskTemplate"]["ForceUpdate"] + 1,
        "LogDriver": None,
    }
    sent["Networks"], sent["registryId"] = sent["TaskTemplate"]["Networks"], 1
    for shown in (*sent["TaskTemplate"]["ContainerSpec"]["Mounts"], *sent["EndpointSpec"]["Ports"]):
        shown["$$hashKey"] = "object:1"  # AngularJS adds this to repeated elements
    await portainer.send("POST /services/{}/update", id_, sent, version=str(read["Version"]["Index"]))
    now = await portainer.send("GET /services/{}", id_)
    assert now["Spec"]["Mode"] == {"Replicated": {"Replicas": 3}}
    assert now["Spec"]["TaskTemplate"] == read["Spec"]["TaskTemplate"] | {"ForceUpdate": 1}
    back = {"rollback": "previous", "version": str(now["Version"]["Index"])}
    await portainer.send("POST /services/{}/update", id_, sent, **back)
    assert (await portainer.send("GET /services/{}", id_))["Spec"]["Mode"] == {"Replicated": {"Replicas": 1}}


async def force_update(portainer: Portainer, id_: str) -> None:
    """Force an update as the button and webhooks do, which resend the spec with its defaults inserted."""
    read = await portainer.send("GET /services/{}", id_, insertDefaults="true")
    sent = read["Spec"]
    sent["TaskTemplate"]["ForceUpdate"] += 1
    await portainer.send("GET /distribution/{}/json", sent["TaskTemplate"]["ContainerSpec"]["Image"])
    await portainer.send("POST /services/{}/update", id_, sent, version=str(read["Version"]["Index"]))
    now = await portainer.send("GET /services/{}", id_, insertDefaults="true")
    assert now["Spec"] == sent


async def open_console(portainer: Portainer) -> None:
    """Make the console's requests, except for the stream, which is the same as that of `docker exec`."""
    await portainer.send("GET /containers/{}/json", "c1")
    command = {"AttachStdin": True, "AttachStdout": True, "AttachStderr": True, "Tty": True, "Cmd": ["sh"]}
    made = await portainer.send("POST /containers/{}/exec", "c1", command | {"id": "c1"})
    await portainer.send("POST /exec/{}/resize", made["Id"], h="24", w="80")


async def browse(portainer: Portainer) -> None:
    """Make the requests of the node, task, log and event pages."""
    await portainer.send("GET /swarm")
    node = next(
        each for each in await portainer.send("GET /nodes") if each["Description"]["Hostname"] == "w1"
    )
    spec = node["Spec"] | {"Name": "", "Labels": {"zone": "a"}}
    spec |= {"Id": node["ID"], "Version": node["Version"]["Index"]}
    await portainer.send("POST /nodes/{}/update", node["ID"], spec, version=str(node["Version"]["Index"]))
    assert (await portainer.send("GET /nodes/{}", node["ID"]))["Spec"]["Labels"] == {"zone": "a"}
    for task in await portainer.send("GET /tasks", filters='{"service":["shop"]}'):
        await portainer.send("GET /tasks/{}", task["ID"])
        await portainer.send("GET /tasks/{}/logs", task["ID"], stdout="1", stderr="1", tail="100")
    await portainer.send("GET /services/{}/logs", "shop", stdout="1", stderr="1", timestamps="1", tail="100")
    await portainer.send("GET /events", since="1", until="2")


async def test_every_portainer_request_returns_the_fields_that_it_reads(tmp_path: Path) -> None:
    swarm = make_swarm()
    put(swarm.state, *published())
    async with (
        engine(tmp_path) as socket,
        serve(swarm, tmp_path, engine=socket) as docker,
        ClientSession(connector=UnixConnector(str(docker.path))) as http,
    ):
        portainer = Portainer(http)
        await take_snapshot(portainer)
        service = await create_objects(portainer)
        (made,) = swarm.state.named(types.Service, "own")
        kept = swarm.state.get(SecretData, made.spec.registry_auth)
        assert kept is not None
        assert types.RegistryAuth.FromString(kept.data).password == "~~~???"
        await update_service(portainer, service)
        await force_update(portainer, service)
        await open_console(portainer)
        await browse(portainer)
        for what in ("connect", "disconnect"):
            await portainer.send(f"POST /networks/{{}}/{what}", "bridge", {"Container": "c1"})
        await portainer.send("DELETE /services/{}", service)
        for noun in ("secrets", "configs"):
            await portainer.send(f"DELETE /{noun}/{{}}", "key")
        await portainer.send("DELETE /networks/{}", "mine")
        await portainer.send("DELETE /nodes/{}", "w2", force_update="1")
    assert portainer.requested == set(ROUTES.strip().splitlines())
