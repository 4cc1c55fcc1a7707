"""Run the routine of docs/store-migration.md on two hosts with real engines, and print its outage."""

import json
import re
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from datetime import datetime
from functools import partial
from itertools import pairwise
from pathlib import Path
from textwrap import dedent
from typing import Final

import pytest
from tests.e2e import store_hosts
from tests.e2e.store_hosts import Hosts
from tests.engine import engine as engines
from tests.engine.engine import IMAGE, Engine
from tests.support.timeouts import TIMEOUT_S
from tests.support.waiting import eventually

_GUIDE: Final = (Path(__file__).parents[2] / "docs/store-migration.md").read_text()
_MIGRATE, _PREPARE, _MOVE, _FIXED, _OTHERS = map(dedent, re.findall(r"(?m)(?:^ {7}.*\n)+", _GUIDE))
_MANAGER: Final = "--host=unix:///run/lab/m1/run/manager.sock"
_FIXED_ADDRESS: Final = "10.9.0.2"
"""The address that the swarm would give to the first container without a fixed one."""
_PINGS: Final = "while true; do (ping -c 1 -W 1 www >/dev/null 2>&1 && echo reply) & sleep 0.1; done"


class Move:
    """The steps of the routine, on the hosts that have these engines."""

    def __init__(self, hosts: Hosts, engine_of: dict[str, Engine]) -> None:
        self._hosts, self._engine_of = hosts, engine_of

    def on_all(self, step: Callable[[str], object]) -> None:
        with ThreadPoolExecutor() as pool:
            list(pool.map(step, self._engine_of))

    def shell(self, script: str, host: str) -> None:
        (folder := self._hosts.folder / f"{host}.scripts").mkdir(exist_ok=True)
        script = f"cd {folder}; export DOCKER_HOST={self._engine_of[host].url}\n{script}"
        done = self._hosts.lab.run(host, ["sh", "-ec", script], timeout_s=TIMEOUT_S)
        assert done.returncode == 0, done.stderr

    def enter_swarm(self, token: str, host: str) -> None:
        lab = self._hosts.lab
        disconnect, _restart, join = _MOVE.splitlines()
        self.shell(disconnect, host)
        lab.stop(host, daemon="worker")
        lab.start(host, daemon="worker", options=["--docker-host", self._engine_of[host].url])
        self.shell(join.replace("TOKEN", token).replace("192.0.2.1", lab.host("m1").address), host)


def reaches(engine: Engine, container: str, name: str) -> bool:
    return "1 packets received" in engine.docker(
        "exec", container, "sh", "-c", f"ping -c 1 -W 1 {name} || true"
    )


def replies(engine: Engine) -> list[datetime]:
    lines = engine.docker("logs", "--timestamps", "client").splitlines()
    return [datetime.fromisoformat(line.split()[0]) for line in lines]


@pytest.mark.timeout(600)
def test_containers_keep_running_and_get_their_names_addresses_and_ports_back(
    tmp_path: Path, tmp_path_factory: pytest.TempPathFactory
) -> None:
    with (
        store_hosts.running(tmp_path, managers=1) as hosts,
        engines.running(tmp_path_factory.mktemp("e"), engines.host_of(hosts.lab, "h1")) as one,
        engines.running(tmp_path_factory.mktemp("e"), engines.host_of(hosts.lab, "h2")) as two,
    ):
        engine_of = {"h1": one, "h2": two}
        hosts.ok("h1", "network", "create", "--subnet", "10.9.0.0/24", "blue")
        for host, engine in engine_of.items():
            hosts.lab.stop(host, daemon="worker")
            hosts.start_worker(host, "", "--docker-host", engine.url)
            eventually(
                lambda engine=engine: "blue" in engine.docker("network", "ls"), "the engine lists blue"
            )
        run = ("run", "--detach", "--network", "blue", "--name")
        server = ("--network-alias", "www", "--ip", _FIXED_ADDRESS, "--publish", "8080:80")
        one.docker(*run, "web", *server, IMAGE, "httpd", "-f", "-h", "/bin")
        two.docker(*run, "client", IMAGE, "sh", "-c", _PINGS)
        two.docker(*run, "stopped", IMAGE, "sleep", "1000")
        two.docker("kill", "stopped")
        attached, _ = hosts.process("h1", "attached", "blue")
        hosts.start(
            "run", "h1", ["swarmnet", "run", "--network", "blue", "--name", "job", "host", "sleep", "999"]
        )
        eventually(lambda: replies(two) and reaches(two, "client", "job"), "the client reaches www and job")
        listed = json.loads(hosts.ok("h2", "network", "inspect", "blue"))[0]["Containers"].values()
        assert "www" in next(each["Aliases"] for each in listed if each["Name"] == "web")
        started = one.docker("inspect", "--format", "{{.State.StartedAt}}", "web")

        move = Move(hosts, engine_of)
        token = hosts.ok("m1", "swarm", "join-token", "-q", "worker")
        move.shell(_MIGRATE.replace("--context=prod", _MANAGER), "h1")
        move.on_all(partial(move.shell, _PREPARE))
        move.on_all(partial(move.enter_swarm, token))
        before = len(replies(two))
        move.on_all(partial(move.shell, _FIXED))
        move.on_all(partial(move.shell, _OTHERS))

        eventually(lambda: len(replies(two)) > before, "the client reaches www again")
        print(f"outage: {max(b - a for a, b in pairwise(replies(two))).total_seconds():.1f} s")
        assert one.docker("inspect", "--format", "{{.State.StartedAt}}", "web") == started
        assert reaches(two, "client", _FIXED_ADDRESS)
        published = ["busybox", "wget", "-qO/dev/null", f"http://{hosts.lab.host('h1').address}:8080/sh"]
        assert hosts.lab.run("h2", published).returncode == 0
        two.docker("start", "stopped")
        one.docker("restart", "--time", "0", "web")
        eventually(lambda: reaches(two, "stopped", "www"), "both return to the swarm's network")
        assert (
            "10.9.0."
            not in hosts.lab.run("h1", ["ip", "address"], namespace=f"/proc/{attached}/ns/net").stdout
        )
        assert "sleep 999" not in hosts.lab.run("h1", ["busybox", "ps", "-o", "args"]).stdout
        hosts.ok("m1", "status", "--wait", "--wait-duration", "30s")
