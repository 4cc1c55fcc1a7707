"""compose.yaml end to end: build the image, start the lab and use it, on a private Docker engine."""

import json
import os
import re
import subprocess
import sys
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Final

import pytest
from tests.engine.engine import Engine, private_network
from tests.support.waiting import eventually

pytestmark = [pytest.mark.compose, pytest.mark.timeout(1500)]

_PROJECT: Final = Path(__file__).parents[2]
_NO_BRIDGE: Final = ("--bridge=none", "--iptables=false", "--ip-forward=false")
"""Options for the build engine, which needs the host's network and must leave it unchanged."""
_BASE: Final = """
debootstrap --variant=minbase --include=ca-certificates bookworm "$1"
certificates=/etc/ssl/certs/ca-certificates.crt
cp $certificates "$1$certificates"
tar -C "$1" -c . |
  docker -H "$2" import -c "ENV PIP_CERT=$certificates SSL_CERT_FILE=$certificates" - debian:12-slim
"""
_BUILD: Final = """
services: {m1: {build: {network: host, args: {HATCH_BUILD_NO_HOOKS: "1"}}}}
"""


class Compose:
    """A runner of a compose executable in the project's directory."""

    def __init__(self, program: str, engine: Engine) -> None:
        self._program = program
        self._engine = engine
        self._environment = {**os.environ, "DOCKER_HOST": engine.url, "COMPOSE_PROJECT_NAME": "lab"}

    def __call__(self, *arguments: str, check: bool = True) -> str:
        done = subprocess.run(
            [self._program, *arguments],
            cwd=_PROJECT,
            env=self._environment,
            capture_output=True,
            text=True,
            check=False,
        )
        assert done.returncode == 0 or not check, done.stdout + done.stderr
        return done.stdout

    def swarmnet(self, command: str, host: str = "m1", *, check: bool = True) -> str:
        return self("exec", "-T", host, "swarmnet", *command.split(), check=check)

    def shell(self, folder: Path, script: str) -> subprocess.CompletedProcess[str]:
        """Run the guide's commands in `folder`, on the engine's machine."""
        program = _PROJECT / self._program if "/" in self._program else self._program
        docker = (
            f'docker() {{ if [ $1 = compose ]; then shift; {program} "$@"; else command docker "$@"; fi; }}'
        )
        environment = self._environment | {"PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}"}
        argv = ["bash", "-eo", "pipefail", "-c", f"{docker}\n{script}"]
        pipes = {"stdout": subprocess.PIPE, "stderr": subprocess.STDOUT}
        with self._engine.popen(argv, cwd=folder, env=environment, text=True, **pipes) as process:
            output, _ = process.communicate()
        return subprocess.CompletedProcess(argv, process.returncode, output)


@pytest.fixture(scope="module")
def engine(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Engine]:
    folder = tmp_path_factory.mktemp("compose")
    _build(folder)
    with private_network() as popen:
        engine = Engine(folder, popen)
        engine.start()
        try:
            yield engine
        finally:
            engine.remove()


@pytest.fixture(scope="module", params=["docker-compose", ".venv/bin/docker-compose-v2"])
def compose(engine: Engine, request: pytest.FixtureRequest) -> Iterator[Compose]:
    """Yield Debian 12's docker-compose 1.29, then a current Compose v2."""
    compose = Compose(request.param, engine)
    try:
        yield compose
    finally:
        compose("down", "-v")


def _build(folder: Path) -> None:
    """Build the project's image on a base image that uses this machine's package sources."""
    engine = Engine(folder, lambda argv, **options: subprocess.Popen([*argv, *_NO_BRIDGE], **options))
    engine.start()
    try:
        subprocess.run(["sh", "-ec", _BASE, "sh", folder / "root", engine.url], check=True)
        (folder / "build.yaml").write_text(_BUILD)
        Compose("docker-compose", engine)("-f", "compose.yaml", "-f", f"{folder}/build.yaml", "build", "m1")
    finally:
        engine.remove()


def test_first_service_runs_after_compose_up(compose: Compose) -> None:
    started = time.monotonic()
    compose("up", "-d")
    assert _nodes_ready(compose) == 6
    compose.swarmnet("network create --driver overlay front")
    compose.swarmnet("service create --name web --replicas 3 --network front host python3 -m http.server 80")
    print(f"first service after {time.monotonic() - started:.1f} s")
    tasks = [json.loads(line) for line in compose.swarmnet("service ps web --format json").splitlines()]
    assert {each["Node"] for each in tasks} == {"w1", "w2", "w3"}
    assert all(each["CurrentState"].startswith("Running") for each in tasks)
    fetch = "import urllib.request; urllib.request.urlopen('http://web')"
    create = "swarmnet service create --detach --name client --network front --restart-condition none host"
    compose("exec", "-T", "m1", *create.split(), "python3", "-c", fetch)
    eventually(lambda: "Complete" in compose.swarmnet("service ps client"), "a task reaches web by its name")


def test_lab_recovers_after_compose_restart(compose: Compose) -> None:
    compose("restart")
    eventually(lambda: _nodes_ready(compose) == 6, "all nodes are back")


def _nodes_ready(compose: Compose) -> int:
    return compose.swarmnet("node ls", check=False).count("Ready")


def test_encrypted_service_runs_or_reports_missing_esp(compose: Compose) -> None:
    compose.swarmnet("network create --driver overlay --opt encrypted secret")
    compose.swarmnet("service create --detach --name vault --network secret host sleep 600")
    expected = "Running" if _has_esp() else "without ESP"
    eventually(
        lambda: expected in compose.swarmnet("service ps vault --no-trunc"), f"`service ps` shows {expected}"
    )


def test_guide_runs_a_second_swarm_with_a_published_api_and_faults(compose: Compose, tmp_path: Path) -> None:
    guide = (_PROJECT / "docs/labs.md").read_text().partition("### Run a second swarm")[2]
    project, start, call, variables = re.findall(r"(?:^    .*\n)+", guide, re.MULTILINE)
    faults = re.findall(r"^\| .* \| `(.*)` \| `(.*)` \|$", guide, re.MULTILINE)
    assert len(faults) == 3
    for name in ("compose.yaml", "compose.api.yaml"):
        (tmp_path / name).write_text((_PROJECT / name).read_text())
    # The second swarm starts from the image that the fixture built.
    settings = project + start.splitlines(keepends=True)[0] + variables

    def run(script: str) -> str:
        done = compose.shell(tmp_path, settings + script)
        assert done.returncode == 0, done.stdout
        return done.stdout

    def wait_for_unreachable(count: int) -> None:
        def is_listed() -> bool:
            done = compose.shell(tmp_path, settings + call)
            return done.returncode == 0 and done.stdout.count("Unreachable") == count

        eventually(is_listed, f"{count} managers are unreachable")

    try:
        run(start)
        assert "10.134.0.12" in run(f"{call} swarmnet node inspect m2")
        eventually(lambda: run(call).count("Ready") == 6, "the second swarm is ready")
        assert "front" not in run(f"{call} swarmnet network ls")
        assert run("docker compose port m1 2377").split()[-1] == "127.0.0.1:23781"
        for begin, end in faults:
            run(begin)
            wait_for_unreachable(1)
            run(end)
            wait_for_unreachable(0)
        eventually(lambda: _nodes_ready(compose) == 6, "the first swarm still runs")
    finally:
        run("docker compose down -v")


def _has_esp() -> bool:
    """Report whether this kernel accepts an ESP SA."""
    address = "src 127.0.0.1 dst 127.0.0.1 proto esp spi 1 mode transport"
    key = ["aead", "rfc4106(gcm(aes))", f"0x{bytes(36).hex()}", "128"]
    add = ["unshare", "--net", "ip", "xfrm", "state", "add", *address.split(), *key]
    return subprocess.run(add, capture_output=True, check=False).returncode == 0
