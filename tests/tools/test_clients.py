"""Everyday commands behave as on a docker swarm, with each release of the docker CLI."""

import asyncio
import json
from pathlib import Path
from typing import Final

import pytest
from tests.tools.swarm import CLIENTS, serve
from tests.unit.control_api import make_swarm
from tests.unit.local_raft import node, put, set_version

from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.compat.version import CURRENT

COMMANDS: Final = r"""
version
info
swarm join-token -q worker
swarm update --task-history-limit 4
node ls
node ls --filter role=manager
node inspect self
node inspect --pretty w1
node ps w1
node update --label-add zone=a --availability drain w1
network create --driver overlay --opt encrypted my-multi-host-network
network create -d overlay --attachable --subnet 10.9.0.0/24 --label a=b other
network ls --filter driver=overlay
network inspect my-multi-host-network
secret create key given
secret ls
secret inspect key
secret inspect --pretty key
config create site given
config ls --filter name=si
config inspect --pretty site
service create -d --name shop --replicas 2 --network my-multi-host-network \
  --secret key --config source=site,target=/etc/site \
  --publish 8080:80 --env A=b --constraint node.labels.zone==a --limit-memory 64m \
  --mount type=volume,source=data,target=/data --stop-signal 2 host sleep 1000
service create -d --name every --mode global --endpoint-mode dnsrr --network name=other,alias=all \
  host sleep 1000
service create -d --name auth --with-registry-auth host sleep 1000
service ls
service ls --filter mode=global -q
service ps shop
service inspect shop
service inspect --pretty shop
inspect shop
service scale -d shop=3
service update -d --env-add C=d --publish-add 8081:81 shop
service update -d --image host:latest --secret-rm key shop
service update -d --force shop
service rollback -d shop
stack deploy -c stack.yml st
stack deploy -c stack.yml --prune st
stack ls
stack services st
stack rm st
events --since 1h --until 0s
service rm shop every auth
network rm my-multi-host-network
network prune -f
secret rm key
config rm site
node rm --force w2
"""
STACK: Final = """
version: "3.8"
services:
  web: {image: host, command: sleep 1000, networks: [back], secrets: [key], ports: ["9000:80"]}
  db: {image: host, deploy: {mode: global}}
networks: {back: {driver: overlay, driver_opts: {encrypted: ""}}}
secrets: {key: {file: ./given}}
"""


@pytest.mark.parametrize("program", CLIENTS)
async def test_everyday_commands(program: str, tmp_path: Path) -> None:
    (tmp_path / "given").write_text("s3cret")
    (tmp_path / "stack.yml").write_text(STACK)
    swarm = make_swarm()
    failed = []
    async with serve(swarm, tmp_path, program) as docker:
        for command in COMMANDS.replace("\\\n", "").strip().splitlines():
            status, _, error = await docker.run(*command.split())
            if status:
                failed.append((command, error))
    assert not failed
    assert [each.spec.name for each in swarm.state.all(types.Service) if not each.spec.mesh] == ["web"]
    assert [each.name for each in swarm.state.all(types.Network)] == [
        "front",
        "ingress",
    ]  # the other network was unused, and was pruned


@pytest.mark.parametrize("program", CLIENTS)
async def test_commands_work_unchanged_through_a_docker_context(program: str, tmp_path: Path) -> None:
    swarm = make_swarm()
    async with serve(swarm, tmp_path, program) as docker:
        for command in f"""
            context create my-swarm --docker host=unix://{docker.path}
            context use my-swarm
            network create --opt encrypted --driver overlay my-multi-host-network
            service create -d --name shop --network my-multi-host-network host sleep 9
        """.strip().splitlines():
            argv = [program, *command.split()]
            process = await asyncio.create_subprocess_exec(*argv, env=docker.environment())
            assert await process.wait() == 0, command
    (network,) = swarm.state.named(types.Network, "my-multi-host-network")
    (shop,) = swarm.state.named(types.Service, "shop")
    assert (network.encrypted, list(shop.spec.networks)) == (True, [network.meta.id])


@pytest.mark.parametrize("program", CLIENTS)
async def test_refused_commands_explain_why_and_change_nothing(program: str, tmp_path: Path) -> None:
    swarm = make_swarm()
    async with serve(swarm, tmp_path, program) as docker:
        before = swarm.state.index
        for command, message in (
            ("service create -d --name web host", "already exists"),
            ("service create -d --name a --network nowhere host", "nowhere"),
            ("service create -d --name a --cap-add NET_ADMIN host", "NET_ADMIN"),
            ("service inspect nothere", "no such service: nothere"),
            ("network rm front", "is in use by service"),
            ("run --network front nginx ping web", "docker service create --name NAME --network front nginx"),
            ("ps", "this needs a Docker engine"),
        ):
            status, _, error = await docker.run(*command.split())
            assert (status != 0, message in error) == (True, True), (command, error)
        assert swarm.state.index == before


@pytest.mark.parametrize("program", CLIENTS)
async def test_managers_learn_which_services_a_stack_file_has(program: str, tmp_path: Path) -> None:
    swarm = make_swarm()
    set_version(swarm.state, CURRENT)

    async def deploy(*names: str) -> None:
        services = {name: {"image": "host", "command": "true", "volumes": ["data:/srv"]} for name in names}
        stack = {"version": "3.8", "services": services, "volumes": {"data": {}}}
        (tmp_path / "stack.yml").write_text(json.dumps(stack))
        await docker.ask("stack", "deploy", "--with-registry-auth", "-c", "stack.yml", "s")

    def look_renamed(*names: str) -> bool:
        a, b = (next(iter(swarm.state.named(types.Service, f"s_{name}"))) for name in names)
        pairs = ((a.meta.id, b.stack_file), (b.meta.id, a.stack_file))
        return any(id_ in e.omitted for id_, e in pairs) and not any(id_ in e.listed for id_, e in pairs)

    async with serve(swarm, tmp_path, program) as docker:
        await deploy("a", "old")
        await deploy("a", "new")
        await docker.ask("service", "update", "-d", "--force", "s_old")
        assert (look_renamed("old", "new"), look_renamed("a", "new")) == (True, False)
        await deploy("a", "old", "new")
        assert not look_renamed("old", "new")


async def test_label_update_leaves_the_task_template_unchanged(tmp_path: Path) -> None:
    async with serve(make_swarm(), tmp_path) as docker:
        await docker.ask("service", "create", "-d", "--name", "shop", "--hostname", "x", "host", "sleep", "9")
        shown = await docker.inspect("service", "inspect", "shop")
        await docker.ask("service", "update", "-d", "--label-add", "a=b", "shop")
        again = await docker.inspect("service", "inspect", "shop")
    assert again["Spec"]["Labels"] == {"a": "b"}
    assert json.dumps(again["Spec"]["TaskTemplate"]) == json.dumps(shown["Spec"]["TaskTemplate"])


@pytest.mark.parametrize("program", CLIENTS)
async def test_no_client_has_to_downgrade_its_api_version(program: str, tmp_path: Path) -> None:
    async with serve(make_swarm(), tmp_path, program) as docker:
        negotiated, default = await docker.words(
            "version", "--format", "{{.Client.APIVersion}} {{.Client.DefaultAPIVersion}}"
        )
    assert negotiated == default


@pytest.mark.parametrize("program", CLIENTS)
async def test_host_with_both_daemons_is_managed_by_name(program: str, tmp_path: Path) -> None:
    swarm = make_swarm()
    for index, name in ((3, "m1"), (4, "m2")):
        put(swarm.state, node(f"w{index}", index, hostname=name, host_manager_id=f"node-{name}"))
    put(swarm.state, types.Task(meta=types.Meta(id="t1"), service_id="svc-web", slot=1, node_id="node-w3"))

    def changing_role() -> list[str]:
        return [each.meta.id for each in swarm.state.all(types.Node) if each.desired_role]

    async with serve(swarm, tmp_path, program) as docker:
        for ref in ("m1", "self"):
            assert await docker.words("node", "ps", "-q", ref) == ["t1"]
        await docker.ask("node", "update", "--label-add", "a=b", "m2")
        await docker.ask("node", "update", "--availability", "drain", "node-w4")
        spec = (await docker.inspect("node", "inspect", "node-w4"))["Spec"]
        assert spec == {"Labels": {"a": "b"}, "Role": "worker", "Availability": "drain"}
        assert b"already a manager" in await docker.ask("node", "promote", "m2")
        assert "ambiguous" in (await docker.run("node", "rm", "--force", "m2"))[2]
        assert changing_role() == []
        await docker.ask("node", "demote", "m2")
        assert changing_role() == ["node-m2"]
