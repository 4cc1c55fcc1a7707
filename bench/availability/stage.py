"""The swarm of bench/availability, with its service and clients.

m1, w1, w2   run workers; m1 is also the leader
w1           has the client that uses the virtual IP
outside      has the client that uses w1's published port
"""

import json
import sys
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import replace
from datetime import UTC, datetime
from pathlib import Path
from typing import Final, NamedTuple

from bench.availability import app as availability_app
from bench.busy.neighbours import PERIOD_S, Neighbours, Traffic, build_programs
from tests.faults.hitless.swarm import Swarm, eventually

from swarmnet.api.v1 import control_pb2 as control
from swarmnet.api.v1 import types_pb2 as types
from swarmnet.api.v1.local_pb2 import GetInfoRequest
from swarmnet.api.v1.local_pb2_grpc import LocalStub
from swarmnet.cli.lab import cluster
from swarmnet.cli.lab.daemons import Daemon
from swarmnet.cli.lab.instance import DaemonKind, Kind, host_environment
from swarmnet.client.managers import blocking_channel
from swarmnet.lab import Lab

WORKERS: Final = ("m1", "w2", "w1")
CLIENTS: Final = ("virtual IP", "published port")
POOLS: Final = tuple(f"{client}, kept open" for client in CLIENTS)
_KINDS: Final[dict[str, Kind]] = {"m": "manager", "w": "worker", "o": "bare"}
_FOLDER: Final = Path("/run/availability")
_SWITCH: Final = _FOLDER / "on"
_POOL_SWITCH: Final = _FOLDER / "on.pool"
_CACHE_SWITCH: Final = _FOLDER / "on.cached"
_APP: Final = ("/usr/bin/python3", "-IS", "-c", Path(availability_app.__file__).read_text())
LISTENS: Final = f"grep -q ':{8000:04X} 00000000:0000' /proc/net/tcp"
_TIMEOUT_S: Final = 180.0
_AFTERMATH_S: Final = 2.0
_WARM_REQUESTS: Final = 20
_BUSY_TASKS: Final = {"w1": 60, "w2": 5, "m1": 5}
"""Most are beside the client, whose worker must withdraw a backend in time."""


class Request(NamedTuple):
    began_s: float
    took_s: float
    server: str
    error: str


Window = dict[str, list[Request]]
"""Each client's requests during one event. Their times count from its start."""


def count_failures(requests: Sequence[Request]) -> float:
    return sum(bool(each.error) for each in requests)


def host_names(managers: int) -> list[str]:
    return [*(f"m{number + 1}" for number in range(managers)), "w1", "w2", "outside"]


def note(text: str) -> None:
    print(f"{datetime.now(UTC):%T.%f} {text}", file=sys.stderr, flush=True)


def wait_until(condition: Callable[[], object], what: str) -> None:
    eventually(condition, what, _TIMEOUT_S)
    note(what)


class RequestLog:
    def __init__(self, file: Path) -> None:
        file.touch()
        file.chmod(0o666)  # tasks of the host image do not run as root
        self._file = file.open()
        self._rest = ""
        self._ordered: list[Request] = []
        self._ahead: dict[int, Request] = {}
        self._next = 0

    def since(self, start_s: float) -> list[Request]:
        """Return the requests from `start_s` on, up to the first that is still under way."""
        *lines, self._rest = (self._rest + self._file.read()).split("\n")
        for line in lines:
            if line == availability_app.STARTED:
                self._start_over()
                continue
            number, *fields = json.loads(line)
            self._ahead[number] = Request(*fields)
            while self._next in self._ahead:
                self._ordered.append(self._ahead.pop(self._next))
                self._next += 1
        return [each for each in self._ordered if each.began_s >= start_s]

    def _start_over(self) -> None:
        """Follow a new client process. The loss of its predecessor counts as a failed request."""
        self._ordered += sorted(self._ahead.values())
        if self._ordered:
            self._ordered.append(Request(self._ordered[-1].began_s, 0, "", "the client was replaced"))
        self._ahead, self._next = {}, 0


class Stage:
    def __init__(self, bare: Lab, programs: Path, *, smoke: bool) -> None:
        """Take over a lab of bare hosts, on which the daemons in the directory `programs` are to run."""
        self.lab = replace(bare, hosts=tuple(replace(each, kind=_KINDS[each.name[0]]) for each in bare.hosts))
        self.programs = programs
        self.smoke = smoke
        self.daemons: list[tuple[str, DaemonKind]] = [
            *((host.name, "manager") for host in self.lab.of_kind("manager")),
            *((host, "worker") for host in WORKERS),
        ]
        self.swarm = Swarm(self.lab)
        self.entries = 0
        """The conntrack entries of busy hosts when the last event began."""
        self._neighbours: Neighbours | None = None
        _FOLDER.mkdir()
        self._clients = {client: RequestLog(_FOLDER / client) for client in CLIENTS}
        self._pools = {
            pool: RequestLog(_FOLDER / f"{client}.pool") for pool, client in zip(POOLS, CLIENTS, strict=True)
        }

    @property
    def _logs(self) -> dict[str, RequestLog]:
        return self._clients | (self._pools if _POOL_SWITCH.exists() else {})

    def build(self, *, encrypted: bool) -> None:
        """Start the daemons, form the swarm, and start the clients. They all end with the lab."""
        for host, kind in self.daemons:
            self.start(host, kind)
        cluster.form(self.lab, self.daemons, join=True, with_worker=False, report=note)
        token = self._swarmnet("swarm join-token -q worker").strip()
        self._swarmnet(f"swarm join --token {token} {self.lab.host('m1').address}")
        self.wait_for_nodes()
        if not encrypted:
            self._swarmnet("network create --ingress --opt encrypted=false ingress")
        self._swarmnet(f"network create {'--opt encrypted' * encrypted} net")
        inside, outside = CLIENTS
        self._swarmnet(
            "service create -d --name client --network net --constraint node.hostname==w1"
            f" --mount type=bind,source={_FOLDER},target=/mnt host",
            *(*_APP, "client", "web", "8000", f"/mnt/{_SWITCH.name}", f"/mnt/{inside}"),
        )
        wait_until(lambda: self.swarm.running("client"), "the client runs")
        self.lab.popen("outside", [*_APP, "client", "w1", "8080", str(_SWITCH), str(_FOLDER / outside)])

    def make_busy(self, traffic: Traffic) -> None:
        """Start applications on all workers. They stay, and each later event begins with filled tables."""
        build_programs(_FOLDER)
        tasks = dict.fromkeys(WORKERS, 1) if self.smoke else _BUSY_TASKS
        self._neighbours = Neighbours(self.lab, _FOLDER, tasks, traffic)
        self._neighbours.deploy(self._swarmnet)
        note("the busy tasks run")
        self._neighbours.work(1 if self.smoke else PERIOD_S)
        note("the hosts are busy")

    def start(self, host: str, kind: DaemonKind) -> Daemon:
        """Start a daemon from `programs`. `Lab.start` would run this release's."""
        daemon = Daemon.on(self.lab, host, kind)
        daemon.last_start.write_text(json.dumps([[f"{self.programs}/swarmnet-{kind}"], host_environment()]))
        daemon.start_as_before()
        return daemon

    @contextmanager
    def serving(
        self,
        hosts: Sequence[str],
        options: str,
        *,
        check: str = LISTENS,
        pools: bool = False,
        image: str = "host",
    ) -> Iterator[None]:
        """Run the service with one task for each entry of `hosts`, and the clients' requests.

        `check` is the health check. `pools` adds the clients that keep their connections open.
        """
        if self.swarm.leader() != "m1":
            self._swarmnet("raft transfer-leader m1")
            self.wait_for_nodes()
        others = [host for host in WORKERS if host not in hosts]
        self.set_availability(others, types.AVAILABILITY_PAUSE)
        self._swarmnet(
            f"service create -d --name web --network net --publish 8080:8000 {options}"
            " --env TASK={{.Task.ID}} --health-start-period 60s --health-start-interval 1s --health-cmd",
            *(check, image, *_APP, "server", "8000"),
        )
        wait_until(lambda: self.placement() == sorted(hosts), f"the service runs on {', '.join(hosts)}")
        self.set_availability(others, types.AVAILABILITY_ACTIVE)
        _SWITCH.touch()
        self.wait_for_answers(len(hosts))
        if pools:
            _POOL_SWITCH.touch()
            self.wait_for_answers(len(hosts))
        yield
        _POOL_SWITCH.unlink(missing_ok=True)
        _SWITCH.unlink()
        self._swarmnet("service rm web")

    @contextmanager
    def counting(self) -> Iterator[Window]:
        """Yield a window, and fill it once all requests of the block and its aftermath have ended."""
        if self._neighbours:
            self._neighbours.wait_until_busy()
            self.entries = self._neighbours.entries()
        window, start_s = Window(), time.monotonic()
        note("the event begins")
        yield window
        end_s = time.monotonic() + (0 if self.smoke else _AFTERMATH_S)
        wait_until(lambda: all(log.since(end_s) for log in self._logs.values()), "all requests have ended")
        for client, log in self._logs.items():
            window[client] = [each._replace(began_s=each.began_s - start_s) for each in log.since(start_s)]
            for each in window[client]:
                if each.error:
                    note(f"{client}: the request at {each.began_s:.1f} s failed: {each.error}")

    @contextmanager
    def without_lookups(self) -> Iterator[None]:
        """Make the clients keep the service's address, because only a running worker answers lookups."""
        _CACHE_SWITCH.touch()
        self.wait_for_answers(len(self.placement()))
        yield
        _CACHE_SWITCH.unlink()

    def update_image(self, image: str) -> None:
        """Update the service's only task, and wait until the clients reach its successor."""
        self._swarmnet(f"service update -q --update-monitor 1s --image {image} web")
        self.wait_for_answers(1)

    def replace_tasks(self) -> None:
        self._swarmnet("service update -q --update-monitor 1s --force web")

    def scale(self, replicas: int) -> None:
        self._swarmnet(f"service scale -d web={replicas}")
        wait_until(lambda: len(self.placement()) == replicas, f"the service has {replicas} tasks")

    def remove_image(self, image: str) -> None:
        self._swarmnet(f"image rm {image}")

    def observe(self, seconds: float) -> None:
        time.sleep(0.1 if self.smoke else seconds)

    def set_availability(self, hosts: Sequence[str], availability: types.Availability.ValueType) -> None:
        for node_id, node in self.workers().items():
            if node.hostname in hosts:
                self.swarm.call(
                    "UpdateNode", control.UpdateNodeRequest(ref=node_id, availability=availability)
                )

    def workers(self) -> dict[str, types.Node]:
        nodes = (view.node for view in self.swarm.nodes())
        return {node.meta.id: node for node in nodes if node.role == types.ROLE_WORKER}

    def placement(self) -> list[str]:
        """Return the host of each of the service's running tasks, sorted."""
        workers = self.workers()
        tasks = self.swarm.call("ListTasks", control.ListTasksRequest(services=["web"])).tasks
        return sorted(
            workers[each.node_id].hostname for each in tasks if each.state == types.TASK_STATE_RUNNING
        )

    def wait_for_answers(self, tasks: int) -> None:
        """Wait until each client's latest requests have all succeeded, and have reached that many tasks."""
        start_s = time.monotonic()

        def is_served(client: str) -> bool:
            servers = [each.server for each in self._logs[client].since(start_s)[-_WARM_REQUESTS:]]
            if client in POOLS:  # whose few connections need not reach every task
                return all(servers) and len(servers) >= availability_app.POOL_SIZE
            return all(servers) and len(set(servers)) == tasks

        wait_until(lambda: all(map(is_served, self._logs)), "the clients reach all tasks")

    def wait_for_nodes(self) -> None:
        def has_session(host: str) -> bool:
            with blocking_channel(f"unix:{self.lab.socket(host, 'worker')}", None) as channel:
                return bool(LocalStub(channel).GetInfo(GetInfoRequest(), timeout=_TIMEOUT_S).manager_id)

        def are_ready() -> bool:
            workers = (view for view in self.swarm.nodes() if view.node.role == types.ROLE_WORKER)
            have_reported = all(e.node.state == types.NODE_STATE_READY and not e.awaited for e in workers)
            return have_reported and self.swarm.all_managers_reachable()

        wait_until(lambda: all(map(has_session, WORKERS)) and are_ready(), "all nodes are ready")

    def _swarmnet(self, line: str, *more: str) -> str:
        done = self.lab.run("m1", [str(self.programs / "swarmnet"), *line.split(), *more])
        if done.returncode:
            sys.exit(f"swarmnet {' '.join(line.split()[:2])} failed: {done.stderr}")
        return done.stdout
