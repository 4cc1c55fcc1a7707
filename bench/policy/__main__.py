"""Benchmark of network policy: its cost to traffic, the cost of a change, and the delay of a rule change.

    python -m bench.policy [--rules 1000] [--services 1000]

Traffic crosses an unencrypted network between two hosts, where policy has the largest share of the cost. One
thread sends and receives, and the networks with and without a policy take turns.
"""

import logging
import socket
import struct
import sys
import tempfile
import time
from collections.abc import Mapping
from contextlib import ExitStack, closing, suppress
from itertools import permutations
from pathlib import Path
from typing import Final

import grpc
import structlog
from bench.datapath.traffic import Flow, stream, take_turns
from bench.policy.changes import measure_changes
from bench.report import Report, Target, new_parser, parse, reporting
from tests.e2e.labs import Swarm, address, run_dir, sandbox_namespace
from tests.kernel.hosts import Lab
from tests.kernel.policies import Task, deploy, make_policy, make_rules, state_of
from tests.support.timeouts import TIMEOUT_S

from swarmnet.api.v1 import control_pb2, types_pb2
from swarmnet.api.v1.control_pb2_grpc import ControlStub
from swarmnet.core.network.datapath.desired import sandbox_name
from swarmnet.lab import running
from swarmnet.worker.network.overlay.namespaces import Namespaces

_PORT: Final = 7002
_POLL_S: Final = 0.002


def connections(client: Task, server: Task, stack: ExitStack) -> Flow:
    """Return a flow that measures the TCP connections opened and reset per second."""
    listener = stack.enter_context(server.open(socket.AF_INET, socket.SOCK_STREAM))
    listener.bind(to := (server.ip(), _PORT))
    listener.listen()

    def run(seconds: float) -> float:
        with client.namespaces.entered(sandbox_name(client.id)):
            count, began = 0, time.perf_counter()
            while (now := time.perf_counter()) < began + seconds:
                with socket.socket() as caller:
                    caller.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
                    caller.connect(to)
                    accepted, _ = listener.accept()
                accepted.close()
                count += 1
        return count / (now - began)

    return run


def measure_traffic(report: Report, lab: Lab, rules: int) -> None:
    with ExitStack() as stack:
        streams, opened = {}, {}
        for mode in ("enforce", "off"):
            tasks = Task("s0", lab.host(f"{mode}1"), 11), Task("s1", lab.host(f"{mode}2"), 12)
            deploy(tasks, make_rules(rules), mode)
            one, two = ((each.namespaces, sandbox_name(each.id), each.ip()) for each in tasks)
            streams[mode], opened[mode] = stream((one, two), stack), connections(*tasks, stack)
        for case, unit, flows in (("TCP, one stream", "Mbit/s", streams), ("new connections", "1/s", opened)):
            rates = take_turns(flows, 1 if report.smoke else 60)
            ours, peer = rates["enforce"], rates["off"]
            report.figure(
                f"{rules:,} rules: {case}", unit, ours, peer=peer, peer_name="no policy", in_turns=True
            )


def measure_endpoint_change(report: Report, lab: Lab, rules: int) -> None:
    """Measure the data path's CPU time to add a remote endpoint and remove it again."""
    remote, states = lab.bare("remote"), {}
    for name, count in (("many", rules), ("few", 10)):
        host = lab.host(name)
        tasks = Task("s1", host, 11), Task("s0", remote, 12), Task("s0", remote, 13)
        policy = make_policy(tasks, make_rules(count))
        states[host] = state_of(host, tasks, policy), state_of(host, tasks[:2], policy)
        assert not host.apply(states[host][1]).sandboxes
    many, few = times = list[float](), list[float]()
    for _ in range(1 if report.smoke else 60):
        for (host, changes), samples in zip(states.items(), times, strict=True):
            began = time.process_time()
            for state in changes:
                host.apply(state)
            samples.append(1e3 * (time.process_time() - began) / len(changes))
    case, target = f"{rules:,} rules: one endpoint change, CPU", Target(1.1, of="ratio")
    report.figure(case, "ms", many, target, peer=few, peer_name="10 rules", in_turns=True)


def wait_until_refused(swarm: Swarm, client: Mapping[str, str], server: Mapping[str, str], port: int) -> None:
    """Wait until a SYN to a closed port is answered, which needs the rule on the nodes of both tasks."""
    deadline = time.monotonic() + TIMEOUT_S
    path = Path(swarm.lab.network_namespace(swarm.lab.host(client["Node"]), sandbox_namespace(client)))
    with Namespaces(path.parent).entered(path.name):
        while time.monotonic() < deadline:
            try:
                with suppress(TimeoutError):
                    socket.create_connection((address(server), port), _POLL_S).close()
            except ConnectionRefusedError:
                return
    raise TimeoutError("the new rule was not enforced")


def wait_until_running(control: ControlStub, service: str, count: int) -> None:
    request = control_pb2.WatchRequest(kinds=[control_pb2.OBJECT_KIND_TASK])
    watch, listing = (
        control.Watch(request, timeout=TIMEOUT_S),
        control_pb2.ListTasksRequest(services=[service]),
    )
    watch.initial_metadata()
    while (
        sum(each.state == types_pb2.TASK_STATE_RUNNING for each in control.ListTasks(listing).tasks) < count
    ):
        next(watch)
    watch.cancel()


def measure_rule_change(report: Report, folder: Path, rules: int) -> None:
    workers, changes, scale_ups = 2 if report.smoke else 3, [], []
    with running(managers=1, workers=workers, logs=folder) as lab:
        swarm = Swarm(lab)
        control = ControlStub(grpc.insecure_channel(f"unix://{run_dir(lab, 'm1')}/manager.sock"))
        swarm.ask("network create --opt policy=enforce net")
        many = " ".join(f"--allow-from server:{10_000 + each}" for each in range(rules))
        for options in ("server --mode global", "scaled", f"other {many}"):
            swarm.ask(f"service create -q --network net --name {options} host sleep infinity")
        tasks = swarm.running_tasks("server")
        for turn in range(2, 3 if report.smoke else 12):
            time.sleep(report.wait_s(0.5))
            began = time.perf_counter()
            swarm.ask(f"service update --detach --allow-from-add server:{turn} server")
            for client, server in permutations(tasks, 2):
                wait_until_refused(swarm, client, server, turn)
            changes.append(1e3 * (time.perf_counter() - began))
            time.sleep(report.wait_s(0.5))
            began = time.perf_counter()
            swarm.ask(f"service update --detach --replicas {turn} scaled")
            wait_until_running(control, "scaled", turn)
            scale_ups.append(1e3 * (time.perf_counter() - began))
    case, target = f"{rules:,} rules: one more, until {workers} nodes enforce it", Target(1, of="ratio")
    report.figure(case, "ms", changes, target, peer=scale_ups, peer_name="one more task", in_turns=True)


def main() -> None:
    parser = new_parser(__doc__)
    parser.add_argument("--rules", type=int, default=1000)
    parser.add_argument("--services", type=int, default=1000)
    parser.add_argument("--only", choices=("kernel", "cluster", "changes"))
    options = parse(parser, rules=10, services=10)
    structlog.configure(
        wrapper_class=structlog.make_filtering_bound_logger(logging.WARNING),
        logger_factory=structlog.PrintLoggerFactory(sys.stderr),
    )
    with reporting("policy", smoke=options.smoke) as report, tempfile.TemporaryDirectory() as folder:
        if options.only in (None, "kernel"):
            with closing(Lab(Path(folder))) as lab:
                measure_traffic(report, lab, options.rules)
                measure_endpoint_change(report, lab, options.rules)
        if options.only in (None, "cluster"):
            measure_rule_change(report, Path(folder, "logs"), options.rules)
        if options.only in (None, "changes"):
            measure_changes(report, Path(folder, "changes"), options.services)


if __name__ == "__main__":
    main()
