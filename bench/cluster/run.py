"""One run of bench/cluster, inside a lab whose daemons have not joined a swarm yet.

    python -m bench.cluster.run FIGURES_FILE plain|encrypted [--smoke]

Writes {case: [values]}. Times are as an operator sees them: from before the call until its response, or until
the first ping reply.
"""

import json
import subprocess
import sys
import time
from collections.abc import Callable, Sequence
from contextlib import ExitStack
from itertools import permutations
from pathlib import Path
from typing import Any, Final

import grpc

from swarmnet.api.v1 import control_pb2, local_pb2, types_pb2
from swarmnet.api.v1.control_pb2_grpc import ControlStub
from swarmnet.api.v1.local_pb2_grpc import LocalStub
from swarmnet.cli.lab.demo.pinger import Pinger
from swarmnet.lab import Host, Lab

NETWORK: Final = "bench"
NEW_SERVICE: Final = "service of 3 created until all reach each other"
STARTED: Final = "one more task, until it runs"
TIMEOUT_S: Final = 60.0
JOIN_PAUSE_S: Final = 1.0
"""The pause before each join, in which the effects of the previous join finish."""
IDLE_S: Final = 3.0
"""The idle time before memory use is read."""
STARTS: Final = 10

_PROMPT: Final = 'echo ready; read -r line; "$@"'
"""A shell that waits for a newline, so that the time to enter the host is not counted."""

Figures = dict[str, list[float]]


def timed(action: Callable[[], object]) -> float:
    started = time.monotonic()
    action()
    return time.monotonic() - started


class Cluster:
    def __init__(self, lab: Lab, *, smoke: bool) -> None:
        self.lab = lab
        self.smoke = smoke
        self.leader = lab.host("m1")
        self._controls: dict[Path, ControlStub] = {}
        self._hostnames: dict[str, str] = {}

    def pause(self, seconds: float) -> None:
        if not self.smoke:
            time.sleep(seconds)

    def local(self, host: Host) -> LocalStub:
        return LocalStub(grpc.insecure_channel(f"unix://{self.lab.socket(host)}"))

    def control(self, host: Host | None = None) -> ControlStub:
        """Return a stub for a manager. Its channel is reused, so that connecting is not timed."""
        if (socket := self.lab.socket(host or self.leader)) not in self._controls:
            self._controls[socket] = ControlStub(grpc.insecure_channel(f"unix://{socket}"))
        return self._controls[socket]

    def cli(self, host: str, *arguments: str) -> float:
        """Run a `swarmnet` command on a host, and return its duration in seconds."""
        pipes: dict[str, Any] = {
            "stdin": subprocess.PIPE,
            "stdout": subprocess.PIPE,
            "stderr": subprocess.STDOUT,
        }
        argv = ["sh", "-c", _PROMPT, "sh", "swarmnet", *arguments]
        with self.lab.popen(host, argv, text=True, **pipes) as shell:
            assert shell.stdout is not None
            shell.stdout.readline()
            started = time.monotonic()
            output, _ = shell.communicate("\n", timeout=TIMEOUT_S)
            taken = time.monotonic() - started
        if shell.returncode:
            sys.exit(f"{host}# swarmnet {' '.join(arguments)}\n{output}exit status {shell.returncode}")
        return taken

    def wait_for_tasks(self, service: str, count: int) -> list[types_pb2.Task]:
        """Wait until `count` tasks of the service are running, and return them in slot order."""
        control = self.control()
        watch = control.Watch(
            control_pb2.WatchRequest(kinds=[control_pb2.OBJECT_KIND_TASK]), timeout=TIMEOUT_S
        )
        watch.initial_metadata()
        while True:
            request = control_pb2.ListTasksRequest(services=[service])
            tasks = control.ListTasks(request, timeout=TIMEOUT_S).tasks
            up = [task for task in tasks if task.state == types_pb2.TASK_STATE_RUNNING]
            if len(up) >= count:
                watch.cancel()
                return sorted(up, key=lambda task: task.slot)
            next(watch)

    def reached(self, pairs: Sequence[tuple[types_pb2.Task, types_pb2.Task]]) -> float:
        """Wait until each pair's second task answers a ping from its first. Return the monotonic time."""
        with ExitStack() as pinging:
            pingers = [pinging.enter_context(self.pinger(*pair, 100)) for pair in pairs]
            deadline = time.monotonic() + TIMEOUT_S
            while not all(pinger.answered for pinger in pingers):
                if time.monotonic() > deadline:
                    sys.exit("timed out waiting for the tasks to reach each other")
                time.sleep(0.002)
            return time.monotonic()

    def pinger(self, client: types_pb2.Task, server: types_pb2.Task, rate_per_s: int) -> Pinger:
        if client.node_id not in self._hostnames:
            nodes = self.control().ListNodes(control_pb2.ListNodesRequest(), timeout=TIMEOUT_S).nodes
            self._hostnames = {view.node.meta.id: view.node.hostname for view in nodes}
        namespace = f"/run/swarmnet/netns/t-{client.meta.id[:12]}"
        file = self.lab.network_namespace(self.lab.host(self._hostnames[client.node_id]), namespace)
        return Pinger(file, server.attachments[0].address.split("/")[0], rate_per_s)


def form_swarm(cluster: Cluster, figures: Figures) -> None:
    cluster.local(cluster.leader).Init(local_pb2.InitRequest(), timeout=TIMEOUT_S)
    tokens = cluster.control().GetJoinTokens(control_pb2.GetJoinTokensRequest(), timeout=TIMEOUT_S)
    for name in ("m2", "m3"):
        join(cluster, name, tokens.manager, tokens.manager_address)
    joined = figures["worker joined, by the API"] = []
    for name in ("w1", "w2"):
        cluster.pause(JOIN_PAUSE_S)
        joined.append(timed(lambda: join(cluster, name, tokens.worker, tokens.manager_address)))  # noqa: B023
    cluster.pause(JOIN_PAUSE_S)
    line = ("swarm", "join", "--token", tokens.worker, tokens.manager_address)
    figures["worker joined, by the CLI"] = [cluster.cli("w3", *line)]


def join(cluster: Cluster, name: str, token: str, address: str) -> None:
    request = local_pb2.JoinRequest(token=token, addresses=[address])
    cluster.local(cluster.lab.host(name)).Join(request, timeout=TIMEOUT_S)


def run_service(cluster: Cluster, encrypted: bool, figures: Figures) -> list[types_pb2.Task]:
    options = ("--opt", "encrypted") if encrypted else ()
    line = ("network", "create", "--driver", "overlay", *options, NETWORK)
    figures["network created, by the CLI"] = [cluster.cli("m1", *line)]
    control = cluster.control()
    spec = types_pb2.ServiceSpec(
        name="web", image="host", command=["sleep", "infinity"], replicas=3, networks=[NETWORK]
    )
    started = time.monotonic()
    control.CreateService(control_pb2.CreateServiceRequest(spec=spec, request_id="web"), timeout=TIMEOUT_S)
    tasks = cluster.wait_for_tasks("web", 3)
    reached = cluster.reached(list(permutations(tasks, 2)))
    figures[NEW_SERVICE] = [reached - started]
    started = time.monotonic()
    control.ScaleService(control_pb2.ScaleServiceRequest(ref="web", replicas=4), timeout=TIMEOUT_S)
    tasks = cluster.wait_for_tasks("web", 4)
    other = next(task for task in tasks if task.node_id != tasks[-1].node_id)
    reached = cluster.reached([(other, tasks[-1])])
    figures["scaled up until the new task answers on another host"] = [reached - started]
    figures[STARTED] = [start_one(cluster, 5 + each) for each in range(1 if cluster.smoke else STARTS)]
    return tasks


def start_one(cluster: Cluster, count: int) -> float:
    """Scale the service up to `count` tasks, and return the seconds until all are running."""
    started = time.monotonic()
    cluster.control().ScaleService(
        control_pb2.ScaleServiceRequest(ref="web", replicas=count), timeout=TIMEOUT_S
    )
    cluster.wait_for_tasks("web", count)
    return time.monotonic() - started


def rotate(cluster: Cluster, tasks: Sequence[types_pb2.Task], figures: Figures) -> None:
    with cluster.pinger(tasks[0], tasks[1], 200) as pings:
        cluster.cli("m1", "key", "rotate")
    if pings.sent < 200 and not cluster.smoke:
        sys.exit(f"only {pings.sent} pings were sent in a rotation")
    figures["pings lost in a rotation at 200/s"] = [pings.lost]


def read_memory(cluster: Cluster, figures: Figures) -> None:
    cluster.pause(IDLE_S)
    for role, names in (("manager", ("m1", "m2", "m3")), ("worker", ("w1", "w2", "w3"))):
        figures[f"memory of an idle {role}"] = [resident_mib(cluster.lab, name) for name in names]


def daemon_pid(lab: Lab, name: str) -> int:
    return int((lab.folder / "pids" / name).read_text())


def resident_mib(lab: Lab, name: str) -> float:
    status = Path(f"/proc/{daemon_pid(lab, name)}/status").read_text()
    return int(status.split("VmRSS:")[1].split()[0]) / 1024


def kill_leader(cluster: Cluster, figures: Figures) -> None:
    nodes = cluster.control().ListNodes(control_pb2.ListNodesRequest(), timeout=TIMEOUT_S).nodes
    leader = next(view.node.hostname for view in nodes if view.manager_status == "Leader")
    survivor = next(name for name in ("m1", "m2", "m3") if name != leader)
    control = cluster.control(cluster.lab.host(survivor))
    control.GetCluster(control_pb2.GetClusterRequest(), timeout=TIMEOUT_S)
    started = time.monotonic()
    cluster.lab.kill(leader)
    request = control_pb2.CreateNetworkRequest(name="after", driver="overlay", request_id="after")
    while True:
        try:
            control.CreateNetwork(request, timeout=TIMEOUT_S)
            break
        except grpc.RpcError as error:
            if error.code() not in (grpc.StatusCode.UNAVAILABLE, grpc.StatusCode.UNKNOWN):
                raise
    figures["leading manager killed until the next write"] = [time.monotonic() - started]


def main() -> None:
    file, kind = Path(sys.argv[1]), sys.argv[2]
    cluster, figures = Cluster(Lab.load(), smoke="--smoke" in sys.argv[3:]), Figures()
    form_swarm(cluster, figures)
    read_memory(cluster, figures)
    tasks = run_service(cluster, kind == "encrypted", figures)
    rotate(cluster, tasks, figures)
    kill_leader(cluster, figures)
    file.write_text(json.dumps(figures))


if __name__ == "__main__":
    main()
