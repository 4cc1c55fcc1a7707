"""Standalone containers on swarm networks, through the engine's own socket on a network-only worker."""

import subprocess
import sys
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

import pytest
from tests.e2e.labs import Swarm
from tests.engine import engine as engines
from tests.engine import odd_answers
from tests.engine.engine import IMAGE, Engine
from tests.support.waiting import eventually

from swarmnet.lab import running

_HOST = "e1"
_SERVE = f"--stop-signal KILL {IMAGE} httpd -f -p 8000 -h /etc"


@dataclass
class Host:
    swarm: Swarm
    engine: Engine

    def start_worker(self) -> None:
        options = ["--network-only", "--docker-host", self.engine.url]
        options += ["--advertise-addr", self.swarm.lab.host(_HOST).address]
        self.swarm.lab.start(_HOST, daemon="worker", options=options)

    def stop_worker(self) -> None:
        self.swarm.lab.stop(_HOST)

    def docker(self, line: str) -> str:
        return self.engine.docker(*line.split())

    def address(self, container: str) -> str:
        return self.docker(f"inspect -f {{{{.NetworkSettings.Networks.front.IPAddress}}}} {container}")

    def wait_for_networks(self, *names: str) -> None:
        listing = "network ls --filter driver=swarmnet --format {{.Name}}"
        eventually(lambda: set(self.docker(listing).split()) == set(names), f"the engine lists {names}")

    def wait_until_served(self, name: str) -> None:
        """Wait until a task on the other host can connect to `name`."""
        (task,) = self.swarm.running_tasks("web")
        command = f"swarmnet exec {task['ID']} busybox nc -w 1 {name} 8000 -e true".split()
        eventually(lambda: self.swarm.lab.run("m1", command).returncode == 0, f"{name} answers")

    def wait_until_reaches(self, container: str, name: str) -> None:
        script = f"nc -w 1 {name} 8000 -e true && echo reached; true"
        eventually(lambda: self.engine.docker("exec", container, "sh", "-c", script), f"{name} answers")


@pytest.fixture(scope="module")
def host(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Host]:
    folder = tmp_path_factory.mktemp("engine")
    with (
        running(managers=1, workers=1, hosts=[_HOST], logs=tmp_path_factory.mktemp("logs")) as lab,
        engines.running(folder, engines.host_of(lab, _HOST)) as engine,
    ):
        host = Host(Swarm(lab), engine)
        host.start_worker()
        host.swarm.ask("network create --attachable --ipv6 --subnet 10.7.0.0/24 --subnet fd00:6::/64 front")
        host.swarm.ask("network create --attachable --internal --ipv6 --subnet fd00:7::/64 back")
        host.swarm.ask(
            "service create --name web --network front --network back host busybox httpd -f -p 8000"
        )
        token = host.swarm.ask("swarm join-token -q worker").strip()
        join = ["swarmnet", "swarm", "join", "--token", token, "10.133.0.11:2378"]
        eventually(lambda: lab.run(_HOST, join).returncode == 0, "the host joins")
        host.wait_for_networks("front", "back")
        yield host
        for container in host.docker("ps -aq").split():
            host.docker(f"rm -f {container}")
        host.stop_worker()


def test_container_has_names_and_ports_and_keeps_its_address(host: Host) -> None:
    host.docker(f"run -d --name box --network front --network-alias other -p 8080:8000 {_SERVE}")
    host.wait_until_reaches("box", "web")
    host.wait_until_served("other")
    url = f"http://{host.swarm.lab.host(_HOST).address}:8080/hostname"
    assert host.swarm.lab.run("w1", ["busybox", "wget", "-qO-", url]).returncode == 0
    host.docker(f"exec box ping -c 1 {host.swarm.lab.host('w1').address}")
    address = host.address("box")
    host.docker("stop box")
    host.docker(f"run -d --name second --network front {_SERVE}")
    host.docker("start box")
    assert host.address("box") == address != host.address("second")
    host.docker("rename box renamed")
    host.wait_until_served("renamed")
    host.docker("rm -f renamed second")
    eventually(lambda: not host.swarm.attached(_HOST, "front"), "the host has left the network")


def test_running_container_joins_a_second_network_at_a_fixed_address(host: Host) -> None:
    host.docker(f"run -d --name box --network back {_SERVE}")
    assert "default" not in host.docker("exec box ip route")
    host.wait_until_reaches("box", "web")
    host.docker("network connect --ip 10.7.0.77 front box")
    host.wait_until_served("10.7.0.77")
    assert "fd00:6::" in host.docker("exec box ip -6 address")
    assert "already in use" in host.engine.refusal(
        "run", "--rm", "--network=front", "--ip=10.7.0.77", IMAGE, "true"
    )
    host.docker("network disconnect back box")
    host.wait_until_reaches("box", "web")
    host.docker("rm -f box")


def test_engine_follows_the_swarms_networks_and_keeps_its_own(host: Host) -> None:
    host.docker("network prune --force")
    host.docker("network create mine")
    assert "--attachable" in host.engine.refusal("network", "create", "--driver=swarmnet", "manual")
    for name in ("mine", "new"):
        host.swarm.ask(f"network create --attachable {name}")
    host.wait_for_networks("front", "back", "new")
    host.swarm.ask("network rm mine new")
    host.wait_for_networks("front", "back")
    host.docker("network rm mine")


def test_task_resolves_odd_answers_like_a_container_on_dockers_own_network(host: Host) -> None:
    lab, program = host.swarm.lab, Path(odd_answers.__file__)
    address = lab.host(_HOST).address
    options = " ".join([f"--dns {address}", *(f"--dns-search {each}" for each in odd_answers.SEARCH)])
    client = ["/usr/bin/python3", "-c", program.read_text()]
    libraries = " ".join(f"-v {each}:{each}:ro" for each in ("/usr", "/lib", "/lib64"))
    host.swarm.ask(f"service create --name asker {options} host sleep infinity")
    host.docker("network create own")
    server = lab.popen(
        _HOST, [sys.executable, str(program), "serve", address], stdin=subprocess.PIPE, stdout=subprocess.PIPE
    )
    try:
        assert server.stdout.readline()
        (task,) = host.swarm.running_tasks("asker")
        ours = lab.run("m1", ["swarmnet", "exec", task["ID"], *client]).stdout
        dockers = host.engine.docker(
            *f"run --rm --network own {options} {libraries} {IMAGE}".split(), *client
        )
    finally:
        server.communicate()  # it ends with its input
    assert "after-empty AF_UNSPEC after-empty.second.test 192.0.2.1" in dockers
    assert set(ours.splitlines()) == set(dockers.splitlines())
    host.docker("network rm own")
    host.swarm.ask("service rm asker")


@pytest.mark.extended
def test_container_that_crashes_without_the_worker_returns_with_it(host: Host) -> None:
    script = "httpd -p 8000; until busybox rm /crash; do sleep 0.2; done"
    host.engine.docker(
        "run", "-d", "--name=box", "--network=front", "--restart=always", IMAGE, "sh", "-c", script
    )
    host.wait_until_served("box")
    address = host.address("box")
    host.stop_worker()
    host.docker("exec -d box touch /crash")
    eventually(lambda: host.docker("ps -aq --filter status=exited"), "the engine gives up", timeout_s=180)
    host.start_worker()
    host.wait_until_served("box")
    assert host.address("box") == address
    host.docker("rm -f box")
