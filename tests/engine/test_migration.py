"""`swarmnet migrate` against a real Docker swarm of one host. tests/migration has three."""

import json
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from tests.e2e.labs import Swarm
from tests.engine import engine as engines
from tests.engine.engine import IMAGE, Engine
from tests.support.waiting import eventually

from swarmnet.lab import running

_HOST = "e1"
_SECRET = "correct-horse"
_SERVE = "cat /run/secrets/password /site >> /data/rows; exec httpd -f -p 80 -h /data"
_STACK = {
    "version": "3.9",
    "services": {
        "db": {
            "image": IMAGE,
            "command": ["sh", "-c", _SERVE],
            "stop_signal": "SIGKILL",
            "volumes": ["data:/data"],
            "secrets": ["password"],
            "configs": ["site"],
            "ports": [{"published": 8080, "target": 80, "mode": "host"}],
            "deploy": {"endpoint_mode": "dnsrr", "placement": {"constraints": ["node.labels.disk==ssd"]}},
        },
        "agent": {
            "image": IMAGE,
            "command": "sleep 1000",
            "stop_signal": "SIGKILL",
            "deploy": {"mode": "global", "endpoint_mode": "dnsrr"},
        },
    },
    "networks": {"default": {"attachable": True}},
    "volumes": {"data": {}},
    "secrets": {"password": {"external": True}},
    "configs": {"site": {"file": "site"}},
}


@pytest.fixture
def swarms(tmp_path_factory: pytest.TempPathFactory) -> Iterator[tuple[Swarm, Engine]]:
    folder = tmp_path_factory.mktemp("engine")
    with (
        running(managers=1, workers=0, hosts=[_HOST], logs=tmp_path_factory.mktemp("logs")) as lab,
        engines.running(folder, engines.host_of(lab, _HOST), live_restore=False) as engine,
    ):
        swarm = Swarm(lab)
        address = next(each.address for each in lab.hosts if each.name == _HOST)
        engine.docker("swarm", "init", "--advertise-addr", address, "--data-path-port", "4790")
        options = ["--advertise-addr", address, "--gossip-addr", "0.0.0.0:7947", "--docker-host", engine.url]
        lab.start(_HOST, daemon="worker", options=options)
        token = swarm.ask("swarm join-token -q worker").strip()
        join = ["swarmnet", "swarm", "join", "--token", token, "10.133.0.11:2378"]
        eventually(lambda: lab.run(_HOST, join).returncode == 0, "the host joins")
        yield swarm, engine


def _specs(engine: Engine) -> list[Any]:
    names = sorted(engine.docker("service", "ls", "--format", "{{.Name}}").split())
    return [each["Spec"] for each in json.loads(engine.docker("service", "inspect", *names))]


def test_stack_moves_over_and_back_with_its_data(swarms: tuple[Swarm, Engine], tmp_path: Path) -> None:
    cli, engine = swarms
    (tmp_path / "site").write_text("!\n")
    (file := tmp_path / "stack.yml").write_text(json.dumps(_STACK))
    engine.docker("node", "update", "--label-add", "disk=ssd", _HOST)
    engine.docker("secret", "create", "password", "-", given=_SECRET.encode())
    engine.docker("stack", "deploy", "--resolve-image", "never", "-c", str(file), "shop")

    def migrate(line: str) -> str:
        return cli.ask(f"migrate {line} --docker-host {engine.url} shop")

    def has_started(times: int) -> bool:
        page = cli.lab.run(_HOST, ["busybox", "wget", "-qO-", "http://127.0.0.1:8080/rows"]).stdout
        return page == f"{_SECRET}!\n" * times

    eventually(lambda: has_started(1), "Docker runs the stack")
    before = _specs(engine)
    plan = migrate("import --read-secrets")
    assert f"data: shop_data on {_HOST}" in plan
    assert "refuse" not in plan
    assert _SECRET not in migrate("import --apply --read-secrets")
    assert _specs(engine) == before
    assert not cli.ask("ps -q")
    cli.ask("status --wait")

    containers = set(engine.docker("ps", "-q").split())
    migrate("switch")
    eventually(lambda: has_started(2), "swarmnet serves the same volume, secret and config on the same port")
    assert not containers & set(engine.docker("ps", "-q").split())

    migrate("switch --back")
    returned = engine.docker("ps", "-q")
    eventually(lambda: has_started(3), "Docker serves them again")
    assert _specs(engine) == before
    assert "0 changes" in migrate("import")
    assert engine.docker("ps", "-q") == returned

    migrate("switch")
    engine.docker("swarm", "leave", "--force")
    mirror = ("network", "ls", "-q", "--filter", "driver=swarmnet", "--filter", "name=shop_default")
    eventually(lambda: engine.docker(*mirror), "containers can attach to the imported network")
    assert "differs" not in cli.ask(f"stack deploy --detach=false -c {file} shop")
    eventually(lambda: has_started(4), "the stack file changes no task")
