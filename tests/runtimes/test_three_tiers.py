"""A three-tier application with each runtime, through a link loss, a worker restart and a crash.

    client ── port 8080 ─► proxy (w1) ── front ─► api (w2) ── back ─► db (w1)
                                                   └─ the runtime's own network ─► cache (w2)

For each request, a tier answers with its name and the answers of the next tiers, which it finds by name.
"""

import io
import json
import re
import shlex
import sys
import tarfile
from collections.abc import Callable, Iterator, Mapping
from contextlib import ExitStack
from dataclasses import dataclass
from pathlib import Path
from typing import Final

import pytest
from tests.e2e.cni import FOLDER, attached, sh
from tests.e2e.labs import Swarm
from tests.engine import engine as docker
from tests.runtimes.hosts import HOSTS, Nomad, Podman
from tests.support.waiting import eventually

from swarmnet.lab import Lab, running

pytestmark = [pytest.mark.runtimes, pytest.mark.timeout(600)]


@dataclass(frozen=True)
class Tier:
    name: str
    host: str
    networks: tuple[str, ...]
    calls: tuple[str, ...] = ()


NETWORKS: Final = ("front", "back")
PROXY: Final = Tier("proxy", "w1", ("front",), ("api",))
API: Final = Tier("api", "w2", ("front", "back", "own"), ("db", "cache"))
DB: Final = Tier("db", "w1", ("back",))
CACHE: Final = Tier("cache", "w2", ("own",))
TIERS: Final = (DB, CACHE, API, PROXY)
PORT: Final = 8080
IMAGE: Final = "localhost/tier:1"
COMPOSE: Final = Path(sys.executable).with_name("docker-compose-v2")
SCRIPTS: Final = {
    "serve": "httpd -f -h /www & echo $! >/pid; wait; exit 1",
    "www/cgi-bin/index.cgi": r"""
printf 'Content-Type: text/plain\r\n\r\n%s\n' $TIER
for each in $CALLS; do busybox timeout 3 wget -qO- http://$each/ 2>&1; done
""",
    "www/health": "",
}
UPSTREAM: Final = r"""
import socket
server = socket.socket(type=socket.SOCK_DGRAM)
server.bind(("", 53))
while True:
    query, client = server.recvfrom(4096)
    server.sendto(query[:2] + b"\x81\x83" + query[4:], client)
"""
"""The hosts' name server, which knows no names."""


@pytest.fixture
def image(tmp_path: Path) -> Path:
    """Return an archive of a tier's file system."""
    path = tmp_path / "tier.tar"
    path.write_bytes(docker.tools())
    with tarfile.open(path, "a") as tar:
        for name, script in SCRIPTS.items():
            content, entry = f"#!/bin/sh\n{script}".encode(), tarfile.TarInfo(name)
            entry.size, entry.mode = len(content), 0o755
            tar.addfile(entry, io.BytesIO(content))
    return path


@pytest.fixture
def swarm(tmp_path: Path) -> Iterator[Swarm]:
    with running(managers=1, workers=2, logs=tmp_path / "logs") as lab:
        made = Swarm(lab)
        for network in NETWORKS:
            made.ask(f"network create --attachable {network}")
        sh(lab, "m1", f"setsid {sys.executable} -c {shlex.quote(UPSTREAM)} >/dev/null 2>&1 &")
        sh(lab, "m1", f"echo nameserver {lab.host('m1').address} >/run/resolv.conf")
        for host in HOSTS:
            sh(lab, host, "mount --bind /run/resolv.conf /etc/resolv.conf")
        yield made


@pytest.fixture
def engines(
    swarm: Swarm, image: Path, tmp_path_factory: pytest.TempPathFactory
) -> Iterator[dict[str, docker.Engine]]:
    with ExitStack() as stack:
        made = {}
        for host in HOSTS:
            # A lab's hosts share /run, where an engine looks for its plugins.
            sh(
                swarm.lab,
                host,
                "for d in /run/docker /run/containerd; do mkdir -p $d; mount -t tmpfs none $d; done",
            )
            start = docker.host_of(swarm.lab, host)
            made[host] = stack.enter_context(docker.running(tmp_path_factory.mktemp(host), start))
            made[host].docker("import", "--change", 'CMD ["/serve"]', str(image), IMAGE)
        yield made


class Workers:
    """The hosts' workers, restarted as network-only ones with each host's `options`."""

    def __init__(self, lab: Lab, options: Mapping[str, str] | None = None) -> None:
        self._lab, self._options = lab, options or {}
        for host in HOSTS:
            lab.stop(host)
        self.start(*HOSTS)

    def start(self, *hosts: str) -> None:
        for host in hosts:
            self._lab.start(host, options=["--network-only", *self._options.get(host, "").split()])


@dataclass
class Application:
    swarm: Swarm
    workers: Workers
    execute: Callable[[Tier, str], str]
    """Runs a shell script in a tier's container."""
    answer: str = "proxy api db cache"

    def fetch(self, client: str = "m1") -> str:
        url = f"http://{self.swarm.lab.host(PROXY.host).address}:{PORT}/"
        return " ".join(sh(self.swarm.lab, client, f"timeout 8 busybox wget -qO- {url} 2>&1 || true").split())

    def wait_until_served(self, when: str) -> None:
        try:
            eventually(lambda: self.fetch() == self.answer, f"the application answers {when}")
        except AssertionError as error:
            error.add_note(f"Its answer: {self.fetch()}")
            raise

    def addresses(self) -> dict[str, set[str]]:
        """Return each network's leased addresses, according to the managers."""
        return {name: {e["IPv4Address"] for e in attached(self.swarm, name).values()} for name in NETWORKS}

    def interfaces(self) -> dict[Tier, str]:
        """Return what each container sees. A recreated interface has another index."""
        return {tier: self.execute(tier, "ip -4 -o addr; ip route") for tier in (PROXY, API, DB)}

    def address(self, tier: Tier, network: str) -> str:
        (address,) = self.addresses()[network].intersection(self.execute(tier, "ip -4 -o addr").split())
        return address.partition("/")[0]

    def reaches(self, tier: Tier, target: str) -> bool:
        return bool(self.execute(tier, f"busybox timeout 3 wget -qO- http://{target}/health || true"))

    def check(self) -> None:
        self.wait_until_served("after its deployment")
        assert self.fetch(PROXY.host) == self.answer
        addresses, interfaces, db = self.addresses(), self.interfaces(), self.address(DB, "back")
        assert [len(each) for each in addresses.values()] == [2, 2]
        assert not self.reaches(PROXY, "db")
        assert not self.reaches(PROXY, db)
        for fault in (self._lose_link, self._restart_workers):
            fault(db)
            assert (self.addresses(), self.interfaces()) == (addresses, interfaces), fault.__name__
        self._crash_without_managers()
        eventually(lambda: self.addresses() == addresses, "the restarted container has its addresses")

    def _lose_link(self, db: str) -> None:
        def is_down() -> bool:
            return any((e["Hostname"], e["Status"]) == (API.host, "Down") for e in self.swarm.rows("node ls"))

        lab = self.swarm.lab
        # The host's own stack sees an overlay address only if a packet left the container the wrong way.
        chain = f"type filter hook prerouting priority -500; ip daddr {db} counter;"
        sh(lab, API.host, f"nft 'add table ip leaks; add chain ip leaks seen {{ {chain} }}'")
        lab.disconnect(API.host)
        eventually(is_down, "the node is declared down")
        assert not self.reaches(API, db)
        lab.connect(API.host)
        eventually(lambda: self.reaches(API, db) and not is_down(), "the node is back")
        self.wait_until_served("after the link loss")
        assert "packets 0 " in sh(lab, API.host, "nft list table ip leaks")

    def _restart_workers(self, db: str) -> None:
        self.swarm.lab.stop(PROXY.host)
        self.swarm.lab.kill(API.host)
        assert self.reaches(API, db)
        assert self.fetch().startswith("proxy")
        self.workers.start(*HOSTS)
        self.wait_until_served("after the workers' restart")

    def _crash_without_managers(self) -> None:
        self.swarm.lab.pause("m1")
        # The next request kills the server. A command that did so could die with the container.
        self.execute(
            API,
            "printf '#!/bin/sh\\nkill $(cat /pid)' >/www/cgi-bin/crash; busybox chmod +x /www/cgi-bin/crash",
        )
        self.execute(PROXY, "busybox timeout 3 wget -qO- http://api/cgi-bin/crash || true")
        self.wait_until_served("after a crash while no manager is reachable")
        self.swarm.lab.resume("m1")

    def check_removed(self) -> None:
        eventually(lambda: not any(self.addresses().values()), "the containers are detached")
        assert "refused" in self.fetch()
        self.swarm.ask(f"network rm {' '.join(NETWORKS)}")
        for log in self.swarm.lab.logs.glob("*.log"):
            assert not re.findall(r".*(?:level=error|kernel state was altered).*", log.read_text())


def compose_file(host: str) -> str:
    services = {
        tier.name: {
            "image": IMAGE,
            "pull_policy": "never",
            "environment": {"TIER": tier.name, "CALLS": " ".join(tier.calls)},
            "networks": tier.networks,
            "ports": [f"{PORT}:80"] if tier is PROXY else [],
            "restart": "unless-stopped",
            "stop_signal": "SIGKILL",
        }
        for tier in TIERS
        if tier.host == host
    }
    networks = {"own": {}} | {name: {"external": True} for name in NETWORKS}
    return json.dumps({"name": "shop", "services": services, "networks": networks})


def test_compose(swarm: Swarm, engines: dict[str, docker.Engine], tmp_path: Path) -> None:
    def compose(command: str) -> list[str]:
        return [
            sh(swarm.lab, host, f"DOCKER_HOST={engine.url} {COMPOSE} -f {tmp_path}/{host}.json {command}")
            for host, engine in engines.items()
        ]

    def execute(tier: Tier, script: str) -> str:
        return engines[tier.host].docker("exec", f"shop-{tier.name}-1", "sh", "-c", script)

    workers = Workers(swarm.lab, {host: f"--docker-host {each.url}" for host, each in engines.items()})
    eventually(
        lambda: all(set(each.docker("network", "ls").split()) >= set(NETWORKS) for each in engines.values()),
        "the engines list the networks",
    )
    for host in HOSTS:
        (tmp_path / f"{host}.json").write_text(compose_file(host))
    compose("up -d")
    containers = compose("ps -q")
    application = Application(swarm, workers, execute)
    application.check()
    (api,) = json.loads(engines[API.host].docker("inspect", "shop-api-1"))
    assert api["RestartCount"] == 1
    assert api["NetworkSettings"]["Networks"]["back"]["IPAddress"] == application.address(API, "back")
    compose("up -d")
    assert compose("ps -q") == containers
    compose("down")
    application.check_removed()


def test_podman(swarm: Swarm, image: Path) -> None:
    def execute(tier: Tier, script: str) -> str:
        return podman(tier.host, f"exec {tier.name} sh -c {shlex.quote(script)}")

    podman = Podman(swarm.lab, *NETWORKS)
    application = Application(swarm, Workers(swarm.lab), execute)
    for host in HOSTS:
        policy = image.with_name("policy.json")
        policy.write_text(json.dumps({"default": [{"type": "insecureAcceptAnything"}]}))
        podman(host, f"import --signature-policy {policy} {image} {IMAGE}")
    podman(CACHE.host, "network create own")
    for tier in TIERS:
        options = [f"--network={each}" for each in tier.networks]
        options += [f"--env=TIER={tier.name}", f"--env=CALLS={' '.join(tier.calls)}"]
        options += [f"--publish={PORT}:80"] if tier is PROXY else []
        podman(
            tier.host,
            f"run -d --pull never --restart always --name {tier.name} {shlex.join(options)} {IMAGE} /serve",
        )
    application.check()
    (api,) = json.loads(podman(API.host, "inspect api"))
    assert api["RestartCount"] == 1
    assert api["NetworkSettings"]["Networks"]["back"]["IPAddress"] == application.address(API, "back")
    for host in HOSTS:
        podman(host, "rm --all --force --time 0")
    application.check_removed()


def nomad_group(tier: Tier) -> dict[str, object]:
    """Return a tier's task group. A group has one CNI configuration, and no network of Nomad's beside it."""
    second = 10**9
    port = {"Label": "http", "To": 80}
    ports = {"ReservedPorts": [port | {"Value": PORT}]} if tier is PROXY else {"DynamicPorts": [port]}
    mode = "cni/" + "-".join(each for each in tier.networks if each in NETWORKS)
    check = {"Type": "http", "Path": "/health", "Interval": second, "Timeout": second}
    task = {
        "Name": tier.name,
        "Driver": "docker",
        "Config": {"image": IMAGE},
        "Env": {"TIER": tier.name, "CALLS": " ".join(each for each in tier.calls if each != CACHE.name)},
        "KillSignal": "SIGKILL",
        "LogConfig": {"Disabled": True},
    }
    return {
        "Name": tier.name,
        "Constraints": [{"LTarget": "${node.unique.name}", "Operand": "=", "RTarget": tier.host}],
        "Networks": [{"Mode": mode, "CNI": {"Args": {"SWARMNET_ALIASES": tier.name}}, **ports}],
        "Services": [{"Name": tier.name, "Provider": "nomad", "PortLabel": "http", "Checks": [check]}],
        "RestartPolicy": {"Delay": second},
        "Update": {"HealthCheck": "checks", "MinHealthyTime": second},
        "Tasks": [task],
    }


def test_nomad(swarm: Swarm, engines: dict[str, docker.Engine], image: Path, tmp_path: Path) -> None:
    def execute(tier: Tier, script: str) -> str:
        engine = engines[tier.host]
        return engine.docker("exec", engine.docker("ps", "-qf", f"name=^{tier.name}-"), "sh", "-c", script)

    def checks() -> list[str]:
        found = [nomad.get(f"client/allocation/{each['ID']}/checks") or {} for each in allocations]
        return [check["Status"] for each in found for check in each.values()]

    application = Application(swarm, Workers(swarm.lab), execute, answer="proxy api db")
    for networks in (*NETWORKS, " ".join(NETWORKS)):
        folders = f"--config-dir {FOLDER} --plugin-dir {FOLDER}"
        sh(swarm.lab, "w1", f"swarmnet network configure --runtime nomad {folders} {networks}")
    settings = {}
    for host, engine in engines.items():
        engine.docker("import", "--change", 'CMD ["sleep", "3600"]', str(image), "localhost/pause:1")
        settings[host] = f'endpoint = "{engine.url}"\ninfra_image = "localhost/pause:1"'
    nomad = Nomad(swarm.lab, tmp_path, "docker", settings)
    nomad.run("shop", [nomad_group(each) for each in (DB, API, PROXY)])
    eventually(
        lambda: (nomad.get("job/shop/deployment") or {}).get("Status") == "successful",
        "the deployment passes its HTTP checks",
    )
    application.check()
    allocations = nomad.get("job/shop/allocations")
    restarts = [(name, task["Restarts"]) for each in allocations for name, task in each["TaskStates"].items()]
    assert sorted(restarts) == [("api", 1), ("db", 0), ("proxy", 0)]
    eventually(lambda: checks() == ["success"] * 3, "the checks pass again")
    nomad("job stop -detach shop")
    application.check_removed()
    eventually(lambda: not any(e.docker("ps", "-aq") for e in engines.values()), "the containers are removed")
