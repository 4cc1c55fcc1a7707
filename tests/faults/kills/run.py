"""Kill a worker's data path at random instants while keys rotate and tasks change under traffic.

    make kills KILLS=200 SEED=1

Prints one JSON object per figure. The exit status is 1 if a datagram is lost or a kernel object is leaked.
"""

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
from contextlib import ExitStack, closing, suppress
from itertools import permutations
from pathlib import Path
from typing import IO, Any, Final

import structlog
from bench.report import Target, line
from tests.faults.hitless.measure import Streams
from tests.faults.hitless.streams import Plan
from tests.faults.kills.steps import Step, generate_steps, ip, task_id
from tests.kernel.hosts import Host, Lab

from swarmnet.core.network.datapath.desired import Desired
from swarmnet.core.network.datapath.layout import layout
from swarmnet.worker.network.ipsec import xfrm
from swarmnet.worker.network.netlink import rtnetlink as rt
from swarmnet.worker.network.netlink.netlink import NETLINK_ROUTE, Netlink
from swarmnet.worker.network.overlay.namespaces import in_temporary_namespace

_ROOT: Final = Path(__file__).parents[3]
_RATE_PER_S: Final = 200.0
_TIMEOUT_S: Final = 60.0
_CONTROL: Final = 40
"""The number of datagrams sent in the control experiment."""
_INITIAL_DURATION_S: Final = 0.5
"""The initial estimate of a change's duration. Kills fall within twice the last measured duration."""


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
                "tests.faults.kills.victim",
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


def _plan(*hosts: Host) -> Plan:
    """Return a stream in each direction between the first tasks of the hosts."""
    tasks = {
        each.name: (str(each.datapath.sandbox_namespace(task_id(each.name, 1))), ip(each.name, 1))
        for each in hosts
    }
    return Plan(tasks, list(permutations(tasks, 2)))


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


def lost_without_policies(streams: Streams, one: Host, step: Step) -> int:
    """Return the datagrams lost while the IPsec policies are deleted, to show that loss is detected."""
    with streams.interval("control") as control, closing(one.xfrm()) as netlink:
        netlink.execute(*(xfrm.delete_policy(each) for each in xfrm.list_policies(netlink)))
        streams.wait_for(_CONTROL)
        one.apply(step.desired("w1"))
        one.run(one.datapath.reconcile())
    return control.lost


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
        streams = Streams(None, directory, _plan(one, two))
        stack.callback(streams.stop)
        streams.start(_RATE_PER_S, _TIMEOUT_S)
        with streams.interval("kills") as interval:
            for _ in range(number):
                if victim.attempt(step, kill=True):
                    left += leftovers(one, step.desired("w1"))
                    step = next(sequence)
                    two.apply(step.desired("w2"))
            assert victim.attempt(step, kill=False)
        one.start()
        nothing = Desired("w1", 1, one.address)
        control_lost = lost_without_policies(streams, one, step)
        streams.stop()  # their sockets hold the tasks' namespaces
        control_leftovers = len(leftovers(one, nothing))
        one.apply(nothing)
        left += leftovers(one, nothing)
    print(*left, sep="\n", file=sys.stderr, end="\n" if left else "")
    figures = {
        "kills": (number, None),
        "kills in the middle of a change": (victim.interrupted, Target(max(1, number // 10), at_least=True)),
        "datagrams sent": (interval.sent, None),
        "datagrams lost": (interval.lost, 0),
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
