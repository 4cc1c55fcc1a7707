"""A service whose tasks are containers, on a node with a Docker engine, reached over the overlay."""

import json
import os
import subprocess
from base64 import b64encode
from collections.abc import Iterator
from pathlib import Path

import pytest
from tests.e2e.labs import SWARMNET, Swarm, address, run_cli_on, run_dir
from tests.e2e.terminal import Terminal
from tests.engine import engine as engines
from tests.engine import registry
from tests.engine.engine import IMAGE, Engine
from tests.support.port_forwarding import forwarding
from tests.support.waiting import eventually
from tests.tools.client import gateway

from swarmnet.core.orchestrator.registries import registry_of
from swarmnet.lab import running

_HOST = "e1"


@pytest.fixture(scope="module")
def swarm(tmp_path_factory: pytest.TempPathFactory) -> Iterator[tuple[Swarm, Engine]]:
    """A swarm of two workers, one of which has a Docker engine."""
    folder = tmp_path_factory.mktemp("engine")
    with (
        running(managers=1, workers=1, hosts=[_HOST], logs=tmp_path_factory.mktemp("logs")) as lab,
        engines.running(folder, engines.host_of(lab, _HOST)) as engine,
    ):
        swarm = Swarm(lab)
        address = next(each.address for each in lab.hosts if each.name == _HOST)
        lab.start(_HOST, daemon="worker", options=["--advertise-addr", address, "--docker-host", engine.url])
        token = swarm.ask("swarm join-token -q worker").strip()
        join = ["swarmnet", "swarm", "join", "--token", token, "10.133.0.11:2378"]
        eventually(lambda: lab.run(_HOST, join).returncode == 0, "the host joins")
        yield swarm, engine


def _check_exec(directory: str, task: str) -> None:
    """Check that `swarmnet exec` into a container works with a terminal and with pipes."""
    with Terminal(directory, "exec", "-it", "-w", "/proc", task, "sh", rows=30, columns=100) as terminal:
        terminal.expect("# ")
        terminal.type("until stty size | grep 30; do :; done; pwd\n")
        terminal.expect("30 100\r\n/proc\r\n")
        terminal.expect("# ")  # input sent earlier would mix the prompt into the output
        terminal.type("sh -c 'echo begun; exec sleep 1000'\n")
        terminal.expect("\nbegun\r\n")
        terminal.type("\x03")
        terminal.type("exit 3\n")
        assert terminal.status() == 3
    environment = {**os.environ, "SWARMNET_RUN_DIR": directory, "SWARMNET_CONTEXT": "default"}
    command = [SWARMNET, "exec", "-i", task, "sh", "-c", "wc -c; echo bad >&2; exit 4"]
    done = subprocess.run(command, input=bytes(3_000_000), capture_output=True, env=environment, check=False)
    assert (done.returncode, done.stdout, done.stderr) == (4, b"3000000\n", b"bad\n")


def test_containers_and_processes_reach_each_other(swarm: tuple[Swarm, Engine]) -> None:
    cli, engine = swarm
    cli.ask("network create --driver overlay front")
    cli.ask(
        "service create --name web --replicas 2 --stop-grace-period 0s --network front "
        f"{IMAGE} httpd -f -p 80"
    )
    cli.ask("service create --name client --network front host sleep infinity")
    web, client = cli.running_tasks("web"), cli.running_tasks("client")
    assert {each["Node"] for each in web} == {_HOST}
    assert client[0]["Node"] != _HOST
    assert all(cli.reaches(client[0], each) for each in web)
    inside = engine.docker("exec", f"{web[0]['Name']}.{web[0]['ID']}", "ping", "-c", "1", address(client[0]))
    assert "1 packets received" in inside
    cli.ask(
        "service create --detach --name talk --network front --restart-condition none "
        f"{IMAGE} nslookup tasks.web"
    )
    eventually(lambda: address(web[0]) in cli.ask("service logs talk"), "the log shows the resolved address")
    refused = engine.refusal("run", "--rm", "--network", "front", IMAGE, "true")
    assert "swarm-scoped network (front) is not compatible with `docker create` or `docker run`" in refused
    for task in (web[0], client[0]):
        assert cli.ask(f"exec {task['ID']} hostname") == task["Name"].replace(".", "-") + "\n"
    for host in ("m1", _HOST):
        _check_exec(run_dir(cli.lab, host), web[0]["ID"])
    cli.ask(f"exec {web[0]['ID']} busybox dd if=/etc/hostname of=/proc/1/fd/1")
    eventually(lambda: "| web-" in run_cli_on(cli.lab, _HOST, "logs web").out, "the worker shows the log")
    cli.ask(f"exec {web[0]['ID']} busybox httpd -p 127.0.0.1:81 -h /etc")
    with forwarding(cli.lab, "m1", web[0]["ID"], 81) as forward:
        fetched = cli.lab.run("m1", ["busybox", "wget", "-qO-", f"http://127.0.0.1:{forward.port}/hostname"])
    assert fetched.stdout.strip() == web[0]["Name"].replace(".", "-"), fetched.stderr
    engine.stop()
    assert cli.reaches(client[0], web[0])
    engine.start()
    cli.ask("service scale web=3")  # needs the worker to reconnect and adopt its containers
    assert {each["ID"] for each in web} < {each["ID"] for each in cli.running_tasks("web")}
    cli.ask("service rm web talk")
    eventually(lambda: not engine.docker("ps", "-aq"), "the containers are gone")


def test_run_forwards_a_signal_to_its_container(swarm: tuple[Swarm, Engine]) -> None:
    cli, engine = swarm
    cli.ask("network create --attachable signals")
    script = "trap 'echo bye; exit 7' TERM; echo up; while :; do sleep 1; done"
    argv = ["sh", "-c", f'echo $$; exec swarmnet run --network signals {IMAGE} sh -c "{script}"']
    with cli.lab.popen(_HOST, argv, stdout=subprocess.PIPE) as run:
        pid, first = int(run.stdout.readline()), run.stdout.readline()
        cli.lab.run(_HOST, ["sh", "-c", f"kill {pid}"])
        assert (first, run.stdout.read(), run.wait()) == (b"up\n", b"bye\n", 7)
    eventually(lambda: not engine.docker("ps", "-aq"), "the containers are gone")


def test_private_image_is_pulled_and_stats_cover_containers_and_processes(
    swarm: tuple[Swarm, Engine], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    cli, engine = swarm
    monkeypatch.setenv("DOCKER_CONFIG", str(tmp_path))
    auth = {"auth": b64encode(f"{registry.USER}:{registry.PASSWORD}".encode()).decode()}
    (tmp_path / "config.json").write_text(json.dumps({"auths": {registry_of(registry.IMAGE): auth}}))
    with registry.running(engine.popen):
        command = f"service create --name private --with-registry-auth {registry.IMAGE} sleep 600"
        assert "converged" in cli.ask(command)
    assert registry.PASSWORD not in cli.ask("service inspect private")
    cli.ask("service create --name beside host sleep 600")
    used = [json.loads(line) for line in cli.ask("stats --no-stream --format json").splitlines()]
    assert {"private.1", "beside.1"} <= {each["Name"] for each in used if each["PIDs"] != "--"}
    cli.ask("service rm private beside")


@pytest.mark.timeout(600)
@pytest.mark.parametrize(
    "option",
    ["", pytest.param("--opt encrypted", marks=[pytest.mark.kernel, pytest.mark.tools])],
    ids=["plain", "encrypted"],
)
async def test_docker_run_joins_attachable_network_until_container_is_removed(
    swarm: tuple[Swarm, Engine], tmp_path: Path, option: str
) -> None:
    cli, engine = swarm
    cli.ask(f"network create --driver overlay --attachable {option} open")
    cli.ask(f"service create --name echo --network open --constraint node.hostname!={_HOST} host sleep 900")
    (echo,) = cli.running_tasks("echo")
    manager, own = f"unix://{run_dir(cli.lab, cli.manager)}/manager.sock", run_dir(cli.lab, _HOST)
    async with gateway(tmp_path, manager, "docker.sock", "--engine", engine.url, run_dir=own) as docker:
        on = ("--network", "open", "-h", "guest")
        assert b"1 packets received" in await docker.ask(
            "run", "--rm", *on, IMAGE, "ping", "-c", "1", "tasks.echo"
        )
        await docker.ask("run", "-d", "--name", "guest", *on, IMAGE, "sleep", "900")
        assert await docker.ask("exec", "guest", "hostname") == b"guest\n"
        line = await docker.ask("exec", "guest", "ip", "-o", "-4", "address")
        own_addresses = [word.partition("/")[0] for word in line.decode().split() if "/" in word]
        assert any(
            cli.in_task(echo, ["ping", "-c", "1", "-W", "1", ip]).returncode == 0
            for ip in own_addresses
            if not ip.startswith("127.")
        )
        if option:
            cli.ask("encryption verify open")  # captures the traffic between both hosts
        network_id = (await docker.ask("network", "inspect", "-f", "{{.Id}}", "open")).decode().strip()
        await docker.ask("network", "disconnect", network_id, "guest")
        await docker.ask("network", "connect", network_id, "guest")
        await docker.ask("run", "--rm", "--network", network_id, "-p", "80:80", IMAGE, "true")
        assert (await docker.run("run", "--rm", *on, IMAGE, "no-such-program"))[0] == 127
        await docker.ask("rm", "-f", "guest")
    eventually(lambda: not engine.docker("ps", "-aq"), "all containers are removed")
    eventually(lambda: not cli.attached(_HOST, "open"), "the host has left the network")
    cli.ask("service rm echo")


def test_docker_volume_is_reported_and_outlives_its_service(swarm: tuple[Swarm, Engine]) -> None:
    cli, _ = swarm
    mount, job = "--mount source=rows,target=/srv", "service create --detach --mode replicated-job"
    cli.ask(f"service create --name db --stateful --stop-grace-period 0s {mount} {IMAGE} sleep 1000")
    eventually(lambda: "db.1" in cli.ask("volume ls --format {{.LastUsedBy}}"), "the worker reports the slot")
    cli.ask("service rm db")
    cli.ask(f"{job} --name process {mount},readonly host true")
    reason = f"volume rows on node {_HOST} would be empty"
    eventually(lambda: reason in cli.ask("service ps --no-trunc process"), "the job says why it waits")
    cli.ask("service rm process")


def test_container_restarts_without_a_manager_after_the_workers_restart(swarm, tmp_path):
    cli, engine = swarm
    (tmp_path / "secret").write_text("opensesame")
    cli.ask(f"secret create word {tmp_path}/secret")
    cli.ask("network create alone")
    options = "--network alone --secret word --stateful --mount source=db,target=/db --stop-grace-period 0s"
    cli.ask(f"service create --name db --restart-delay 0s {options} {IMAGE} httpd -f -p 80 -h /run/secrets")
    cli.ask("service create --name user --network alone --constraint node.hostname==w1 host sleep inf")
    (db,), (user,) = cli.running_tasks("db"), cli.running_tasks("user")
    cli.lab.kill("m1")
    cli.lab.kill(_HOST, daemon="worker")
    engine.docker("kill", f"db.1.{db['ID']}")
    options = ["--advertise-addr", cli.lab.host(_HOST).address, "--docker-host", engine.url]
    cli.lab.start(_HOST, daemon="worker", options=options)
    fetch = ["timeout", "3", "busybox", "wget", "-qO-", "http://db/word"]
    eventually(lambda: cli.as_task(user, fetch).stdout == "opensesame", "the service answers")
    cli.lab.start("m1")
    eventually(lambda: "restarted once" in run_cli_on(cli.lab, "m1", "service ps db").err, "it is counted")
    assert [each["ID"] for each in cli.rows("service ps db")] == [db["ID"]]
    cli.ask("service rm db user")
