"""The stack file that the gateway infers from the requests of `docker stack deploy`."""

import json
from collections.abc import AsyncIterator
from typing import Any

import pytest
from tests.unit.control_api import make_swarm
from tests.unit.docker_gateway import Docker, serving
from tests.unit.local_raft import set_version

from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.compat.version import CURRENT, V0_8
from swarmnet.core.ids import STACK_LABEL

CLI = "Docker-Client/28.0.0 (linux)"
LISTING = f"/services?filters={json.dumps({'label': [f'{STACK_LABEL}=s']})}"


@pytest.fixture
async def docker() -> AsyncIterator[Docker]:
    store = make_swarm()
    set_version(store.state, CURRENT)
    async with serving(store) as docker:
        docker.http.session.headers["User-Agent"] = CLI
        yield docker


async def send(docker: Docker, name: str, stack: str = "s") -> None:
    """Create a service with a volume, or update it without a change."""
    container = {
        "Image": "host",
        "Args": ["true"],
        "Mounts": [{"Type": "volume", "Source": "v", "Target": "/v"}],
    }
    body = {"Name": name, "Labels": {STACK_LABEL: stack}, "TaskTemplate": {"ContainerSpec": container}}
    path = "/services/create"
    for known in docker.store.state.named(types.Service, name):
        path = f"/services/{known.meta.id}/update?version={known.meta.version}"
    assert (await docker.http.post(path, json=body)).ok


async def deploy(docker: Docker, *names: str) -> None:
    await docker.http.get(LISTING)
    for name in names:
        await send(docker, name)


def files(docker: Docker) -> dict[str, Any]:
    """Return the names that each service's stored stack file lists and omits."""
    services = list(docker.store.state.all(types.Service))
    names = {each.meta.id: each.spec.name for each in services}
    return {
        each.spec.name: tuple(
            "".join(sorted(names[id_] for id_ in ids))
            for ids in (each.stack_file.listed, each.stack_file.omitted)
        )
        for each in services
        if each.HasField("stack_file")
    }


async def test_each_service_lists_those_sent_before_it_and_omits_the_others(docker: Docker) -> None:
    await deploy(docker, "a", "b")
    assert files(docker) == {"a": ("", ""), "b": ("a", "")}
    await deploy(docker, "c", "a")
    assert files(docker) == {"c": ("", "ab"), "a": ("c", "b"), "b": ("a", "")}


@pytest.mark.parametrize("path", ["/_ping", "/services/old"])
async def test_later_command_of_the_same_client_is_no_part_of_the_deploy(docker: Docker, path: str) -> None:
    await deploy(docker, "old")
    await deploy(docker, "new")
    await docker.http.get(path)
    await send(docker, "old")
    assert files(docker) == {"old": ("", ""), "new": ("", "old")}


@pytest.mark.parametrize(
    ("agent", "listing", "stack"),
    [
        ("docker-sdk-python/7.1.0", LISTING, "s"),
        (CLI, "/services", "s"),
        (CLI, LISTING.replace("]", '], "name": ["x"]'), "s"),
        (CLI, LISTING, "other"),
    ],
)
async def test_request_that_may_not_be_a_deploys_has_no_stack_file(
    docker: Docker, agent: str, listing: str, stack: str
) -> None:
    docker.http.session.headers["User-Agent"] = agent
    await docker.http.get(listing)
    await send(docker, "a", stack)
    assert files(docker) == {}


async def test_deploy_is_not_followed_while_a_manager_may_ignore_what_it_lists(docker: Docker) -> None:
    set_version(docker.store.state, V0_8)
    await deploy(docker, "a")
    assert files(docker) == {}
