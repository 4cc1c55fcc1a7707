"""Docker's SDK for Python, and Ansible's modules, which bring a client of their own."""

from __future__ import annotations

import asyncio
import json
from pathlib import Path

from tests.timeouts import TIMEOUT_S
from tests.tools.swarm import RULE, published, serve
from tests.unit.control_api import make_swarm
from tests.unit.docker_gateway import serving
from tests.unit.local_raft import put

from swarmnet.api.v1 import types_pb2 as types

_HERE = Path(__file__).parent


async def run(socket: Path, *argv: str | Path, **variables: str) -> str:
    """What it says; it has to succeed."""
    folder = socket.parent
    environment = {
        "PATH": "/usr/bin:/bin",
        "HOME": str(folder),
        "DOCKER_HOST": f"unix://{socket}",
        **variables,
    }
    process = await asyncio.create_subprocess_exec(
        *map(str, argv), env=environment, cwd=folder, stdout=-1, stderr=asyncio.subprocess.STDOUT
    )
    async with asyncio.timeout(4 * TIMEOUT_S):
        out, _ = await process.communicate()
    assert process.returncode == 0, out.decode()
    return out.decode()


async def test_a_program_with_dockers_sdk(tools: Path, tmp_path: Path) -> None:
    async with serve(make_swarm(), tmp_path) as docker:
        assert await run(docker.path, tools / "bin/python", _HERE / "by_sdk.py", "encrypted") == "done\n"


async def play(socket: Path, tools: Path, options: dict[str, str]) -> str:
    """The playbook, whose network gets these options."""
    settings = {
        "ANSIBLE_COLLECTIONS_PATH": str(tools),
        "ANSIBLE_LOCALHOST_WARNING": "False",
        "ANSIBLE_INVENTORY_UNPARSED_WARNING": "False",
        "LC_ALL": "C.UTF-8",
    }
    given = json.dumps({"network_options": options})
    ansible = (tools / "bin/python", "-m", "ansible", "playbook", "-e", given, _HERE / "playbook.yml")
    return await run(socket, *ansible, **settings)


async def test_a_playbook_that_changes_nothing_the_second_time(tools: Path, tmp_path: Path) -> None:
    swarm = make_swarm()
    async with serve(swarm, tmp_path) as docker:
        first = await play(docker.path, tools, {"encrypted": ""})
        second = await play(docker.path, tools, {"encrypted": ""})
    (shop,) = swarm.state.named(types.Service, "shop")
    assert (list(shop.spec.env), shop.spec.replicas, shop.spec_version) == (["A=b"], 2, 1)
    assert "changed=5 " in first
    assert "changed=0 " in second


async def test_what_a_proxy_asks_to_find_tasks_by_the_labels_of_their_service() -> None:
    """Traefik's questions, every 15 seconds; `make test-docker-tools` has Traefik itself."""
    swarm = make_swarm()
    put(swarm.state, *published())
    async with serving(swarm, read_only=True) as docker:
        assert (await docker.get("/v1.24/version")).status == 200
        networks = await docker.get("/v1.24/networks", filters='{"scope":{"swarm":true}}')
        (shop,) = [
            each for each in (await docker.get("/v1.24/services")).body if each["Spec"]["Labels"] == RULE
        ]
        wanted = f'{{"desired-state":{{"running":true}},"service":{{"{shop["ID"]}":true}}}}'
        tasks = (await docker.get("/v1.24/tasks", filters=wanted)).body
        node = await docker.get(f"/v1.24/nodes/{tasks[0]['NodeID']}")
    front = next(each["Id"] for each in networks.body if each["Name"] == RULE["traefik.docker.network"])
    on = [attached for each in tasks for attached in each["NetworksAttachments"]]
    assert {each["Network"]["ID"] for each in on} == {front}
    assert [each["Addresses"] for each in on] == [["10.0.1.5/24"], ["10.0.1.6/24"]]
    assert node.body["Status"]["State"] == "ready"
