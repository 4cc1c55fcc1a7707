"""Move a real Docker swarm to swarmnet with the commands of docs/migration.md, while clients write rows."""

import re
import time
from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager
from pathlib import Path
from textwrap import dedent

import pytest
from tests.migration import image
from tests.migration.hosts import DATABASE_HOSTS, MANAGER, NAMES, PORTS, Hosts, docker_swarm
from tests.migration.traffic import Client, Tap
from tests.support.timeouts import TIMEOUT_S
from tests.support.waiting import eventually

pytestmark = [pytest.mark.kernel, pytest.mark.migration, pytest.mark.timeout(3600)]

ROOT = Path(__file__).parents[2]
PAGE = re.sub(r"(?s)```.*?```", "", (ROOT / "docs/migration.md").read_text())
PLAN, IMPORT, OVER, BACK, OVER_AGAIN, MOVE_BLOG, LEAVE = map(dedent, re.findall(r"(?m)(?:^ {4}.*\n)+", PAGE))
MAX_OUTAGE_RATIO = 1.5
DOCKERS_REQID = 0xD0C4E3


class Move:
    """The steps of the test. Each begins and ends with both stacks serving."""

    def __init__(self, hosts: Hosts, clients: dict[str, Client], taps: dict[str, Tap]) -> None:
        self.hosts, self.clients, self.taps = hosts, clients, taps
        self.outages_s: list[tuple[str, str, float]] = []

    @contextmanager
    def step(self, name: str, *, interrupts: tuple[str, ...] = ()) -> Iterator[None]:
        """Check that the other stacks fail no request, and that nothing is lost or sent in plaintext."""
        began = time.monotonic()
        yield
        for stack, client in self.clients.items():
            client.wait_until_served()
            if stack in interrupts:
                self.outages_s.append((name, stack, client.outage_s(began)))
                print(f"{name}: {stack} was down for {self.outages_s[-1][-1]:.1f} s")
            else:
                assert client.failures(began) == [], name
            assert client.lost_rows() == set(), name
        assert [tap.plaintext for tap in self.taps.values()] == [0, 0], name
        print(f"{name}: passed after {time.monotonic() - began:.0f} s")

    def on_manager(self, script: str) -> str:
        print(said := self.hosts.sh(MANAGER, f"exec 2>&1\n{script}"))
        return said

    def scale_to_zero_and_back(self, stack: str) -> None:
        with self.step("Docker alone", interrupts=(stack,)):
            self.on_manager(f"docker service scale --detach {stack}_db=0 {stack}_web=0")
            states = f"docker stack ps --format '{{{{.CurrentState}}}}' {stack}"
            eventually(
                lambda: "Running" not in self.hosts.attempt(MANAGER, states).stdout, "the tasks have ended"
            )
            self.on_manager(f"docker service scale --detach {stack}_db=1 {stack}_web=2")

    def switch(self, name: str, script: str, stack: str, *, to_docker: bool = False) -> None:
        with self.step(name, interrupts=(stack,)):
            self.on_manager(script)
        self.check_encryption(stack, by_docker=to_docker)

    def check_encryption(self, stack: str, *, by_docker: bool) -> None:
        """Check that the stack's database gets ESP, under keys of the swarm that should run it."""
        host = DATABASE_HOSTS[stack]
        tap = self.taps[stack]
        before = tap.esp.copy()
        self.clients[stack].wait_until_served()
        states = re.findall(r"spi (0x\w+) reqid (\d+)", self.hosts.sh(host, "ip xfrm state"))
        used = {int(reqid) == DOCKERS_REQID for spi, reqid in states if int(spi, 16) in tap.esp - before}
        assert by_docker in used
        runs_in_docker = self.hosts.attempt(
            MANAGER, f"docker service ps -qf desired-state=running {stack}_db"
        )
        assert bool(runs_in_docker.stdout) == by_docker

    def state_of_docker(self, host: str) -> list[str]:
        """Return Docker's firewall rules and IPsec state."""
        rules = self.hosts.sh(host, "iptables-save | grep ^-A | grep -v swarmnet").splitlines()
        ipsec = self.hosts.sh(host, f"(ip xfrm state; ip xfrm policy) | grep 'reqid {DOCKERS_REQID}'")
        return [*rules, *sorted(ipsec.splitlines())]

    def databases(self) -> list[str]:
        """Return the inode and path of every database on any host."""
        places = "$(docker info -f '{{.DockerRootDir}}')/volumes /var/lib/swarmnet"
        script = f"find {places} -path '*/base/*' -prune -o -name PG_VERSION -printf '%i %p\\n'"
        return [line for host in NAMES for line in self.hosts.sh(host, script).splitlines()]

    def disturb_swarmnet(self) -> None:
        """With one stack in each swarm, restart the workers, rotate the keys and force a repair."""
        before = {host: self.state_of_docker(host) for host in NAMES}
        with self.step("restart of the workers, and key rotation"):
            for host in DATABASE_HOSTS.values():
                self.hosts.restart_worker(host)
            self.on_manager("swarmnet key rotate")
        with self.step("repair"):
            host = DATABASE_HOSTS["shop"]
            self.hosts.sh(host, "nft delete table inet swarmnet")
            eventually(lambda: "table inet swarmnet\n" in self.hosts.sh(host, "nft list tables") + "\n")
        assert {host: self.state_of_docker(host) for host in NAMES} == before
        self.check_both_are_encrypted()

    def restart_engine(self) -> None:
        """That stops the containers of both swarms on its host."""
        engine = self.hosts.engines[DATABASE_HOSTS["shop"]]
        with self.step("restart of an engine", interrupts=tuple(PORTS)):
            engine.stop()
            engine.start(TIMEOUT_S)
            for stack, swarm in (("shop", "swarmnet"), ("blog", "docker")):
                listing = f"{swarm} stack services --format '{{{{.Replicas}}}}' {stack} | sort"
                eventually(
                    lambda listing=listing: self.hosts.sh(MANAGER, listing).split() == ["1/1", "2/2"],
                    every_s=1,
                )
        self.check_both_are_encrypted()

    def check_both_are_encrypted(self) -> None:
        self.check_encryption("shop", by_docker=False)
        self.check_encryption("blog", by_docker=True)

    def dissolve_docker_swarm(self) -> None:
        with self.step("docker swarm leave"):
            for host in reversed(NAMES):
                self.hosts.sh(host, LEAVE)
            for host in NAMES:
                listing = "docker network ls --filter driver=swarmnet --format '{{.Name}}'"
                eventually(
                    lambda host=host, listing=listing: "shop_back" in self.hosts.sh(host, listing), every_s=1
                )
        for stack in PORTS:
            self.check_encryption(stack, by_docker=False)
        attached = f"docker run --rm --network shop_back {image.NAME} pg_isready -h db -t 30"
        assert "accepting connections" in self.hosts.sh(NAMES[-1], attached)


@pytest.fixture
def move(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Move]:
    folder = tmp_path_factory.mktemp("m")  # short, because the engines' sockets are beneath it
    with docker_swarm(folder, ROOT / "out/migration") as hosts, ExitStack() as ending:
        for stack in PORTS:
            hosts.deploy_in_docker(stack)
        taps = {stack: ending.enter_context(closing(Tap(hosts, at))) for stack, at in DATABASE_HOSTS.items()}
        clients = {stack: ending.enter_context(closing(Client(hosts, stack))) for stack in PORTS}
        for client in clients.values():
            client.wait_until_served()
        yield Move(hosts, clients, taps)


def test_stacks_move_over_and_back_and_dockers_swarm_is_dissolved(move: Move) -> None:
    databases = move.databases()
    assert len(databases) == len(PORTS)
    with move.step("start of swarmnet, and import"):
        move.hosts.start_swarmnet()
        move.on_manager(PLAN + IMPORT)
    for stack in PORTS:
        move.scale_to_zero_and_back(stack)
    move.switch("switch", OVER, "shop")
    move.disturb_swarmnet()
    move.switch("switch back", BACK, "shop", to_docker=True)
    move.switch("switch again", OVER_AGAIN, "shop")
    move.restart_engine()
    move.switch("switch", MOVE_BLOG, "blog")
    move.dissolve_docker_swarm()
    move.on_manager("swarmnet status --wait")
    assert move.databases() == databases

    in_docker = {stack: seconds for name, stack, seconds in move.outages_s if name == "Docker alone"}
    ratios = {(name, stack): s / in_docker[stack] for name, stack, s in move.outages_s if "switch" in name}
    for (name, stack), ratio in ratios.items():
        print(f"{name} of {stack}: {ratio:.2f} times Docker's {in_docker[stack]:.1f} s")
    assert max(ratios.values()) <= MAX_OUTAGE_RATIO
