"""Tests that errors have the engine's status codes and the wording that clients match on."""

from collections.abc import AsyncIterator
from typing import Any, Final

import pytest
from tests.unit.control_api import make_swarm
from tests.unit.docker_gateway import Docker, serving
from tests.unit.rewording import reword

from swarmnet.core.docker.http_errors import with_docker_commands

WEB: Final = {
    "Name": "shop",
    "TaskTemplate": {"ContainerSpec": {"Image": "host"}, "Networks": [{"Target": "own"}]},
}
GLOBAL: Final = {"Mode": {"Global": {}}}
HOST: Final = {"ContainerSpec": {"Image": "host"}}
PORTS: Final = {"EndpointSpec": {"Mode": "dnsrr", "Ports": [{"TargetPort": 80}]}}
BLOB: Final = {"Name": "key", "Data": "eA=="}


@pytest.fixture
async def docker() -> AsyncIterator[Docker]:
    async with serving(make_swarm()) as docker:
        await docker.post("/networks/create", {"Name": "own", "Driver": "overlay"})
        for path, body in (("/services", WEB), ("/secrets", BLOB), ("/configs", BLOB)):
            assert (await docker.post(f"{path}/create", body)).status == 201
        yield docker


@pytest.mark.parametrize(
    ("path", "body", "status", "says"),
    [
        (
            "/networks/create",
            {"Name": "own", "Driver": "overlay"},
            409,
            "network with name own already exists",
        ),
        ("/secrets/create", BLOB, 409, "secret key already exists"),
        ("/secrets/create", BLOB | {"Name": "a b"}, 400, "invalid"),
        ("/secrets/create", {"Name": "none"}, 400, "512000 bytes"),
        ("/configs/create", BLOB, 409, "config key already exists"),
        ("/services/create", WEB, 409, "already exists"),
        ("/services/create", {"Name": "a b", "TaskTemplate": HOST}, 400, "invalid"),
        ("/services/create", {"Name": "a"}, 400, "image"),
        (
            "/services/create",
            {"Name": "a", "TaskTemplate": HOST} | PORTS,
            400,
            "can't be used with dnsrr mode",
        ),
        (
            "/services/create",
            {"Name": "a", "TaskTemplate": {"ContainerSpec": {"Image": "host", "TTY": True}}},
            400,
            "have no terminal",
        ),
        (
            "/services/create",
            {"Name": "a", "TaskTemplate": HOST | {"LogDriver": {"Name": "syslog"}}},
            400,
            "no log driver 'syslog'",
        ),
        ("/services/shop/update", WEB, 400, "invalid service version ''"),
        ("/services/shop/update?version=1", WEB, 500, "update out of sequence"),
        ("/services/shop/update?version=NOW&rollback=previous", WEB, 400, "does not have a previous spec"),
        ("/services/shop/update?version=NOW", WEB | {"Name": "b"}, 501, "renaming services is not supported"),
        ("/services/shop/update?version=NOW", WEB | GLOBAL, 501, "service mode change is not allowed"),
        ("/services/nothere/update?version=1", WEB, 404, "service nothere not found"),
        ("/services/shop/update?version=NOW&rollback=yes", WEB, 400, "rollback cannot be 'yes'"),
        ("/services/create", {"Mode": {"Global": {}, "Replicated": {}}}, 400, "more than one mode"),
        ("/services/create", {"TaskTemplate": {"ContainerSpec": {"Hosts": ["::1"]}}}, 400, "extra host"),
        (
            "/services/create",
            {"Name": "a", "TaskTemplate": {"ContainerSpec": {"Image": "a;b"}}},
            400,
            "invalid image",
        ),
        ("/configs/key/update?version=1", BLOB | {"Name": "b"}, 400, "only updates to Labels"),
        ("/nodes/w1/update?version=1", {"Name": "b", "Role": "worker"}, 400, "name is its hostname"),
        ("/swarm/update?version=1", {"Labels": {"a": "b"}}, 400, "no name or labels"),
        ("/secrets/key/update?version=1", BLOB, 500, "update out of sequence"),
    ],
)
async def test_invalid_changes_are_refused(
    docker: Docker, path: str, body: dict[str, Any], status: int, says: str
) -> None:
    now = (await docker.get("/services/shop")).body["Version"]["Index"]
    answer = await docker.post(path.replace("NOW", str(now)), body)
    assert (answer.status, says in answer.body["message"]) == (status, True), answer.body


@pytest.mark.parametrize("noun", ["service", "task", "node", "network", "secret", "config"])
async def test_missing_object_is_404(docker: Docker, noun: str) -> None:
    answer = await docker.get(f"/{noun}s/nothere")
    assert (answer.status, answer.body) == (404, {"message": f"{noun} nothere not found"})


async def test_network_in_use_cannot_be_removed(docker: Docker) -> None:
    answer = await docker.delete("/networks/own")
    assert (answer.status, "is in use by service" in answer.body["message"]) == (400, True)


async def test_service_cannot_use_the_host_network(docker: Docker) -> None:
    """Clients usually look the network up first, but `docker stack deploy` does not."""
    template = HOST | {"Networks": [{"Target": "host"}]}
    looked_up = await docker.get("/networks/host", scope="swarm")
    created = await docker.post("/services/create", {"Name": "a", "TaskTemplate": template})
    assert {looked_up.status, created.status} == {400}
    assert created.body == looked_up.body
    assert created.body["message"].startswith("cannot attach a service to network host")


async def test_hints_use_docker_commands(docker: Docker) -> None:
    """A user of `docker` may not have `swarmnet` installed."""
    taken = await docker.post("/networks/create", {"Name": "own", "Driver": "overlay"})
    assert taken.body["message"].endswith("or remove it first: `docker network rm own`.")


@pytest.mark.parametrize(
    ("original", "expected"),
    [
        (
            'Please use "swarmnet swarm unlock" to unlock it.',
            'Please use "docker swarm unlock" to unlock it.',
        ),
        ("see `swarmnet info`", "see `docker info`"),
        (
            "`swarmnet node promote` and `swarmnet node demote`",
            "`docker node promote` and `docker node demote`",
        ),
        (
            "`swarmnet network create --opt encrypted NAME`",
            "`docker network create --driver overlay --opt encrypted NAME`",
        ),
        *(
            (only, only)
            for only in (
                "`swarmnet image load --all`",
                "`swarmnet swarm credentials create DIR`",
                "`swarmnet swarm leave --manager`",
                "`swarmnet swarm join --worker`",
                "`swarmnet swarm update --reconnect-limit TIME`",
                "`swarmnet node update --accept-name NODE`",
                "`swarmnet node update --availability drain --force NODE`",
                "`swarmnet service rm web ingress`",
                "invalid name 'swarmnet node ls'",
            )
        ),
    ],
)
def test_command_in_a_hint_is_translated_only_if_docker_has_it(original: str, expected: str) -> None:
    assert with_docker_commands(original) == expected


async def test_answers_do_not_depend_on_the_managers_wording(docker, monkeypatch):
    now = (await docker.get("/services/shop")).body["Version"]["Index"]
    path = f"/services/shop/update?version={now}"
    on_host = WEB | {"TaskTemplate": HOST | {"Networks": [{"Target": "host"}]}}
    before = await docker.post(path, on_host)
    reword(monkeypatch)
    assert (await docker.post(path, on_host)).body == before.body
    for change in ({"Name": "b"}, GLOBAL):
        assert (await docker.post(path, WEB | change)).status == 501


async def test_missing_network_is_not_mistaken_for_the_service(docker):
    now = (await docker.get("/services/shop")).body["Version"]["Index"]
    spec = WEB | {"TaskTemplate": HOST | {"Networks": [{"Target": "shop_back"}]}}
    answer = await docker.post(f"/services/shop/update?version={now}", spec)
    assert answer.body["message"].startswith("network shop_back not found")
