"""A swarm of Docker's daemons or of swarmnet's on bare lab hosts, driven by the same command lines.

m1 is the manager, and runs no task. The other hosts are workers. No host has a default route.
"""

import json
import resource
import shlex
import socket
import subprocess
import sys
import threading
import time
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any, ClassVar, Final

from bench.availability.stage import note
from bench.docker.hosts import LAB_NAME_FILE, MeteredHost
from bench.docker.images import write_image
from tests.engine.engine import Engine, host_of
from tests.support.waiting import eventually

from swarmnet.cli.lab import layouts
from swarmnet.cli.lab.daemons import Daemon
from swarmnet.cli.lab.instance import STATE_DIR, host_environment
from swarmnet.lab import Lab

IMAGE: Final = "base:1"
SLEEP: Final = ("sleep", "99999")
_TIMEOUT_S: Final = 600.0
_QUIET_S: Final = 1.5
_QUIET_CORES: Final = 0.08
_QUIET_CORES_PER_TASK: Final = 0.0005
"""An allowance for Docker's shims, which use CPU time while their containers are idle."""


@dataclass(slots=True)
class Cost:
    """The CPU seconds of m1, of w1 and of the command-line client, and the time that passed."""

    manager: float = 0
    worker: float = 0
    client: float = 0
    elapsed_s: float = 0

    @property
    def hosts(self) -> float:
        return self.manager + self.worker


def wait_until(condition: Callable[[], object], what: str, every_s: float = 0.2) -> None:
    eventually(condition, what, _TIMEOUT_S, every_s=every_s)
    note(what)


class Swarm(ABC):
    keeps_tasks: ClassVar[bool]
    """Whether tasks outlive a restart of their daemon."""
    init_options: ClassVar[str] = ""
    deploy_options: ClassVar[str] = ""

    def __init__(self, lab: Lab, programs: Path, *, smoke: bool) -> None:
        self.lab, self.programs, self.smoke = lab, programs, smoke
        self.hosts = {each.name: MeteredHost(lab, each.name) for each in lab.hosts}
        self.manager, self.worker = self.hosts["m1"], self.hosts["w1"]
        self._resolvers = lab.folder / "resolv.conf"
        self.shared = lab.folder / "shared"
        self.shared.mkdir()
        self.mount_shared = f"--mount type=bind,source={self.shared},target=/mnt"

    @abstractmethod
    def start(self, host: str) -> None:
        """Start the host's daemon, and wait until it answers."""

    @abstractmethod
    def stop(self, host: str) -> None:
        """Stop a worker's daemon, as `systemctl restart` does."""

    @abstractmethod
    def recover(self, host: str) -> None:
        """Make sure that a host can start tasks after a restart of its daemon."""

    @abstractmethod
    def client(self, host: str) -> list[str]:
        """Return the start of the client's command line."""

    def form(self) -> None:
        """Start the daemons, join the workers, and give them the image and the network `net`."""
        archive = self.lab.folder / "base.tar"
        self._resolvers.write_text(f"nameserver {_start_name_server(self.lab)}\n")
        write_image(archive, IMAGE)
        for name in self.hosts:
            self._mount_and_start(name)
        self.cli(f"swarm init {self.init_options}")
        token = self.cli("swarm join-token -q worker").strip()
        for name in list(self.hosts)[1:]:
            self.cli(f"swarm join --token {token} {self.lab.host('m1').address}", host=name)
            self.cli("image load -q -i", str(archive), host=name)
        self.cli("network create -d overlay net")
        note("the swarm has formed")

    def _mount_and_start(self, host: str) -> None:
        self._run(host, ["mount", "--bind", str(self._resolvers), "/etc/resolv.conf"])
        # A lab keeps swarmnet's state in memory, and Docker's is on disk.
        self._run(host, ["mount", "--bind", str(self.hosts[host].data), str(STATE_DIR)])
        self.start(host)

    def cli(self, line: str, *more: str, host: str = "m1") -> str:
        """Run the client on a host, but outside its cgroups, and return the output."""
        return self._run(host, [*self.client(host), *shlex.split(line), *more])

    def create(self, name: str, options: str = "", argv: Sequence[str] = SLEEP, image: str = IMAGE) -> None:
        # Docker runs a task as PID 1, which ignores SIGTERM unless it has a handler.
        self._create(name, f"--stop-signal SIGKILL {options}", [image, *argv])

    def create_python(self, name: str, options: str, script: str, *arguments: str) -> None:
        """Create a service on `net` that runs the file `script` with the host's Python."""
        options += f" --network net {self.mount_shared} --mount type=bind,source=/usr,target=/usr,readonly"
        argv = ["/usr/bin/python3", "-IS", "-c", Path(script).read_text(), *arguments]
        self._create(name, options, [IMAGE, *argv])

    def _create(self, name: str, options: str, words: Sequence[str]) -> None:
        self.cli(
            f"service create -d --no-resolve-image --endpoint-mode dnsrr --name {name} {options}", *words
        )

    def sleepers(self) -> set[str]:
        """Return the PIDs of w1's `sleep` tasks. Asking a daemon would add to its CPU time."""
        return self.worker.pids_of(SLEEP[0])

    def wait_for_sleepers(self, count: int) -> None:
        wait_until(lambda: len(self.sleepers()) == count, f"{count} tasks run")

    def observe(self, seconds: float) -> None:
        time.sleep(0.1 if self.smoke else seconds)

    def settle(self) -> None:
        """Wait until the work that follows a change has ended."""
        allowed_s = _QUIET_S * (_QUIET_CORES + _QUIET_CORES_PER_TASK * len(self.sleepers()))

        def is_quiet() -> bool:
            with self.measuring() as cost:
                self.observe(_QUIET_S)
            return max(cost.manager, cost.worker) < allowed_s

        wait_until(is_quiet, "the hosts are quiet")

    @contextmanager
    def measuring(self) -> Iterator[Cost]:
        """Yield a cost, and fill it when the block ends."""

        def read() -> tuple[float, ...]:
            children = resource.getrusage(resource.RUSAGE_CHILDREN)
            client_s = children.ru_utime + children.ru_stime
            return self.manager.cpu_s(), self.worker.cpu_s(), client_s, time.monotonic()

        cost, before = Cost(), read()
        yield cost
        used = (now - then for now, then in zip(read(), before, strict=True))
        cost.manager, cost.worker, cost.client, cost.elapsed_s = used

    @contextmanager
    def changing(self) -> Iterator[Cost]:
        """Measure a change from quiet hosts to quiet hosts."""
        self.settle()
        with self.measuring() as cost:
            yield cost
            self.settle()

    def _run(self, host: str, argv: Sequence[str]) -> str:
        done = self.lab.run(host, argv)
        if done.returncode:
            sys.exit(f"{shlex.join(argv[:3])} failed on {host}: {done.stderr}")
        return done.stdout


class SwarmnetSwarm(Swarm):
    keeps_tasks = True
    deploy_options = "--detach=true"

    def start(self, host: str) -> None:
        daemon = Daemon.on(self.lab, host, "manager" if host == "m1" else "worker")
        argv = self.hosts[host].metered([f"{self.programs}/swarmnet-{daemon.kind}"])
        daemon.last_start.write_text(json.dumps([argv, host_environment()]))
        daemon.start_as_before()
        daemon.wait_until_answering()

    def stop(self, host: str) -> None:
        self.lab.stop(host, keep_sockets=True)

    def recover(self, host: str) -> None:
        """Do nothing, because the daemon adopts its data path."""

    def client(self, host: str) -> list[str]:
        return [str(self.programs / "swarmnet")]


class DockerSwarm(Swarm):
    keeps_tasks = False  # swarm mode refuses --live-restore
    init_options = "--advertise-addr eth0 --availability drain"

    def __init__(self, lab: Lab, programs: Path, *, smoke: bool) -> None:
        super().__init__(lab, programs, smoke=smoke)
        (lab.logs / LAB_NAME_FILE).write_text(lab.folder.name)
        self._engines = {name: self._new_engine(host) for name, host in self.hosts.items()}

    def _new_engine(self, host: MeteredHost) -> Engine:
        def popen(argv: Sequence[str], **options: Any) -> subprocess.Popen[bytes]:
            argv = host.metered([*argv, f"--cgroup-parent=/{self.lab.folder.name}/{host.name}/docker"])
            # Otherwise each task first tries to pull its image.
            offline = {"DOCKER_SERVICE_PREFER_OFFLINE_IMAGE": "1"}
            return host_of(self.lab, host.name)(argv, env=offline, **options)

        (host.folder / "log").symlink_to(self.lab.logs / f"{host.name}.log")
        return Engine(host.folder, popen, live_restore=False)

    def start(self, host: str) -> None:
        self._engines[host].start(_TIMEOUT_S)

    def stop(self, host: str) -> None:
        self._engines[host].stop()

    def recover(self, host: str) -> None:
        """Reboot the host. A stopping daemon may leave its VXLAN device, and then no task can start there."""
        self.stop(host)
        self.lab.power_off(host)
        self.lab.boot(host)
        self.hosts[host].make_cgroups()
        self._mount_and_start(host)
        wait_until(lambda: self._has_session(host), f"{host} is back")

    def _has_session(self, host: str) -> bool:
        own = self.cli("info --format {{.Swarm.LocalNodeState}}", host=host)
        seen = self.cli("node inspect --format {{.Status.State}}", host)
        return (own.strip(), seen.strip()) == ("active", "ready")

    def client(self, host: str) -> list[str]:
        return ["docker", f"--host={self._engines[host].url}"]


def _start_name_server(lab: Lab) -> str:
    """Answer every query with NXDOMAIN on the lab's bridge, and return that address."""
    address, server = layouts.address(lab.layout, 1), socket.socket(type=socket.SOCK_DGRAM)
    server.bind((address, 53))

    def serve() -> None:
        while True:
            query, client = server.recvfrom(4096)
            server.sendto(query[:2] + b"\x81\x83" + query[4:], client)

    threading.Thread(target=serve, daemon=True).start()
    return address
