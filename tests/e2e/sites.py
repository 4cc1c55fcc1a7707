"""Daemon processes that share one private network namespace, with the CLI connected to their sockets."""

import os
import signal
import subprocess
import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from typing import Final

from tests.e2e.cli import Result, run_cli
from tests.e2e.forked import Forked, fork_manager
from tests.support import waiting
from tests.support.timeouts import TIMEOUT_S

from swarmnet.api.v1 import control_pb2, local_pb2
from swarmnet.cli.connection.daemons import Daemon, Kind
from swarmnet.cli.connection.endpoint import Endpoint
from swarmnet.cli.connection.manager import Manager
from swarmnet.core.errors import SwarmnetError
from swarmnet.worker.network.overlay.namespaces import Namespaces
from swarmnet.worker.orchestrator.process import taskdir
from swarmnet.worker.orchestrator.process.taskdir import TaskDirectory

_FIRST_ADDRESS: Final = "addr add 10.9.9.254/24 dev br0"
"""An unused primary address: deleting a subnet's primary address would also delete the secondary ones."""


@dataclass
class Host:
    """One daemon with its own directories and IP address."""

    site: Site
    kind: Kind
    folder: Path
    address: str
    process: subprocess.Popen[bytes] | Forked | None = None
    finds_address: bool = False
    """If true, the daemon gets no address flags and uses the source address of the default route."""
    _manager: Manager | None = None

    @property
    def run_dir(self) -> Path:
        return self.folder / "run"

    @property
    def bootstrap(self) -> str:
        return f"{self.address}:2378"

    @property
    def metrics(self) -> str:
        """The metrics address, on a loopback IP address unique to this host."""
        return f"127.9.9.{self.address.rpartition('.')[2]}:9477"

    def start(self) -> None:
        """Start the daemon and wait until it responds."""
        arguments = [f"--state-dir={self.folder}/state", f"--run-dir={self.run_dir}"]
        arguments += [f"--metrics-addr={self.metrics}", *([] if self.finds_address else self._addresses())]
        if module := self.site.manager if self.kind == "manager" else "swarmnet.worker.main":
            command = [sys.executable, "-m", module, *arguments]
            with (self.folder / "log").open("ab") as log:
                self.process = subprocess.Popen(self.site.inside(command), stderr=log)
        else:
            self.process = fork_manager(arguments, self.folder / "log", self.site.namespace)
        eventually(lambda: self.daemon().call(lambda local: local.GetInfo, local_pb2.GetInfoRequest()))

    def _addresses(self) -> list[str]:
        """Return flags that bind the daemon to its own address, since all hosts share a network namespace."""
        own = [f"--advertise-addr={self.address}"]
        if self.kind == "worker":
            return [*own, f"--gossip-addr={self.address}:7946"]
        ports = [f"--listen-addr={self.address}:2377", f"--bootstrap-addr={self.bootstrap}"]
        return [*own, *ports, f"--raft-addr={self.address}:2374"]

    def daemon(self) -> Daemon:
        return Daemon(self.kind, Endpoint(path=str(self.run_dir / f"{self.kind}.sock")))

    def kill(self) -> None:
        if self.process is not None:
            self.process.send_signal(signal.SIGKILL)
            self.process.wait()
            self.process = None

    def end_tasks(self) -> None:
        """Kill a worker's tasks and remove their network namespaces, which both outlive the worker."""
        for task in taskdir.directories(self.folder / "state"):
            if task.is_alive():
                os.kill(task.status().pid, signal.SIGKILL)
                eventually(partial(has_ended, task))
        namespaces = Namespaces(self.run_dir / "netns")
        for name in namespaces.names():
            namespaces.remove(name)

    def swarmnet(self, *arguments: str) -> Result:
        """Run a CLI command for this host in the test process; Unix sockets cross network namespaces."""
        return run_cli(arguments, run_dir=str(self.run_dir))

    def ok(self, *arguments: str) -> str:
        """Run a CLI command, assert that it succeeds, and return its output."""
        result = self.swarmnet(*arguments)
        assert result.status == 0, result.err
        return result.out

    def create_network(self, name: str) -> None:
        """Create a network through the API, which is much faster than the CLI."""
        request = control_pb2.CreateNetworkRequest(name=name, driver="overlay", request_id=name)
        if self._manager is None:
            self._manager = Manager([Endpoint(path=str(self.run_dir / "manager.sock"))])
        self._manager.CreateNetwork(request)

    def versions(self) -> dict[str, int]:
        """Return the version of every object that an operator can change, by ID."""
        manager = Manager([Endpoint(path=str(self.run_dir / "manager.sock"))])
        networks = manager.ListNetworks(control_pb2.ListRequest()).networks
        services = manager.ListServices(control_pb2.ListRequest()).services
        nodes = manager.ListNodes(control_pb2.ListNodesRequest()).nodes
        tokens = manager.GetJoinTokens(control_pb2.GetJoinTokensRequest())
        manager.close()
        versions = {each.meta.id: each.meta.version for each in networks}
        versions |= {view.service.meta.id: view.service.meta.version for view in services}
        versions |= {view.node.meta.id: 0 for view in nodes}  # node versions change without an operator
        return versions | {tokens.worker: 0, tokens.manager: 0}


@dataclass
class Site:
    """A private network namespace with a bridge, and the hosts that run in it."""

    folder: Path
    holder: subprocess.Popen[bytes]
    hosts: list[Host] = field(default_factory=list)
    manager: str = ""
    """A module to run instead of swarmnet-manager."""
    neighbours: list[Site] = field(default_factory=list)

    @property
    def namespace(self) -> str:
        return f"/proc/{self.holder.pid}/ns/net"

    def inside(self, command: list[str]) -> list[str]:
        return ["nsenter", f"--net={self.namespace}", *command]

    def ip(self, line: str) -> None:
        subprocess.run(self.inside(["ip", *line.split()]), check=True)

    def host(self, kind: Kind) -> Host:
        """Start a new host that is not in a swarm."""
        number = len(self.hosts) + 1
        address = f"10.9.9.{number}"
        # Two workers in one namespace would keep undoing each other's links and firewall rules.
        has_worker = any(each.kind == "worker" for each in self.hosts)
        site = self._neighbour(f"to-h{number}") if kind == "worker" and has_worker else self
        site.ip(f"addr add {address}/24 dev br0")
        made = Host(site, kind, self.folder / f"h{number}", address)
        made.run_dir.mkdir(parents=True)
        self.hosts.append(made)
        made.start()
        return made

    def _neighbour(self, link: str) -> Site:
        """Return another namespace, whose br0 is a veth link to this site's bridge."""
        other = Site(self.folder, _new_namespace())
        self.neighbours.append(other)
        self.ip(f"link add {link} up master br0 type veth peer name br0 netns {other.holder.pid}")
        other.ip("link set lo up")
        other.ip("link set br0 up")
        return other

    def joined(self, kind: Kind, manager: Host) -> Host:
        """Start a new host, join it to the manager's swarm, and wait until all nodes are ready."""
        host = self.host(kind)
        host.ok(
            "swarm",
            "join",
            "--token",
            manager.ok("swarm", "join-token", "-q", kind).strip(),
            manager.bootstrap,
        )
        count = len(manager.ok("node", "ls", "-q").split())
        eventually(lambda: manager.ok("node", "ls", "--format", "{{.Status}}").split() == ["Ready"] * count)
        return host


@contextmanager
def new_site(folder: Path) -> Iterator[Site]:
    """Yield an empty network namespace for hosts. Kill their daemons and tasks on exit."""
    made = Site(folder, _new_namespace())
    try:
        for line in ("link set lo up", "link add br0 type bridge", "link set br0 up", _FIRST_ADDRESS):
            made.ip(line)
        yield made
    finally:
        for host in made.hosts:
            host.kill()
            host.end_tasks()
        for site in (made, *made.neighbours):
            site.holder.kill()
            site.holder.wait()


def _new_namespace() -> subprocess.Popen[bytes]:
    holder = subprocess.Popen(["unshare", "--net", "sleep", "infinity"])
    own = os.readlink("/proc/self/ns/net")
    eventually(lambda: os.readlink(f"/proc/{holder.pid}/ns/net") != own)
    return holder


def has_ended(task: TaskDirectory) -> bool:
    return not task.is_alive()


def eventually(condition: Callable[[], object], timeout_s: float = TIMEOUT_S) -> None:
    """Poll `condition` until it returns a true value, retrying on SwarmnetError until the timeout."""
    waiting.eventually(condition, timeout_s=timeout_s, ignoring=(SwarmnetError,))
