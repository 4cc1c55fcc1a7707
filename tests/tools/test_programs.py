"""Docker's Python SDK and Ansible's modules, which use their own API clients."""

import asyncio
import json
from pathlib import Path

from tests.support.timeouts import TIMEOUT_S
from tests.tools.swarm import RULE, published, serve
from tests.unit.control_api import make_swarm
from tests.unit.docker_gateway import serving
from tests.unit.local_raft import put

from swarmnet.api.v1 import types_pb2 as types

_HERE = Path(__file__).parent


async def run(socket: Path, *argv: str | Path, **variables: str) -> str:
    """Run a program that must succeed, with DOCKER_HOST set to `socket`, and return its output."""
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


async def test_sdk_program_succeeds(tools: Path, tmp_path: Path) -> None:
    async with serve(make_swarm(), tmp_path) as docker:
        assert await run(docker.path, tools / "bin/python", _HERE / "sdk_program.py", "encrypted") == "done\n"


async def play(socket: Path, tools: Path, options: dict[str, str]) -> str:
    """Run the playbook with `options` as its network's driver options, and return its output."""
    settings = {
        "ANSIBLE_COLLECTIONS_PATH": str(tools),
        "ANSIBLE_LOCALHOST_WARNING": "False",
        "ANSIBLE_INVENTORY_UNPARSED_WARNING": "False",
        "LC_ALL": "C.UTF-8",
    }
    given = json.dumps({"network_options": options})
    ansible = (tools / "bin/python", "-m", "ansible", "playbook", "-e", given, _HERE / "playbook.yml")
    return await run(socket, *ansible, **settings)


async def test_playbook_is_idempotent(tools: Path, tmp_path: Path) -> None:
    swarm = make_swarm()
    async with serve(swarm, tmp_path) as docker:
        first = await play(docker.path, tools, {"encrypted": ""})
        second = await play(docker.path, tools, {"encrypted": ""})
    (shop,) = swarm.state.named(types.Service, "shop")
    assert (list(shop.spec.env), shop.spec.replicas, shop.spec_version) == (["A=b"], 2, 1)
    assert "changed=5 " in first
    assert "changed=0 " in second


async def test_proxy_can_find_tasks_by_service_labels() -> None:
    """Replay the requests that Traefik polls with. `make test-docker-tools` runs Traefik itself."""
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
