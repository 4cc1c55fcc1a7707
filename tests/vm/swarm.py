"""A swarm on two VMs, set up by the README's commands: a manager and a worker on vm1, a worker on vm2."""

import re
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import TypeVar

from tests.vm.machine import TIMEOUT_S, Machine
from tests.vm.wire import Wire

T = TypeVar("T")

HERE = Path(__file__).parent
NETWORK = "my-multi-host-network"
MIRROR = "127.0.0.1:5000"
MARKER = b"PLAINTXT"
"""The payload of every ping between tasks."""


def readme_commands(heading: str) -> list[str]:
    """Return the commands of the first code block under a heading of the README, without their comments."""
    section = (HERE.parents[1] / "README.md").read_text().split(f"\n## {heading}\n")[1]
    block = re.search(r"(?:^    .*\n)+", section, re.MULTILINE)[0].replace("\\\n", " ")
    return [command for line in block.splitlines() if (command := " ".join(line.split("#")[0].split()))]


@dataclass(frozen=True)
class Probe:
    """The task of the service `probe` on one VM, and its address on the encrypted network."""

    vm: Machine
    pid: int
    address: str

    def inside(self, command: str) -> str:
        """Return a command line that runs `command` with the task's network and resolver."""
        return f"nsenter --target {self.pid} --net --mount {command}"

    def ping(self, other: Probe, options: str) -> str:
        return f"nsenter --target {self.pid} --net ping -n -p {MARKER.hex()} {options} {other.address}"

    def echo_requests(self) -> int:
        """Return how many ICMP echo requests the task has received."""
        names, values = self.vm.run(f"grep ^Icmp: /proc/{self.pid}/net/snmp").splitlines()
        return int(dict(zip(names.split(), values.split(), strict=True))["InEchos"])


class Swarm:
    def __init__(self, vm1: Machine, vm2: Machine, wire: Wire) -> None:
        self.vm1, self.vm2, self.wire = vm1, vm2, wire
        self.vms = vm1, vm2
        self._subnet = ""

    def on_both(self, step: Callable[[Machine], T]) -> list[T]:
        with ThreadPoolExecutor() as pool:
            return list(pool.map(step, self.vms))

    def start_mirrors(self) -> None:
        """Replace Docker Hub, which the VMs cannot reach, with a registry on each of them."""
        for vm in self.vms:
            vm.write("/etc/default/swarmnet", f"SWARMNET_REGISTRY_MIRROR={MIRROR}\n")
            vm.run("systemd-run /packages/registry/docker-registry serve /packages/registry/config.yml")
        self.on_both(lambda vm: vm.until(f"curl -fs http://{MIRROR}/v2/"))

    def install(self) -> None:
        """Follow the README's "Install". The workers use nftables alone on vm1, and also iptables on vm2."""
        build, install, start_manager, start_worker = readme_commands("Install")
        assert build == "make package", "`make test-vm` has run this command's script"
        self.vm1.run("dpkg --remove iptables")
        # One sync at the end is much cheaper than dpkg's for each file.
        self.on_both(lambda vm: vm.write("/etc/dpkg/dpkg.cfg.d/no-sync", "force-unsafe-io\n"))
        self.on_both(lambda vm: vm.run(f"{install}; sync"))
        self.vm1.run(start_manager)
        self.on_both(lambda vm: vm.run(start_worker))

    def form(self) -> None:
        """Follow the README's "Quick start" until both hosts have joined."""
        init, join, *_ = readme_commands("Quick start")
        join = join.replace("SWMTKN-1-…", re.search(r"SWMTKN-\S+", self.vm1.run(init))[0])
        # The manual's advice for slow hosts. The tests also freeze workers for longer than the default 15 s.
        self.vm1.run("swarmnet swarm update --dispatcher-heartbeat 30s")
        self.vm2.run(join)

    def run_quick_start(self) -> None:
        """Follow the rest of the README's "Quick start"."""
        _, _, *others = readme_commands("Quick start")
        for command in others:
            self.vm1.run(command)

    def start_probes(self) -> None:
        for vm in self.vms:
            vm.run("install -d -m 777 /srv/probe")
            for program in ("probe.py", "hog.py", "requests_task.py"):
                vm.write(f"/srv/probe/{program}", (HERE / program).read_text())
        self.vm1.run(
            f"swarmnet service create --quiet --name probe --mode global --network {NETWORK} "
            "--publish 8080:8000 --stop-signal SIGUSR1 --stop-grace-period 60s "
            "--restart-condition on-failure --mount type=bind,source=/srv/probe,target=/srv/probe "
            "host python3 /srv/probe/probe.py"
        )
        subnets = self.vm1.run(f"swarmnet network inspect {NETWORK}")
        self._subnet = re.search(r'"Subnet": "(.*?)"', subnets)[1]

    def probes(self) -> tuple[Probe, Probe]:
        """Wait until the probes of both VMs run and serve each other, and return them."""
        deadline = time.monotonic() + TIMEOUT_S
        while time.monotonic() < deadline:  # after a boot, either probe may still be replaced
            first, second = self.on_both(self._probe)
            fetch = f"curl -fs -m 10 --retry 2 --retry-all-errors -o /dev/null http://{second.address}:8000/"
            if first.vm.attempt(first.inside(fetch)).status == 0:
                return first, second
        raise TimeoutError("the probe on vm1 gets no answer from the probe on vm2")

    def _probe(self, vm: Machine) -> Probe:
        pid, address = vm.until(
            "pid=$(pgrep -u nobody -xf 'python3 /srv/probe/probe.py'); echo $pid\n"
            f"nsenter --target $pid --net ip -o address show to {self._subnet} | grep -Po 'inet \\K[0-9.]+'"
        ).split()
        return Probe(vm, int(pid), address)

    def task_pids(self) -> list[str]:
        return self.on_both(lambda vm: vm.run("pgrep -u nobody python3; pgrep busybox || true"))

    def wait_until_healthy(self) -> None:
        self.vm1.until("swarmnet status --wait")

    @contextmanager
    def frozen_workers(self) -> Iterator[None]:
        """Suspend both workers, so that they repair nothing."""
        self.on_both(lambda vm: vm.run("systemctl service-watchdogs no"))
        self.on_both(lambda vm: vm.run("systemctl kill --kill-who main --signal STOP swarmnet-worker"))
        try:
            yield
        finally:
            self.on_both(lambda vm: vm.run("systemctl kill --kill-who main --signal CONT swarmnet-worker"))
            pinged = "systemctl show -P WatchdogTimestampMonotonic swarmnet-worker"
            self.on_both(lambda vm: vm.until(f"[ $({pinged}) != {vm.run(pinged)} ]"))
            self.on_both(lambda vm: vm.run("systemctl service-watchdogs yes"))
