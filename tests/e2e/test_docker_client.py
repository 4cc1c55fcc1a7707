"""The docker CLI against a swarm through independent gateways, with and without running tasks."""

import re
from contextlib import AbstractAsyncContextManager
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
from aiohttp import ClientSession, UnixConnector
from tests.e2e.labs import Swarm, run_dir
from tests.e2e.manager_process import Manager, managers
from tests.support.waiting import eventually
from tests.tools.client import Docker, gateway
from tests.tools.swarm import CLIENTS

from swarmnet.lab import running

STACK = """
version: "3.8"
services:
  web:
    image: host
    command: [sleep, "1000"]
    environment: [{env}]
    networks: [back]
    secrets: [key]
networks: {{back: {{driver: overlay, driver_opts: {{encrypted: ""}}}}}}
secrets: {{key: {{file: ./key}}}}
"""


_LISTS = ("services", "tasks", "networks", "secrets", "configs", "nodes", "swarm")


async def list_all(docker: Docker) -> dict[str, Any]:
    """Return every swarm object that the gateway lists, by resource type."""
    async with ClientSession(connector=UnixConnector(str(docker.path))) as session:
        answers = {resource: await session.get(f"http://docker/{resource}") for resource in _LISTS}
        return {resource: await answer.json() for resource, answer in answers.items()}


async def test_gateways_on_two_hosts_agree_even_after_restart(tmp_path: Path) -> None:
    stack = tmp_path / "stack.yml"
    (tmp_path / "key").write_text("s3cret")
    async with managers(tmp_path, 2) as (manager, another):
        await manager.init()
        await another.join((await manager.tokens()).manager, manager.bootstrap)
        host, second = (each.socket.replace("unix:", "unix://") for each in (manager, another))
        async with gateway(tmp_path, host, "a") as one, gateway(tmp_path, second, "b") as other:
            await one.ask("network", "create", "--driver", "overlay", "--opt", "encrypted", "mine")
            create = ("service", "create", "-d", "--name", "db", "--network", "mine", "host", "sleep", "1000")
            await one.ask(*create)
            for value in ("A=1", "A=1", "A=2"):
                stack.write_text(STACK.format(env=value))
                await one.ask("stack", "deploy", "-c", str(stack), "st")

            assert "encrypted" in (await other.inspect("network", "inspect", "mine"))["Options"]
            shown = await other.inspect("service", "inspect", "st_web")
            assert shown["Spec"]["TaskTemplate"]["ContainerSpec"]["Env"] == ["A=2"]
            assert shown["Spec"]["TaskTemplate"]["Networks"][0]["Aliases"] == ["web"]
            before = await list_all(one)
            assert await list_all(other) == before

            await manager.stop()
            await manager.start()
            async with gateway(tmp_path, host, "c") as later:
                now = await list_all(later)
            assert [resource for resource in before if now[resource] != before[resource]] in (
                [],
                ["nodes"],
            )  # new leader

            await other.ask("stack", "rm", "st")
            assert await one.words("service", "ls", "--format", "{{.Name}}") == ["db"]
            assert await one.words("network", "ls", "--format", "{{.Name}}") == ["mine"]
            assert await one.ask("secret", "ls", "-q") == b""


async def test_docker_cli_inits_joins_unlocks_and_leaves_swarm(tmp_path: Path) -> None:
    async with (
        managers(tmp_path, 2) as (manager, another),
        gateway_on(manager) as one,
        gateway_on(another) as other,
    ):
        assert await one.state() == "inactive"
        await one.ask("swarm", "init", "--autolock", "--advertise-addr", "127.0.0.1")
        assert await one.state() == "active"
        key = await one.ask("swarm", "unlock-key", "-q")
        (joining,) = re.findall(
            "docker (swarm join .*)", (await one.ask("swarm", "join-token", "manager")).decode()
        )
        await other.ask(*joining.split())
        assert len(await one.words("node", "ls", "-q")) == 2
        await other.ask("swarm", "leave")
        assert await other.state() == "inactive"
        root = await one.ask("swarm", "ca")
        await one.ask("swarm", "ca", "--rotate", "--quiet")
        assert await one.ask("swarm", "ca") != root

        await manager.stop()
        assert await one.state() == "error"
        await manager.start()
        assert await one.state() == "locked"
        await one.ask("swarm", "unlock", given=key)
        assert await one.state() == "active"
        status, _, error = await one.run("swarm", "leave")
        assert (status, "--force" in error) == (1, True), error
        await one.ask("swarm", "leave", "--force")
        assert await one.state() == "inactive"


def gateway_on(manager: Manager) -> AbstractAsyncContextManager[Docker]:
    """Run a gateway on the manager's host."""
    host = manager.socket.replace("unix:", "unix://")
    return gateway(manager.folder, host, "docker.sock", run_dir=f"{manager.folder}/run")


@pytest.mark.timeout(600)
@pytest.mark.parametrize(
    "option",
    ["", pytest.param("--opt encrypted", marks=[pytest.mark.kernel, pytest.mark.tools])],
    ids=["plain", "encrypted"],
)
async def test_docker_cli_waits_for_services_and_jobs_to_converge(tmp_path: Path, option: str) -> None:
    fast = ("--update-monitor", "1s", "--stop-grace-period", "0s")
    with running(managers=1, workers=2, logs=tmp_path / "logs") as lab:
        swarm = Swarm(lab)
        swarm.shorten_retire_grace()
        manager = f"unix://{run_dir(lab, 'm1')}/manager.sock"
        async with gateway(tmp_path, manager, "docker.sock") as client:
            for program in CLIENTS:
                docker = replace(client, program=program)
                await docker.ask("network", "create", "--driver", "overlay", *option.split(), "net")
                command = ("sh", "-c", "echo begun; exec sleep 900")
                create = ("service", "create", "--name", "web", "--replicas", "2", "--network", "net", *fast)
                assert b"converged" in await docker.ask(*create, "host", *command)
                tasks = swarm.running_tasks("web")
                assert {each["Node"] for each in tasks} == {"w1", "w2"}
                eventually(lambda: swarm.reaches(*tasks), "the tasks reach each other")  # noqa: B023
                assert (await docker.words("service", "logs", "--raw", "web")) == ["begun", "begun"]
                assert b"converged" in await docker.ask("service", "update", "--env-add", "A=b", "web")
                assert b"converged" in await docker.ask("service", "scale", "web=1")
                states = (
                    "service",
                    "ps",
                    "--filter",
                    "desired-state=running",
                    "--format",
                    "{{.CurrentState}}",
                )
                assert (await docker.words(*states, "web"))[0] == "Running"
                job = ("service", "create", "--name", "job", "--mode", "replicated-job", "--replicas", "2")
                assert b"job complete" in await docker.ask(
                    *job, "--restart-condition", "none", "host", "true"
                )
                await docker.ask("service", "rm", "web", "job")
                await docker.ask("network", "rm", "net")
