"""One measurement of bench/balancer, inside a lab with three workers, of which w1 hosts the clients.

    python -m bench.balancer.run FIGURES_FILE (change TASKS SERVICES RUNNING | drain TASKS SERVICES | smoke)

Writes {case: [values]}.
"""

import json
import subprocess
import sys
import time
from pathlib import Path
from typing import Final

from bench.cluster.run import NETWORK, TIMEOUT_S, Cluster, Figures, daemon_pid

from swarmnet.api.v1 import control_pb2, types_pb2
from swarmnet.lab import Lab

_QUIET_S, _QUIET_CPU_S = 0.5, 0.004
_CONNECT_TIMEOUT_S: Final = 2
_SERVER: Final = """
import socket
listener = socket.create_server(("", 8000), backlog=4096)
while True:
    listener.accept()[0].close()
"""
_LISTENS: Final = f"grep -q ':{8000:04X} 00000000:0000' /proc/net/tcp"
_CLIENT: Final = f"""
import socket, time
address, connected = socket.gethostbyname("web"), False
while True:
    try:
        socket.create_connection((address, 8000), {_CONNECT_TIMEOUT_S}).close()
    except OSError:
        print("connection failed", flush=True)
    else:
        if not connected:
            print("connected", flush=True)
        connected = True
    time.sleep(0.1)
"""
_DISRUPTIONS: Final = {
    "three scale-downs": [f"service scale web={count}" for count in (5, 4, 3)],
    "a stop-first update": ["service update -q --force web"],
    "a start-first update": ["service update -q --force --update-order start-first web"],
    "a node's drain": ["node update --availability drain w3", "service scale web=3"],
}


def swarmnet(line: str, *more: str) -> str:
    return subprocess.check_output(["swarmnet", *line.split(), *more], text=True)


def create(name: str, replicas: int, options: str, *rest: str) -> None:
    swarmnet(f"service create -q --network {NETWORK} --name {name} --replicas {replicas} {options}", *rest)


def add_services(cluster: Cluster, count: int, running: int) -> None:
    """Create `count` services, of which `running` have two tasks on w2, and wait for those tasks."""
    control = cluster.control()
    spec = types_pb2.ServiceSpec(
        image="host", command=["sleep", "infinity"], networks=[NETWORK], constraints=["node.hostname==w2"]
    )
    for number in reversed(range(count)):
        spec.name, spec.replicas = f"other{number}", 2 * (number < running)
        control.CreateService(control_pb2.CreateServiceRequest(spec=spec), timeout=TIMEOUT_S)
    request = control_pb2.ListRequest()
    while any(each.running < each.desired for each in control.ListServices(request).services):
        cluster.pause(1)


def change_costs(cluster: Cluster) -> list[float]:
    """Return samples of w1's CPU milliseconds for one change: the mean of an addition and a removal."""
    clock = ~daemon_pid(cluster.lab, "w1") << 3 | 2  # as clock_getcpuclockid(3) computes it

    def settle() -> float:
        while True:
            before = time.clock_gettime(clock)
            cluster.pause(_QUIET_S)
            if (now := time.clock_gettime(clock)) - before < _QUIET_CPU_S:
                return now

    costs = []
    for _ in range(1 if cluster.smoke else 7):
        before = settle()
        for replicas in (2, 1):
            cluster.control().ScaleService(control_pb2.ScaleServiceRequest(ref="changing", replicas=replicas))
            while len(cluster.wait_for_tasks("changing", replicas)) > replicas:
                time.sleep(0.05)
            after = settle()
        costs.append((after - before) * 1000 / 2)
    return costs


def change(cluster: Cluster, tasks: int, services: int, running: int) -> Figures:
    create("local", tasks, "--endpoint-mode dnsrr --constraint node.hostname==w1 host sleep infinity")
    create("changing", 1, "--constraint node.hostname==w3 host sleep infinity")
    one = change_costs(cluster)
    add_services(cluster, services - 1, running)
    return {"one": one, "many": change_costs(cluster)}


def drain(cluster: Cluster, tasks: int, services: int) -> Figures:
    """Count the failed connections of clients that connect ten times a second. Servers exit on SIGTERM."""
    python = "host", "python3", "-IS", "-c"
    options = "--constraint node.hostname!=w1 --update-monitor 1s --health-interval 500ms --health-retries 60"
    create("web", 1 if cluster.smoke else 6, options, "--health-cmd", _LISTENS, *python, _SERVER)
    add_services(cluster, services - 1, 0)
    create("client", tasks, "--endpoint-mode dnsrr --constraint node.hostname==w1", *python, _CLIENT)
    deadline = time.monotonic() + TIMEOUT_S
    while (logs := swarmnet("service logs client")).count("connected") < tasks:
        if time.monotonic() > deadline:
            sys.exit("the clients did not connect")
        cluster.pause(1)
    figures = Figures()
    for name, commands in ({"no change": []} if cluster.smoke else _DISRUPTIONS).items():
        for command in commands:
            swarmnet(command)
        cluster.pause(6 + _CONNECT_TIMEOUT_S)  # beyond the longest drain period
        before, logs = logs, swarmnet("service logs client")
        figures[f"failed during {name}"] = [logs.count("failed") - before.count("failed")]
    return figures


def main() -> None:
    file, case, *sizes = sys.argv[1:]
    cluster = Cluster(Lab.load(), smoke=case == "smoke")
    swarmnet(f"network create --subnet 10.50.0.0/19 {NETWORK}")
    if cluster.smoke:
        figures = change(cluster, 1, 2, 0) | drain(cluster, 1, 1)
    else:
        figures = change(cluster, *map(int, sizes)) if case == "change" else drain(cluster, *map(int, sizes))
    Path(file).write_text(json.dumps(figures))


if __name__ == "__main__":
    main()
