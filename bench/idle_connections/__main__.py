"""Benchmark of an operator's call latency while unauthenticated clients hold idle connections to a manager.

    python -m bench.idle_connections [--connections 10000] [--runs 30]

Runs in a lab. The idle connections come from 16 addresses on one host, and are reopened when the manager
closes them. The operator is on another host and opens a new connection for each call. `held` is the number of
idle connections open at the end, and `made` the total number opened.
"""

import json
import os
import resource
import selectors
import socket
import subprocess
import sys
import time
from contextlib import suppress
from pathlib import Path
from typing import Final

from bench.cli.measure import INSIDE, SWARMNET
from bench.report import Report, Target, new_parser, parse, reporting

from swarmnet.api.v1 import control_pb2 as control
from swarmnet.client.blocking import BlockingClient
from swarmnet.client.managers import Identity
from swarmnet.core.limits import MANAGER_PORT
from swarmnet.lab import Lab

ADDRESSES: Final = 16
TARGET: Final = Target(1.0, of="max")
ROOT: Final = Path(__file__).parents[2]
MODULE: Final = ("env", f"PYTHONPATH={ROOT}", sys.executable, "-m", "bench.idle_connections")


class IdleConnections:
    """A set of connections to the manager's API port that never send anything."""

    def __init__(self, manager: str) -> None:
        self._manager = manager
        self._sources = [f"{manager.rpartition('.')[0]}.{200 + each}" for each in range(ADDRESSES)]
        for source in self._sources:
            subprocess.run(["ip", "address", "add", f"{source}/24", "dev", "eth0"], check=True)
        self._selector = selectors.DefaultSelector()
        self._selector.register(sys.stdin, selectors.EVENT_READ)
        self.made = 0

    @property
    def held(self) -> int:
        return len(self._selector.get_map()) - 1

    def fill(self, count: int) -> None:
        while self.held < count:
            source = self._sources[self.made % ADDRESSES]
            self.made += 1
            with suppress(OSError):
                made = socket.create_connection(
                    (self._manager, MANAGER_PORT), timeout=1, source_address=(source, 0)
                )
                self._selector.register(made, selectors.EVENT_READ)

    def poll(self) -> bool:
        """Wait for activity, and drop the connections that the manager closed. Return False once stdin
        closes.
        """
        for key, _ in self._selector.select():
            if not isinstance(key.fileobj, socket.socket):
                return False
            with suppress(OSError):
                if key.fileobj.recv(4096):
                    continue  # gRPC's first frame
            self._selector.unregister(key.fileobj)
            key.fileobj.close()
        return True


def hold(manager: str, count: int) -> None:
    """Keep `count` connections open. Print "on" when they are, and the totals when stdin closes."""
    hard = resource.getrlimit(resource.RLIMIT_NOFILE)[1]
    resource.setrlimit(resource.RLIMIT_NOFILE, (hard, hard))
    idle = IdleConnections(manager)
    idle.fill(count)
    print("on", flush=True)
    while idle.poll():
        idle.fill(count)
    print(json.dumps({"held": idle.held, "made": idle.made}))


def call(manager: str, folder: str, runs: int) -> None:
    """Make `runs` calls, each on a new connection, and print the seconds that each took."""
    identity = Identity.in_folder(Path(folder))
    for _ in range(runs):
        started = time.perf_counter()
        with BlockingClient([f"{manager}:{MANAGER_PORT}"], identity) as swarm:
            swarm.ListNodes(control.ListNodesRequest())
        print(time.perf_counter() - started)


def measure(report: Report, lab: Lab, connections: int, runs: int) -> None:
    manager, folder = lab.host("m1").address, str(lab.folder / "operator")
    subprocess.run([SWARMNET, "swarm", "credentials", folder], check=True, stdout=subprocess.DEVNULL)

    def calls() -> list[float]:
        done = lab.run("w2", [*MODULE, "call", manager, folder, str(runs)], timeout_s=300)
        assert done.returncode == 0, done.stderr
        return [float(each) for each in done.stdout.split()]

    alone = calls()
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
    with lab.popen("w1", [*MODULE, "hold", manager, str(connections)], text=True, **pipes) as idle:
        assert idle.stdout is not None
        assert idle.stdout.readline() == "on\n"
        loaded = calls()
        held, _ = idle.communicate()
    case = f"an operator's call beside {connections} silent connections"
    report.figure(case, "s", loaded, TARGET, peer=alone, peer_name="without them", extra=json.loads(held))


def main() -> None:
    match sys.argv[1:]:
        case ["hold", manager, count]:
            return hold(manager, int(count))
        case ["call", manager, folder, runs]:
            return call(manager, folder, int(runs))
    parser = new_parser(__doc__)
    parser.add_argument("--connections", type=int, default=10_000)
    parser.add_argument("--runs", type=int, default=30)
    options = parse(parser, connections=ADDRESSES, runs=1)
    if INSIDE in os.environ:
        with reporting("idle_connections", smoke=options.smoke) as report:
            return measure(report, Lab.load(), options.connections, options.runs)
    lab = [SWARMNET, "lab", "run", "--kernel", "host", "--managers", "1", "--workers", "2", "--"]
    rerun = [*MODULE, *sys.argv[1:]]
    sys.exit(subprocess.run([*lab, *rerun], check=False).returncode)


if __name__ == "__main__":
    main()
