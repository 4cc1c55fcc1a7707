"""Docker's SDK, Ansible's modules and Traefik on a lab swarm that runs real tasks.

`make test-docker-tools` also runs these tests in the ESP kernel, with encrypted networks.
"""

import json
import os
import re
from collections.abc import Iterator
from pathlib import Path
from typing import Any, Final, NamedTuple

import pytest
from tests.e2e.labs import Swarm, run_dir
from tests.support.waiting import eventually
from tests.tools.client import gateway
from tests.tools.test_programs import play, run

from swarmnet.cli.lab import kernel
from swarmnet.lab import running

pytestmark = pytest.mark.timeout(1200)

_RULE: Final = {
    "traefik.enable": "true",
    "traefik.http.routers.shop.rule": "Host(`shop.example`)",
    "traefik.http.services.shop.loadbalancer.server.port": "80",
}
_SERVE: Final = "mkdir /tmp/site; hostname >/tmp/site/name; exec python3 -m http.server 80 -d /tmp/site"
_FETCH: Final = """
from urllib.request import Request, urlopen
request = Request("http://127.0.0.1:8080/name", headers={"Host": "shop.example"})
print(urlopen(request, timeout=5).read().decode())
"""


class Deployment(NamedTuple):
    """A lab swarm, and the driver options of its networks, which are empty for plain networks."""

    swarm: Swarm
    options: dict[str, str]

    @property
    def manager(self) -> str:
        return f"unix://{run_dir(self.swarm.lab, 'm1')}/manager.sock"


@pytest.fixture(scope="module", params=["encrypted" if kernel.has_esp() else "plain"])
def deployment(
    request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory
) -> Iterator[Deployment]:
    """Yield a lab swarm that has an ingress network."""
    logs = tmp_path_factory.mktemp("logs")
    with running(managers=1, workers=2, logs=logs) as lab:
        swarm, is_encrypted = Swarm(lab), request.param == "encrypted"
        swarm.shorten_retire_grace()
        swarm.ask(f"network create --ingress --opt encrypted={str(is_encrypted).lower()} edge")
        yield Deployment(swarm, {"encrypted": ""} if is_encrypted else {})


async def test_sdk_program_waits_for_tasks_and_reads_their_logs(
    deployment: Deployment, tools: Path, tmp_path: Path
) -> None:
    async with gateway(tmp_path, deployment.manager, "docker.sock") as docker:
        program = (
            tools / "bin/python",
            Path(__file__).with_name("sdk_program.py"),
            "run",
            *deployment.options,
        )
        assert await run(docker.path, *program) == "done\n"


async def test_playbook_tasks_reach_each_other_and_survive_a_second_run(
    deployment: Deployment, tools: Path, tmp_path: Path
) -> None:
    swarm = deployment.swarm
    async with gateway(tmp_path, deployment.manager, "docker.sock") as docker:
        await play(docker.path, tools, deployment.options)
        eventually(lambda: len(swarm.running_tasks("shop")) == 2, "both tasks run")
        tasks = swarm.running_tasks("shop")
        eventually(lambda: swarm.reaches(*tasks), "the tasks reach each other")
        assert "changed=0 " in await play(docker.path, tools, deployment.options)
        assert {each["ID"] for each in swarm.running_tasks("shop")} == {each["ID"] for each in tasks}
        await docker.ask("service", "rm", "shop")
        await docker.ask("network", "rm", "mine")


async def test_worker_leaves_and_rejoins_with_the_docker_cli(deployment: Deployment, tmp_path: Path) -> None:
    worker_run_dir = run_dir(deployment.swarm.lab, "w2")
    async with (
        gateway(tmp_path, deployment.manager, "docker.sock") as docker,
        gateway(
            tmp_path, f"unix://{worker_run_dir}/manager.sock", "w2.sock", run_dir=worker_run_dir
        ) as worker,
    ):
        assert await worker.state() == "active"
        output = (await docker.ask("swarm", "join-token", "worker")).decode()
        await worker.ask("swarm", "leave")
        assert await worker.state() == "inactive"
        (join,) = re.findall("docker (swarm join .*)", output)
        await worker.ask(*join.split())
        assert await worker.state() == "active"
    listed = "node ls --filter name=w2 --format {{.Status}}"
    eventually(lambda: "Ready" in deployment.swarm.ask(listed), "w2 is ready again")


async def test_traefik_service_routes_to_tasks_on_every_node(deployment: Deployment, tmp_path: Path) -> None:
    """Traefik mounts a read-only gateway socket where stacks usually mount docker's."""
    (tmp_path / "stack.yml").write_text(json.dumps(_stack(deployment.options, tmp_path / "reading.sock")))
    async with (
        gateway(tmp_path, deployment.manager, "docker.sock") as docker,
        gateway(tmp_path, deployment.manager, "reading.sock", "--read-only"),
    ):
        await docker.ask("stack", "deploy", "-c", "stack.yml", "st")
        answered: set[str] = set()
        eventually(
            lambda: answered.add(_fetch(deployment.swarm)) or {"shop-1", "shop-2"} <= answered, "both answer"
        )
        await docker.ask("stack", "rm", "st")


def _stack(options: dict[str, str], socket: Path) -> dict[str, Any]:
    proxy = {
        "image": "host",
        "user": "root",
        "command": [
            "/run/traefik",
            "--providers.swarm.exposedByDefault=false",
            "--providers.swarm.refreshSeconds=1",
            "--entryPoints.web.address=:80",
            "--global.checkNewVersion=false",
            "--global.sendAnonymousUsage=false",
        ],
        # Tasks see the host's programs, but not /root or /tmp, where Traefik may be installed.
        "volumes": [f"{socket}:/var/run/docker.sock", f"{os.environ['TRAEFIK']}:/run/traefik:ro"],
        "networks": ["front"],
        "ports": ["8080:80"],
        "stop_grace_period": "0s",
    }
    shop = {
        "image": "host",
        "command": ["sh", "-c", _SERVE],
        "hostname": "shop-{{.Task.Slot}}",
        "networks": ["front"],
        "stop_grace_period": "0s",
        "deploy": {"replicas": 2, "placement": {"max_replicas_per_node": 1}, "labels": _RULE},
    }
    front = {"driver": "overlay", "driver_opts": options}
    return {"version": "3.8", "services": {"proxy": proxy, "shop": shop}, "networks": {"front": front}}


def _fetch(swarm: Swarm) -> str:
    """Return the hostname of the task that answers on w1's published port."""
    return swarm.lab.run("w1", ["python3", "-c", _FETCH]).stdout.strip()
