"""Kill a worker's data path at random instants while keys rotate and tasks change under traffic.

    make kills KILLS=200 SEED=1

Prints one JSON object per figure. The exit status is 1 if a datagram is lost or a kernel object is leaked.
"""

from __future__ import annotations

import argparse
import json
import logging
import os
import random
import signal
import socket
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager, suppress
from pathlib import Path
from typing import IO, Any, Final

import structlog
from bench.report import Target, line
from tests.kernel.hosts import TASK_PORT, Host, Lab
from tests.kills.steps import Step, generate_steps, ip, task_id
from tests.waiting import eventually

from swarmnet.core.network.datapath.desired import Desired
from swarmnet.core.network.datapath.layout import layout
from swarmnet.worker.network.ipsec import xfrm
from swarmnet.worker.network.netlink import rtnetlink as rt
from swarmnet.worker.network.netlink.netlink import NETLINK_ROUTE, Netlink
from swarmnet.worker.network.overlay.namespaces import in_temporary_namespace

_ROOT: Final = Path(__file__).parents[2]
_PERIOD_S: Final = 0.01
_MAX_TRANSIT_S: Final = 1.0
_TIMEOUT_S: Final = 60.0
_CONTROL: Final = 20
"""The number of datagrams sent in the control experiment."""
_INITIAL_DURATION_S: Final = 0.5
"""The initial estimate of a change's duration. Kills fall within twice the last measured duration."""


class Flow:
    """A stream of numbered datagrams from one task to another, with a record of those received."""

    def __init__(self, sender: socket.socket, receiver: socket.socket, to: str) -> None:
        self.sent = 0
        self.received: set[int] = set()
        self._sender, self._receiver, self._to = sender, receiver, to
        self._stopped, self._quiet = threading.Event(), threading.Event()
        self._threads = [threading.Thread(target=each, daemon=True) for each in (self._send, self._receive)]

    def start(self) -> None:
        for thread in self._threads:
            thread.start()

    def stop(self) -> None:
        self._stopped.set()
        self._threads[0].join()
        self._quiet.wait(_TIMEOUT_S)
        self._threads[1].join(_TIMEOUT_S)

    def _send(self) -> None:
        while not self._stopped.wait(_PERIOD_S):
            self._sender.sendto(str(self.sent).encode(), (self._to, TASK_PORT))
            self.sent += 1

    def _receive(self) -> None:
        self._receiver.settimeout(_MAX_TRANSIT_S)
        while True:
            try:
                self.received.add(int(self._receiver.recv(100)))
            except TimeoutError:
                if self._stopped.is_set():
                    self._quiet.set()
                    return

    @property
    def lost(self) -> int:
        return self.sent - len(self.received)


class Victim:
    """A handle on the victim.py process, which runs in the network namespace of w1."""

    def __init__(self, lab: Lab, rng: random.Random) -> None:
        self._rng = rng
        self._duration_s = _INITIAL_DURATION_S
        self.interrupted = 0
        namespace = lab.namespaces.path("w1")
        self._process = subprocess.Popen(
            [
                "nsenter",
                f"--net={namespace}",
                sys.executable,
                "-m",
                "tests.kills.victim",
                lab.directory / "w1",
            ],
            cwd=_ROOT,
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
        )

    def attempt(self, step: Step, *, kill: bool) -> bool:
        """Have a child apply `step`, and report whether it finished.

        The child is killed when it finishes or, with `kill`, at a random instant if that comes first.
        """
        _pipe(self._process.stdin).write(json.dumps(step.to_json()).encode() + b"\n")
        _pipe(self._process.stdin).flush()
        pid = self._receive()["pid"]
        started = time.monotonic()
        timer = threading.Timer(self._rng.uniform(0, 2 * self._duration_s), os.kill, (pid, signal.SIGKILL))
        if kill:
            timer.start()
        reply = self._receive()
        done = "done" in reply
        if done:
            assert reply["done"] == [], reply
            self._duration_s = time.monotonic() - started
            timer.cancel()
            with suppress(ProcessLookupError):  # the timer fired first
                os.kill(pid, signal.SIGKILL)
            reply = self._receive()
        timer.cancel()
        assert reply["died"] == -signal.SIGKILL, reply
        self.interrupted += not done
        return done

    def _receive(self) -> dict[str, Any]:
        reply = _pipe(self._process.stdout).readline()
        assert reply, "the victim's process ended"
        message: dict[str, Any] = json.loads(reply)
        return message

    def close(self) -> None:
        _pipe(self._process.stdin).close()
        self._process.wait(_TIMEOUT_S)
        _pipe(self._process.stdout).close()


def _pipe(end: IO[bytes] | None) -> IO[bytes]:
    assert end is not None
    return end


@contextmanager
def run_flows(one: Host, two: Host) -> Iterator[list[Flow]]:
    """Run a flow in each direction between the first tasks of the two hosts."""
    with one.task_socket(task_id("w1", 1)) as a, two.task_socket(task_id("w2", 1)) as b:
        flows = [Flow(a, b, ip("w2", 1)), Flow(b, a, ip("w1", 1))]
        for flow in flows:
            flow.start()
        try:
            yield flows
        finally:
            for flow in flows:
                flow.stop()


def _default_links() -> list[str]:
    """Return the links of a new namespace. A loaded tunnel module, such as ip_gre, adds its own."""
    with in_temporary_namespace():
        return [name for _, name in socket.if_nameindex()]


def leftovers(host: Host, wanted: Desired) -> list[str]:
    """Return the SAs, policies, links and namespaces in which the host differs from `wanted`."""
    plan = layout(wanted, 1500) if wanted.networks else layout(Desired("w1", 1, host.address), 1500)
    xfrm_socket, route = host.xfrm(), host.here(lambda: Netlink(NETLINK_ROUTE))
    sas = {sa.id for sa, _ in xfrm.list_sas(xfrm_socket)} ^ plan.sas.keys()
    policies = {each.id for each in xfrm.list_policies(xfrm_socket)} ^ plan.policies.keys()
    links = rt.list_links(route).keys() ^ {"eth0", *host.here(_default_links)}
    names = {each.name for each in (host.lab.directory / host.name / "run" / "netns").iterdir()}
    xfrm_socket.close()
    route.close()
    return [str(each) for each in (*sas, *policies, *links, *(names ^ {*plan.networks, *plan.sandboxes}))]


def lost_without_policies(one: Host, two: Host, step: Step) -> int:
    """Return the datagrams lost while the IPsec policies are deleted, to show that loss is detected."""
    with run_flows(one, two) as flows, closing(one.xfrm()) as netlink:
        netlink.execute(*(xfrm.delete_policy(each) for each in xfrm.list_policies(netlink)))
        eventually(
            lambda: flows[0].sent > _CONTROL, "the control datagrams are sent", _TIMEOUT_S, every_s=_PERIOD_S
        )
        one.apply(step.desired("w1"))
        one.run(one.datapath.reconcile())
    return sum(each.lost for each in flows)


def kills(directory: Path, number: int, seed: int) -> list[str]:
    """Run `number` kills and return the figures as lines of JSON."""
    with ExitStack() as stack:
        lab = Lab(directory)
        stack.callback(lab.close)
        one, two = lab.bare("w1"), lab.host("w2")
        victim = Victim(lab, random.Random(seed))
        stack.callback(victim.close)
        sequence = generate_steps()
        step = next(sequence)
        two.apply(step.desired("w2"))
        assert victim.attempt(step, kill=False)
        left: list[str] = []
        with run_flows(one, two) as flows:
            for _ in range(number):
                if victim.attempt(step, kill=True):
                    left += leftovers(one, step.desired("w1"))
                    step = next(sequence)
                    two.apply(step.desired("w2"))
            assert victim.attempt(step, kill=False)
        one.start()
        nothing = Desired("w1", 1, one.address)
        control_lost = lost_without_policies(one, two, step)
        control_leftovers = len(leftovers(one, nothing))
        one.apply(nothing)
        left += leftovers(one, nothing)
    print(*left, sep="\n", file=sys.stderr, end="\n" if left else "")
    figures = {
        "kills": (number, None),
        "kills in the middle of a change": (victim.interrupted, Target(max(1, number // 10), at_least=True)),
        "datagrams sent": (sum(each.sent for each in flows), None),
        "datagrams lost": (sum(each.lost for each in flows), 0),
        "leftovers": (len(left), 0),
        "control: datagrams lost without policies": (control_lost, Target(1, at_least=True)),
        "control: leftovers where nothing is taken away": (control_leftovers, Target(1, at_least=True)),
    }
    return [line("kills", case, "number", [value], target) for case, (value, target) in figures.items()]


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--kills", type=int, default=200)
    parser.add_argument("--seed", type=int, default=1)
    arguments = parser.parse_args()
    structlog.configure(
        wrapper_class=structlog.make_filtering_bound_logger(logging.WARNING),
        logger_factory=structlog.PrintLoggerFactory(sys.stderr),
    )
    with tempfile.TemporaryDirectory(prefix="kills-") as directory:
        figures = kills(Path(directory), arguments.kills, arguments.seed)
    print(*figures, sep="\n")
    sys.exit(any(json.loads(each)["ok"] is False for each in figures))


if __name__ == "__main__":
    main()
