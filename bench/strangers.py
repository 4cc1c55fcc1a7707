"""How long an operator's call takes while strangers hold connections to a manager and say nothing.

    python -m bench.strangers [--connections 10000] [--runs 30]

In a lab: the strangers have 16 addresses on one host, and connect again when the manager closes a connection.
The operator is on another host, and connects anew for each call. `held` are the connections that are open at
the end, `made` all that there were.
"""

from __future__ import annotations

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

from bench.cli import INSIDE, SWARMNET
from bench.report import Report, Target, new_parser, parse, reporting

from swarmnet.api.v1 import control_pb2 as control
from swarmnet.cli.lab.instance import Lab
from swarmnet.client.blocking import BlockingClient
from swarmnet.client.managers import Identity
from swarmnet.core.limits import MANAGER_PORT

ADDRESSES: Final = 16
TARGET: Final = Target(1.0, of="max")
ROOT: Final = Path(__file__).parents[1]
MODULE: Final = ("env", f"PYTHONPATH={ROOT}", sys.executable, "-m", "bench.strangers")


class Strangers:
    """At the manager's port for nodes and operators."""

    def __init__(self, manager: str) -> None:
        self._manager = manager
        self._sources = [f"{manager.rpartition('.')[0]}.{200 + each}" for each in range(ADDRESSES)]
        for source in self._sources:
            subprocess.run(["ip", "address", "add", f"{source}/24", "dev", "eth0"], check=True)
        self._looking = selectors.DefaultSelector()
        self._looking.register(sys.stdin, selectors.EVENT_READ)
        self.made = 0

    @property
    def held(self) -> int:
        return len(self._looking.get_map()) - 1

    def fill(self, count: int) -> None:
        while self.held < count:
            source = self._sources[self.made % ADDRESSES]
            self.made += 1
            with suppress(OSError):
                made = socket.create_connection(
                    (self._manager, MANAGER_PORT), timeout=1, source_address=(source, 0)
                )
                self._looking.register(made, selectors.EVENT_READ)

    def stay(self) -> bool:
        """Until the manager has closed some. Not if standard input has ended."""
        for key, _ in self._looking.select():
            if not isinstance(key.fileobj, socket.socket):
                return False
            with suppress(OSError):
                if key.fileobj.recv(4096):
                    continue  # gRPC's first frame
            self._looking.unregister(key.fileobj)
            key.fileobj.close()
        return True


def hold(manager: str, count: int) -> None:
    """Says when all are there, and at the end how many are, and how many there were in all."""
    hard = resource.getrlimit(resource.RLIMIT_NOFILE)[1]
    resource.setrlimit(resource.RLIMIT_NOFILE, (hard, hard))
    strangers = Strangers(manager)
    strangers.fill(count)
    print("on", flush=True)
    while strangers.stay():
        strangers.fill(count)
    print(json.dumps({"held": strangers.held, "made": strangers.made}))


def call(manager: str, folder: str, runs: int) -> None:
    """Says how many seconds each took."""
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
    with lab.popen("w1", [*MODULE, "hold", manager, str(connections)], text=True, **pipes) as strangers:
        assert strangers.stdout is not None
        assert strangers.stdout.readline() == "on\n"
        beside = calls()
        held, _ = strangers.communicate()
    case = f"an operator's call beside {connections} silent connections"
    report.figure(case, "s", beside, TARGET, peer=alone, peer_name="without them", extra=json.loads(held))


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
        with reporting("strangers", smoke=options.smoke) as report:
            return measure(report, Lab.load(), options.connections, options.runs)
    lab = [SWARMNET, "lab", "run", "--kernel", "host", "--managers", "1", "--workers", "2", "--"]
    again = [*MODULE, *sys.argv[1:]]
    sys.exit(subprocess.run([*lab, *again], check=False).returncode)


if __name__ == "__main__":
    main()
