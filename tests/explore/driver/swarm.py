"""The real swarm of an episode: commands, and waiting until it runs the tasks that the model expects."""

import shutil
import socket
import time
from collections.abc import Iterable, Iterator
from contextlib import ExitStack, suppress
from dataclasses import dataclass, field
from math import inf
from pathlib import Path
from typing import Final

from tests.e2e.cli import Result, run_cli
from tests.explore.driver.containers import Containers
from tests.explore.driver.docker import Docker
from tests.explore.driver.failure import Stuck
from tests.explore.driver.journal import Journal
from tests.explore.driver.prober import Probe, Prober, inside
from tests.explore.driver.stores import Stores
from tests.explore.driver.traffic import Connection
from tests.explore.model.names import Lookup
from tests.explore.model.slots import Run
from tests.explore.model.state import (
    ENGINE_HOST,
    OUTSIDE,
    OUTSIDE_ADDRESS,
    SWARM_PORT,
    TARGET_PORTS,
    Endpoint,
    Model,
    Placement,
    host_address,
)

from swarmnet.api.v1 import control_pb2 as control
from swarmnet.api.v1 import types_pb2 as types
from swarmnet.client.blocking import BlockingClient
from swarmnet.core.errors import SwarmnetError
from swarmnet.lab import Lab

_SETTLE_S: Final = 90.0
_POLL_S: Final = 0.3
_RUNNING: Final = types.TASK_STATE_RUNNING
_COMPLETE: Final = (types.UPDATE_STATE_COMPLETED, types.UPDATE_STATE_ROLLBACK_COMPLETED, 0)


@dataclass(frozen=True)
class _Listing:
    """The managers' state."""

    nodes: dict[str, types.Node]
    networks: dict[str, str]
    services: list[types.Service]
    jobs: list[control.ServiceView]
    tasks: list[types.Task]


@dataclass
class SickDisk:
    """The course of a disk's fault."""

    since: float
    descriptor: int
    """A file on the disk. Without a volume, a task of the image `host` has no other on which to block."""
    named_at: float = inf
    residents: list[Run] = field(default_factory=list)
    """The host's processes that no command had touched when `status` named the fault."""
    ballast: list[str] = field(default_factory=list)
    """The configs that fill a manager's Raft log."""
    upkeep: ExitStack = field(default_factory=ExitStack)
    """Keeps a full disk full until it is closed."""


class Swarm:
    def __init__(self, lab: Lab, model: Model) -> None:
        self.lab = lab
        self.model = model
        """The state before the action that is being performed."""
        self.placement = Placement()
        """The placement at the last check."""
        self.shared_epochs: dict[str, int] = {}
        """The epoch that all holders of a scope had at the last check, if it was not rotating."""
        self.program = Path(__file__).with_name("server.py").read_text()
        self.server = ["/usr/bin/python3", "-ISc", self.program, *map(str, TARGET_PORTS)]
        self.journal = Journal(lab.run_dir(OUTSIDE) / "journal")
        self.stores = Stores(lab, model.setup)
        self.containers = Containers(lab, self.server)
        self.docker: Docker
        """Set only in a lab with an engine."""
        self.retired_tokens: set[str] = set()
        """The join tokens from before each root rotation."""
        self.sick_disk: SickDisk
        """Set by `disk break`."""
        self.filler: tuple[str, range] | None = None
        """The namespace and the entries of `table fill`."""
        self.held: list[Connection] = []
        """The connections of `connections hold`."""
        self.hung: dict[str, float] = {}
        """When each task was made to hang."""
        self._in_docker: list[Endpoint | str] = []
        self._crashed: dict[str, float] = {}
        """When each task or container was last made to crash."""
        self._clients = self.new_clients(timeout_s=self.limit_s(_SETTLE_S))

    def limit_s(self, seconds: float) -> float:
        return seconds * self.model.setup.slowness

    def new_clients(self, timeout_s: float) -> dict[str, BlockingClient]:
        return {
            host: BlockingClient([f"unix:{self.lab.run_dir(host)}/manager.sock"], timeout_s=timeout_s)
            for host in self.model.setup.manager_hosts
        }

    @property
    def api(self) -> BlockingClient:
        return self._clients[self.model.serving_manager()]

    def attempt(self, *words: str, on: str = "") -> Result:
        """Run `swarmnet` on a host, by default on a manager that has the quorum."""
        return run_cli(
            words, run_dir=str(self.lab.run_dir(on or self.model.serving_manager())), context="default"
        )

    def attempt_remotely(self, credentials: str, *words: str) -> Result:
        """Run `swarmnet` with the client certificate in that folder."""
        files = {"cacert": "ca.pem", "cert": "cert.pem", "key": "key.pem"}
        host = f"{self.model.address(self.model.serving_manager())}:{SWARM_PORT}"
        return run_cli(words, host=host, **{key: f"{credentials}/{each}" for key, each in files.items()})

    def command(self, *words: str, on: str = "") -> str:
        """Run a command that the manual accepts, and return its output."""
        return self._succeed(*words, on=on).out

    def transcript(self, *words: str) -> str:
        """Run a command that the manual accepts, and return its output and its warnings."""
        result = self._succeed(*words)
        return result.out + result.err

    def _succeed(self, *words: str, on: str = "") -> Result:
        self._await_leader()
        result = self.attempt(*words, on=on)
        if result.status:
            raise Stuck("commands_succeed", f"swarmnet {' '.join(words[:2])}: {result.err.strip()}")
        return result

    def shell(self, host: str, script: str) -> str:
        done = self.lab.run(host, ["sh", "-ec", script])
        assert done.returncode == 0, done.stderr
        return done.stdout

    def state_folder(self, host: str) -> Path:
        return Path(f"/proc/{self.lab.host(host).pid}/root/var/lib/swarmnet")

    def erase_state(self, host: str, daemon: str) -> None:
        shutil.rmtree(self.state_folder(host) / daemon)

    def crash(self, task: Endpoint) -> None:
        with suppress(OSError), inside(task.namespace), socket.socket(type=socket.SOCK_DGRAM) as sock:
            sock.sendto(b"crash", ("127.0.0.1", TARGET_PORTS[0]))  # fails if the task has ended already
            self._crashed[task.id] = time.monotonic()

    def hang(self, task: Endpoint) -> None:
        self.journal.send_file(task.id, self.sick_disk.descriptor)
        self.hung[task.id] = time.monotonic()
        with inside(task.namespace), socket.socket(type=socket.SOCK_DGRAM) as sock:
            sock.sendto(b"hang", ("127.0.0.1", TARGET_PORTS[0]))
        self.journal.mark_sick(task.id)  # the kernel would still accept the check's connections

    def repeat_lookups(self, lookups: list[Lookup], count: int) -> int:
        """Make each lookup `count` times, and return the number of answers."""
        prober, answers = Prober(), 0
        for _ in range(count // 20):
            probes = prober.exchange(Probe(each, self.limit_s(1)) for each in lookups * 20)
            if not (answered := sum(bool(each.reply) for each in probes)):
                break  # the tasks have ended, or their workers are away
            answers += answered
        return answers

    def settle(self) -> Placement:
        """Wait until each service runs the tasks that the model expects, and return their placement."""
        deadline = time.monotonic() + self.limit_s(_SETTLE_S)
        while unsettled := list(self._unsettled(listing := self._list())):
            if time.monotonic() > deadline:
                raise Stuck("swarm_settles", "; ".join(unsettled))
            time.sleep(_POLL_S)
        return self._placement(listing)

    def locate(self, only: set[str] | None = None) -> Placement:
        """Return the placement of the model's services at once, whatever else the swarm runs."""
        listing = self._list()
        listing.tasks[:] = [each for each in listing.tasks if only is None or each.meta.id in only]
        return self._placement(listing)

    def _await_leader(self) -> None:
        deadline = time.monotonic() + self.limit_s(_SETTLE_S)
        while True:
            try:
                self.api.ListNetworks(control.ListRequest())
            except SwarmnetError as error:
                if time.monotonic() > deadline:
                    raise Stuck("commands_succeed", f"the managers do not answer: {error}") from None
                time.sleep(_POLL_S)
            else:
                return

    def _list(self) -> _Listing:
        self._await_leader()
        if self.model.setup.engine and not self.model.drained.get(ENGINE_HOST):
            self._in_docker = list(self.docker.inspect(self.model))
        views = self.api.ListServices(control.ListRequest()).services
        return _Listing(
            {each.node.meta.id: each.node for each in self.api.ListNodes(control.ListNodesRequest()).nodes},
            {each.meta.id: each.name for each in self.api.ListNetworks(control.ListRequest()).networks},
            [each.service for each in views if each.service.spec.name not in self.model.jobs],
            [each for each in views if each.service.spec.name in self.model.jobs],
            [each for each in self.api.ListTasks(control.ListTasksRequest()).tasks if each.state <= _RUNNING],
        )

    def _unsettled(self, listing: _Listing) -> Iterator[str]:
        for node in listing.nodes.values():
            is_stopped = node.role == types.ROLE_MANAGER and node.hostname in self.model.stopped_managers()
            if node.state != types.NODE_STATE_READY and not is_stopped:
                yield f"{node.hostname} is not ready"
        restarted = {e.task for e in self.journal.alive() if e.started > self._crashed.get(e.task, inf)}
        crashed = self._crashed.keys() - restarted
        for task in listing.tasks:
            if not task.state == task.desired_state == _RUNNING or task.meta.id in crashed:
                states = map(types.TaskState.Name, (task.state, task.desired_state))
                yield "{}.{} is {}, to be {}: {}".format(task.spec.name, task.slot, *states, task.message)
            elif task.unreachable or task.stand_in:
                yield f"{task.spec.name}.{task.slot} is still unreachable, or stands in for such a task"
        yield from self._wrong_processes(listing)
        for view in listing.jobs:
            yield from (f"{view.service.spec.name} {each}" for each in self._job_lacks(view, listing))
        for each in self._in_docker if ENGINE_HOST in self.model.with_keys() else ():
            if isinstance(each, str) or each.id in self._crashed:
                yield f"{each} has not restarted"
        for service in listing.services:
            yield from (f"{service.spec.name} {each}" for each in self._lacks(service, listing))
        leased = {
            e.address.split("/")[0] for task in listing.tasks if not task.service_id for e in task.attachments
        }
        if leased != {each[0] for container in self._connected() for each in container.addresses.values()}:
            yield f"containers have the leases {sorted(leased)}"

    def _wrong_processes(self, listing: _Listing) -> Iterator[str]:
        listed = {each.meta.id for each in listing.tasks if each.spec.name in self.model.workloads}
        alive = {each.task: each for each in self.journal.alive()}
        yield from (f"{alive[each]} still runs" for each in alive.keys() - listed)
        yield from (f"task {each} has no process" for each in listed - alive.keys())

    def _job_lacks(self, view: control.ServiceView, listing: _Listing) -> Iterator[str]:
        name = view.service.spec.name
        job, is_finished = self.model.jobs[name], name in self.model.finished
        runs = self.journal.runs() if is_finished else self.journal.alive()
        slots = {each.slot.number for each in runs if each.slot.serial == job.serial}
        wanted, running = self.model.task_count(job), sum(each.spec.name == name for each in listing.tasks)
        if job.replicas is None:
            slots &= {id_ for id_, each in listing.nodes.items() if each.hostname in self.model.eligible(job)}
        if len(slots) != wanted:
            yield f"has processes for {len(slots)} of {wanted} slots"
        if (running or view.completed < wanted) if is_finished else (running != wanted or view.completed):
            yield f"has {running} running and {view.completed} completed tasks"

    def _lacks(self, service: types.Service, listing: _Listing) -> Iterator[str]:
        tasks = [each for each in listing.tasks if each.service_id == service.meta.id]
        hosts = [
            listing.nodes[each.node_id].hostname if each.node_id in listing.nodes else "" for each in tasks
        ]
        if service.update_status.state not in _COMPLETE:
            yield f"is in an update: {service.update_status.message}"
        if (expected := self.model.services.get(service.spec.name)) is None:
            if service.spec.name != "ingress" or sorted(hosts) != self.model.with_keys():
                yield f"runs on {hosts}"
        elif len(tasks) != self.model.task_count(expected) or set(hosts) - set(self.model.eligible(expected)):
            yield f"runs on {hosts}"
        elif any(each.spec_version != service.spec_version for each in tasks):
            yield "has tasks of an old version"
        elif any(
            set(self._addresses(each.attachments, listing)) - {"ingress"} != set(expected.networks)
            for each in tasks
        ):
            yield "has tasks on other networks"

    def _connected(self) -> list[Endpoint]:
        in_docker = [each for each in self._in_docker if isinstance(each, Endpoint)]
        return [
            each for each in (*self.containers.endpoints(), *in_docker) if each.host in self.model.with_keys()
        ]

    def _addresses(
        self, items: Iterable[types.Attachment | types.VirtualAddress], listing: _Listing
    ) -> dict[str, list[str]]:
        return {
            listing.networks.get(each.network_id, ""): list(
                dict.fromkeys(one.split("/")[0] for one in (each.address, each.address_v6) if one)
            )
            for each in items
        }

    def _placement(self, listing: _Listing) -> Placement:
        tasks = []
        for task in (
            each for each in listing.tasks if each.service_id and each.spec.name in self.model.services
        ):
            host, service, id_ = listing.nodes[task.node_id].hostname, task.spec.name, task.meta.id
            addresses = self._addresses(task.attachments, listing)
            in_order = {each: addresses[each] for each in self.model.services[service].networks}
            namespace = self.sandbox(host, id_)
            name, ingress = f"{service}.{task.slot or task.node_id}", tuple(addresses.get("ingress", ()))
            tasks.append(Endpoint(id_, name, service, host, in_order, namespace, ingress))
        virtual_ips = {e.spec.name: self._addresses(e.virtual_addresses, listing) for e in listing.services}
        clients = [
            (OUTSIDE, OUTSIDE_ADDRESS, self._namespace(OUTSIDE)),
            ("bridge", "10.133.0.1", "/proc/1/ns/net"),
            ("w1", host_address("w1"), self._namespace("w1")),
        ]
        hosts = tuple(
            Endpoint(name, name, "", name, {"": [address]}, path) for name, address, path in clients
        )
        return Placement((*sorted(tasks, key=str), *self._connected()), virtual_ips, hosts)

    def sandbox(self, host: str, task: str) -> str:
        return self._namespace(host, f"/run/swarmnet/netns/t-{task[:12]}")

    def _namespace(self, host: str, path: str = "") -> str:
        return self.lab.network_namespace(self.lab.host(host), path)
