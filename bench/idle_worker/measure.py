"""Benchmark of what a worker costs while nothing changes.

    python -m bench.idle_worker [--tasks 100]
    python -m bench.idle_worker --only traffic [--workers 40] [--encrypted]

It measures the CPU time of a worker with sleeping tasks beside an empty one, the time for which the periodic
check of the kernel delays changes, and the cost of a packet on a host that has loaded br_netfilter.
`--only traffic` instead measures what a worker sends in a large lab, which needs 1 GiB for six workers.
"""

import logging
import os
import sys
import tempfile
import time
from contextlib import ExitStack, closing, suppress
from dataclasses import replace
from pathlib import Path
from typing import Final

import structlog
from bench.datapath.traffic import datagrams, location, take_turns
from bench.idle_worker.traffic import deploy, sent_bytes
from bench.report import Report, Target, new_parser, parse, reporting
from tests.e2e.labs import PatientSwarm, Swarm
from tests.kernel.hosts import NETWORK, Host, Lab, desired, task_ip

from swarmnet.core.network.datapath.balancing import VirtualIp
from swarmnet.core.network.datapath.desired import network_name
from swarmnet.lab import running
from swarmnet.worker.network.reconciler import REPAIR_PERIOD_S

_SETTLE_S: Final = 10.0
_UNTIL_IDLE_S: Final = 45.0
_CAPTURE_S: Final = 124.0
"""One period of an idle path's full-size probes."""
_TARGET_WORKERS, _TARGET_KB_PER_S = 40, 3.5
_BR_NETFILTER: Final = Path("/proc/sys/net/bridge/bridge-nf-call-iptables")


def daemon_pids(namespace: str) -> list[int]:
    """Return root's processes in a network namespace, with their descendants. Tasks run as another user."""
    inode, parents, found = os.stat(namespace).st_ino, {}, set()
    for process in Path("/proc").glob("[0-9]*"):
        with suppress(OSError):
            status = dict(line.split(":", 1) for line in (process / "status").read_text().splitlines())
            if status["Uid"].split()[0] == "0":
                parents[int(process.name)] = int(status["PPid"])
                if (process / "ns/net").stat().st_ino == inode:
                    found.add(int(process.name))
    while children := {pid for pid, parent in parents.items() if parent in found} - found:
        found |= children
    return sorted(found)


def cpu_s(pids: list[int]) -> float:
    """Return the CPU time of the processes and of the children that they have reaped."""
    total = 0.0
    for pid in pids:
        with suppress(OSError):
            reaped = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[13:15]
            total += time.clock_gettime(~pid << 3 | 2)  # clock_getcpuclockid(3)
            total += sum(map(int, reaped)) / os.sysconf("SC_CLK_TCK")
    return total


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


def measure_traffic(report: Report, folder: Path, workers: int, *, encrypted: bool) -> None:
    """Capture what w1 sends, and take the CPU time of all workers meanwhile."""
    with running(managers=1, workers=workers, logs=folder) as lab:
        deploy(PatientSwarm(lab), workers, encrypted=encrypted)
        time.sleep(report.wait_s(_UNTIL_IDLE_S))
        namespaces = [lab.network_namespace(host) for host in lab.of_kind("worker")]
        daemons = list(map(daemon_pids, namespaces))
        before = list(map(cpu_s, daemons))
        sent = sent_bytes(namespaces[0], seconds := report.wait_s(_CAPTURE_S))
        cpu = [1e3 * (cpu_s(pids) - was) / seconds for pids, was in zip(daemons, before, strict=True)]
    case = f"idle worker among {workers}, {'plain and encrypted' if encrypted else 'plain'} networks"
    target = _TARGET_KB_PER_S if workers == _TARGET_WORKERS and not encrypted else None
    kinds = {kind: round(count / seconds / 1e3, 3) for kind, count in sent.most_common()}
    report.figure(f"{case}, sent", "kB/s", [sent.total() / seconds / 1e3], target, extra=kinds)
    report.figure(f"{case}, CPU", "ms/s", cpu)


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
    parser.add_argument("--workers", type=int, help=f"the size of the lab (default: {_TARGET_WORKERS})")
    parser.add_argument("--encrypted", action="store_true", help="encrypt one network; needs ESP")
    options = parse(parser, tasks=1)
    if options.only != "traffic" and (options.workers is not None or options.encrypted):
        parser.error("--workers and --encrypted need --only traffic")
    if options.workers is not None and options.workers < 1:
        parser.error("--workers must be at least 1")
    structlog.configure(
        wrapper_class=structlog.make_filtering_bound_logger(logging.WARNING),
        logger_factory=structlog.PrintLoggerFactory(sys.stderr),
    )
    with reporting("idle_worker", smoke=options.smoke) as report, tempfile.TemporaryDirectory() as folder:
        if options.only == "traffic":
            workers = options.workers or (2 if options.smoke else _TARGET_WORKERS)
            measure_traffic(report, Path(folder, "logs"), workers, encrypted=options.encrypted)
            return
        if options.only != "cpu":
            with closing(Lab(Path(folder))) as lab:
                measure_check(report, lab.host("w1"), options.tasks)
                measure_br_netfilter(report, lab)
        if options.only != "kernel":
            measure_cpu(report, Path(folder, "logs"), options.tasks)
