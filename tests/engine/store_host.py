"""A store-mode lab with a Docker engine on h3, and the dual-stack network `blue` with a client on h1."""

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Final

import pytest
from tests.e2e import store_hosts
from tests.e2e.store_clients import Client
from tests.engine import engine as engines
from tests.engine.engine import IMAGE, Engine
from tests.support.waiting import eventually

HOST: Final = "h3"
_SUBNETS: Final = "--subnet 10.7.0.0/24 --ip-range 10.7.0.128/25 --ipv6 --subnet fd00:7::/64"


class DockerHost:
    def __init__(self, hosts: store_hosts.Hosts, engine: Engine) -> None:
        self.hosts, self.engine = hosts, engine
        self.start_worker()
        self.create_network("blue", *_SUBNETS.split())
        self.client = Client(hosts, "blue")

    def start_worker(self) -> None:
        self.hosts.start_worker(HOST, "", "--docker-host", self.engine.url)
        eventually(lambda: self.hosts.run(HOST, "info").returncode == 0, "the worker answers")

    def create_network(self, name: str, *options: str) -> None:
        self.hosts.ok("h1", "network", "create", *options, name)
        eventually(lambda: name in self.networks(), f"the engine lists {name}")

    def networks(self) -> list[str]:
        return self.docker("network ls --filter driver=swarmnet --format {{.Name}}").split()

    def docker(self, line: str) -> str:
        return self.engine.docker(*line.split())

    def serve(self, name: str, options: str = "--network blue") -> None:
        """Start a container whose web server on port 8000 has its name in the file `hostname`."""
        server = f"--stop-signal KILL {IMAGE} httpd -f -p 8000 -h /etc"
        self.docker(f"run -d --name {name} --hostname {name} {options} {server}")

    def reaches(self, container: str, target: str) -> bool:
        script = f"ping -c 1 -W 1 {target} >/dev/null 2>&1 && echo reached; true"
        return bool(self.engine.docker("exec", container, "sh", "-c", script))

    def wait_until_published(self, port: int, page: str) -> None:
        url = f"http://{self.hosts.lab.host(HOST).address}:{port}/hostname"
        fetch = ["timeout", "3", "busybox", "wget", "-qO-", url]
        eventually(lambda: self.hosts.lab.run("h2", fetch).stdout.strip() == page, f"port {port} answers")


@contextmanager
def running(folders: pytest.TempPathFactory) -> Iterator[DockerHost]:
    """Yield the lab. Without live restore, a restart of the engine restarts its containers."""
    with (
        store_hosts.running(folders.mktemp("kv")) as hosts,
        engines.running(folders.mktemp("engine"), engines.host_of(hosts.lab, HOST), live_restore=False) as e,
    ):
        yield DockerHost(hosts, e)
