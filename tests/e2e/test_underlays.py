"""The README's quick start on each layout of the lab. test_readme.py covers the flat one."""

import re
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from functools import partial
from pathlib import Path

import pytest
from tests.e2e.labs import Swarm, address, run_cli_on
from tests.support import registries
from tests.support.waiting import eventually

from swarmnet.host.registry import settings
from swarmnet.lab import running

README = Path(__file__).parents[2] / "README.md"
HOSTS = ("m1", "w1")
MIRROR = "127.0.0.1:5000"


class QuickStart(Swarm):
    """Two hosts, of which m1 runs both daemons. Only `swarm` commands get a process, to save time."""

    def follow(self, *, mtu: int, encrypted: bool = True, join_by: str = "") -> None:
        """Run the commands, and check that the tasks get `mtu` and can use all of it across hosts."""
        block = README.read_text().partition("## Quick start\n\n")[2].partition("\n\n")[0]
        init, _, network, service, *others, status = re.findall(r"swarmnet ([^#\n]+)", block)
        if not encrypted:
            network = network.replace("--opt encrypted", "")
            others = [each for each in others if not each.startswith(("key", "encryption"))]

        join, printed = re.findall(r"(swarmnet swarm join .*) (\S+)", self.shell("m1", f"swarmnet {init}"))[0]
        self.shell("w1", f"{join} {join_by or printed}")
        self.wait(lambda: [row["Status"] for row in self.rows("node ls")] == ["Ready"] * 3, "nodes are ready")
        self.shorten_retire_grace()
        self.ask(network)
        self.ask(service)
        self._check_traffic(mtu)
        for command in others:
            self.ask(command)
        self._check_traffic(mtu)
        self.wait(lambda: run_cli_on(self.lab, "m1", status).status == 0, "the swarm is healthy")

    def _check_traffic(self, mtu: int) -> None:
        tasks = {task["Node"]: task for task in self.running_tasks("web")}

        def connects(client: str, server: str) -> bool:
            peer = address(tasks[server])
            script = f"""
                ip link show eth0 | grep 'mtu {mtu} '
                ping -c 1 -W 1 -M do -s {mtu - 28} {peer}
                timeout 5 busybox wget -Y off -qO- http://{peer}/
            """
            return self.in_task(tasks[client], ["sh", "-ec", script]).returncode == 0

        for client, server in (HOSTS, HOSTS[::-1]):
            self.wait(partial(connects, client, server), f"{client} reaches {server} with MTU {mtu}")

    def shell(self, host: str, command: str) -> str:
        ran = self.lab.run(host, ["sh", "-ec", command])
        assert ran.returncode == 0, ran.stdout + ran.stderr
        return ran.stdout

    def status(self) -> str:
        return run_cli_on(self.lab, "m1", "status").out

    def wait(self, condition: Callable[[], object], what: str) -> None:
        try:
            eventually(condition, what)
        except AssertionError as error:
            error.add_note(self.status())
            for log in sorted(self.lab.logs.glob("*.log")):  # user-mode-linux does not keep them
                error.add_note(f"{log.name}:\n{log.read_text()[-3000:]}")
            raise


Start = Callable[[str], QuickStart]


@pytest.fixture
def start(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Start]:
    """Yield a function that starts a layout's daemons, and a stand-in for Docker Hub on each host."""
    for variable in (settings.MIRROR, settings.ALLOWED, settings.INSECURE):
        monkeypatch.setenv(variable, MIRROR)

    def start_lab(layout: str) -> QuickStart:
        lab = stack.enter_context(
            running(managers=1, workers=1, with_worker=True, join=False, layout=layout, logs=tmp_path)
        )
        for host in HOSTS:
            registries.add_web_server(tmp_path / host)
            stack.enter_context(registries.serving(tmp_path / host, MIRROR, partial(lab.popen, host)))
        return QuickStart(lab)

    with ExitStack() as stack:
        yield start_lab


@pytest.mark.kernel
def test_blocked_esp_falls_back_to_udp(start: Start) -> None:
    swarm = start("no-esp")
    swarm.follow(mtu=1408)
    swarm.wait(lambda: "is sent in UDP port 4500" in swarm.status(), "status names the fallback")


@pytest.mark.kernel
def test_public_address_is_enough_behind_nat(start: Start) -> None:
    start("nat").follow(mtu=1416)


@pytest.mark.kernel
def test_all_tasks_get_the_mtu_of_the_narrowest_host(start: Start) -> None:
    start("mixed-mtu").follow(mtu=1316)


@pytest.mark.kernel
def test_ipv6_only_hosts_need_no_options(start: Start) -> None:
    start("ipv6").follow(mtu=1396)


def test_joining_by_the_private_address_keeps_tasks_off_the_public_network(start: Start) -> None:
    swarm = start("two-interfaces")
    rule = "type filter hook prerouting priority -500; iifname eth1 udp dport 4789 drop;"
    for host in HOSTS:
        swarm.shell(host, f"nft 'table ip provider {{ chain public {{ {rule} }}; }}'")
    swarm.follow(mtu=1450, encrypted=False, join_by="10.133.0.11:2378")
