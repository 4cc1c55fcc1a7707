"""Benchmark of what a worker costs while nothing changes on its host.

    python -m bench.idle_worker [--tasks 100]
    python -m bench.idle_worker --only traffic [--workers 40] [--encrypted] [--beside RELEASE]

It measures the CPU time of a worker with sleeping tasks beside an empty one, the time for which the periodic
check of the kernel delays changes, and the cost of a packet on a host that has loaded br_netfilter.
`--only traffic` instead measures what a worker sends in a large lab, and what a rolling update on another
worker costs it. A second lab runs the previous release meanwhile. Each needs 1 GiB for six workers.
"""

import logging
import sys
import tempfile
import time
from contextlib import ExitStack, closing
from dataclasses import replace
from pathlib import Path
from typing import Final

import structlog
from bench.datapath.traffic import datagrams, location, take_turns
from bench.idle_worker.fleet import TARGET_WORKERS, measure_fleet
from bench.idle_worker.processes import cpu_s, daemon_pids
from bench.previous_release import add_beside
from bench.report import Report, Target, new_parser, parse, reporting
from tests.e2e.labs import Swarm
from tests.kernel.hosts import NETWORK, Host, Lab, desired, task_ip

from swarmnet.core.network.datapath.balancing import VirtualIp
from swarmnet.core.network.datapath.desired import network_name
from swarmnet.lab import running
from swarmnet.worker.network.reconciler import REPAIR_PERIOD_S

_SETTLE_S: Final = 10.0
_BR_NETFILTER: Final = Path("/proc/sys/net/bridge/bridge-nf-call-iptables")


def measure_cpu(report: Report, folder: Path, tasks: int) -> None:
    with running(managers=1, workers=2, logs=folder) as lab:
        swarm = Swarm(lab)
        swarm.ask("network create net")
        options = f"--replicas {tasks} --network net --constraint node.hostname==w1"
        swarm.ask(f"service create -q --name idle {options} host sleep infinity")
        time.sleep(report.wait_s(_SETTLE_S))
        workers = [daemon_pids(lab.network_namespace(lab.host(host))) for host in ("w1", "w2")]
        assert all(workers), "cannot find the workers' processes"
        before = list(map(cpu_s, workers))
        time.sleep(seconds := report.wait_s(REPAIR_PERIOD_S))
        full, empty = (1e3 * (cpu_s(pids) - was) / seconds for pids, was in zip(workers, before, strict=True))
    case, target = f"idle worker with {tasks} tasks, CPU", Target(2, of="ratio")
    report.figure(case, "ms/s", [full], target, peer=[empty], peer_name="no tasks")


def measure_check(report: Report, host: Host, tasks: int) -> None:
    """Time the periodic check, including the first one after the tasks were created."""
    wanted = desired(host, encrypted=False, slots=tasks)
    virtual = VirtualIp("10.0.1.2", tuple(task_ip(host, slot + 1) for slot in range(tasks)))
    networks = (replace(wanted.networks[0], virtuals=(virtual,)),)
    sandboxes = tuple(replace(each, egress=True) for each in wanted.sandboxes)
    for count in (1, tasks):
        host.run(host.datapath.reconcile())  # lists the firewall's rules, which only the first task changes
        assert not host.apply(replace(wanted, networks=networks, sandboxes=sandboxes[:count])).sandboxes
    time.sleep(report.wait_s(_SETTLE_S))
    times = []
    for _ in range(10):
        time.sleep(report.wait_s(0.2))
        began = time.perf_counter()
        assert not host.run(host.datapath.reconcile()).repairs
        times.append(1e3 * (time.perf_counter() - began))
    report.figure(f"periodic check of {tasks} tasks", "ms", times, Target(50, of="max"))


def measure_br_netfilter(report: Report, lab: Lab) -> None:
    """Compare a network as the worker creates it with one whose br_netfilter setting was made by hand."""
    if not _BR_NETFILTER.exists() and not report.smoke:
        report.fail("br_netfilter is not loaded: run `modprobe br_netfilter`")
        return
    with ExitStack() as stack:
        flows = {}
        for name, setting in (("ours", ""), ("off", "0"), ("on", "1")):
            host = lab.host(name)
            host.apply(desired(host, encrypted=False, slots=2))
            ends = location(host, 1), location(host, 2)
            if setting and _BR_NETFILTER.exists():
                with ends[0][0].entered(network_name(NETWORK)):
                    _BR_NETFILTER.write_text(setting)
            _, flows[name] = datagrams(ends, stack, 0)
        rates = take_turns(flows, 1 if report.smoke else 60)
    costs = {name: [1e9 / 2 / rate for rate in each] for name, each in rates.items()}
    for peer, target in (("off", Target(1.02, of="ratio")), ("on", None)):
        case, name = "a 64-byte datagram between local tasks", f"br_netfilter {peer}"
        report.figure(case, "ns", costs["ours"], target, peer=costs[peer], peer_name=name, in_turns=True)


def main() -> None:
    parser = new_parser(__doc__)
    parser.add_argument("--tasks", type=int, default=100)
    parser.add_argument("--only", choices=("cpu", "kernel", "traffic"))
    parser.add_argument("--workers", type=int, help=f"the size of the lab (default: {TARGET_WORKERS})")
    parser.add_argument("--encrypted", action="store_true", help="encrypt one network; needs ESP")
    add_beside(parser)
    options = parse(parser, tasks=1, beside="")
    if options.only != "traffic" and (options.workers is not None or options.encrypted):
        parser.error("--workers and --encrypted need --only traffic")
    if options.workers is not None and options.workers < 2:
        parser.error("--workers must be at least 2")
    structlog.configure(
        wrapper_class=structlog.make_filtering_bound_logger(logging.WARNING),
        logger_factory=structlog.PrintLoggerFactory(sys.stderr),
    )
    with reporting("idle_worker", smoke=options.smoke) as report, tempfile.TemporaryDirectory() as folder:
        if options.only == "traffic":
            workers = options.workers or (2 if options.smoke else TARGET_WORKERS)
            measure_fleet(report, workers, options.beside, encrypted=options.encrypted)
            return
        if options.only != "cpu":
            with closing(Lab(Path(folder))) as lab:
                measure_check(report, lab.host("w1"), options.tasks)
                measure_br_netfilter(report, lab)
        if options.only != "kernel":
            measure_cpu(report, Path(folder, "logs"), options.tasks)
