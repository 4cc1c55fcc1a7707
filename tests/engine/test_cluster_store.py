"""Containers of a real engine on a network of a cluster store, without a swarm."""

from __future__ import annotations

from functools import partial
from pathlib import Path

import pytest
from tests.e2e import store_hosts
from tests.engine import engine as engines
from tests.engine.engine import IMAGE
from tests.waiting import eventually


def test_docker_and_swarmnet_containers_reach_another_host_by_name(
    tmp_path: Path, tmp_path_factory: pytest.TempPathFactory
) -> None:
    folder = tmp_path_factory.mktemp("engine")  # short enough for a socket path
    with (
        store_hosts.running(tmp_path) as hosts,
        engines.running(folder, engines.host_of(hosts.lab, "h3")) as engine,
    ):
        hosts.ok("h1", "network", "create", "blue")
        hosts.process("h1", "web", "blue")
        hosts.start_worker("h3", "", "--docker-host", engine.url)
        eventually(lambda: hosts.run("h3", "network", "ls").returncode == 0, "h3 answers")

        def reaches_web(container: str) -> bool:
            output = engine.docker("exec", container, "sh", "-c", "ping -c 1 -W 1 web || true")
            return "1 packets received" in output

        for network in ("bridge", "none"):
            options = ["--detach", "--network", network, "--dns", "127.0.0.11"]
            container = engine.docker("run", *options, IMAGE, "sleep", "1000")
            pid = engine.docker("inspect", "--format", "{{.State.Pid}}", container)
            hosts.ok("h3", "attach", pid, "--network", "blue", "--name", f"on-{network}")
            eventually(partial(reaches_web, container), f"a container on {network} reaches web")

        output = hosts.ok("h3", "run", "--network", "blue", IMAGE, "ping", "-c", "3", "web")
        assert "3 packets transmitted" in output
        eventually(lambda: len(engine.docker("ps", "-aq").split()) == 2, "the container is removed")
