"""Shutdown, power-off and boot of a lab's hosts. A shutdown follows the shipped systemd units:

tasks ─► swarmnet-manager ─► container runtimes ─► swarmnet-worker ─► all other processes ─► power-off
"""

from collections.abc import Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Final

from swarmnet.cli.lab import init_requests, processes
from swarmnet.cli.lab.daemons import Daemon
from swarmnet.cli.lab.instance import DaemonKind, Host, Instance
from swarmnet.core.errors import FailedPrecondition, InvalidArgument

STOP_TIMEOUTS_S: Final[Mapping[DaemonKind, float]] = {"manager": 30.0, "worker": 60.0}
"""The units' TimeoutStopSec."""
_RUNTIMES: Final = (("nomad",), ("dockerd", "podman"), ("containerd",))
"""The programs in the worker unit's Before=, in the order in which they stop."""
_RUNTIME_TIMEOUT_S: Final = 90.0
_OTHERS_TIMEOUT_S: Final = 10.0


def shutdown(lab: Instance, names: Sequence[str]) -> None:
    hosts = _select(lab, names, "shut down", must_be_on=True)
    for host in hosts:
        if Path(f"{lab.root()}/proc/{host.pid}/ns/uts").samefile("/proc/self/ns/uts"):
            raise FailedPrecondition(
                f"cannot shut down {host.name}: this command runs on it", hint="Run it in the lab's shell."
            )
        if init_requests.exchange(lab, [host], "is-disk-frozen") == [init_requests.YES]:
            raise FailedPrecondition(
                f"cannot shut down {host.name}: its disk is frozen", hint="Heal the disk, or cut the power."
            )
    with ThreadPoolExecutor(len(hosts)) as pool:
        list(pool.map(lambda host: _shut_down(lab, host), hosts))


def power_off(lab: Instance, names: Sequence[str]) -> None:
    init_requests.ask(lab, _select(lab, names, "power off", must_be_on=True), "power-off")


def boot(lab: Instance, names: Sequence[str], *, wait: bool) -> None:
    hosts = _select(lab, names, "boot", must_be_on=False)
    init_requests.ask(lab, hosts, "power-on")
    daemons = [each for host in hosts for each in Daemon.enabled_on(lab, host)]
    for each in daemons:
        each.start_as_before()
    if wait:
        for each in daemons:
            each.wait_until_answering()


def _select(lab: Instance, names: Sequence[str], verb: str, *, must_be_on: bool) -> list[Host]:
    if not (hosts := list(dict.fromkeys(map(lab.host, names)))):
        raise InvalidArgument(f"no host to {verb}", hint="Name at least one.")
    for host in hosts:
        if must_be_on:
            lab.require_on(host, verb)
        elif lab.is_on(host.name):
            raise FailedPrecondition(
                f"cannot {verb} {host.name}: it is on", hint="Shut it down or power it off first."
            )
    return hosts


def _shut_down(lab: Instance, host: Host) -> None:
    daemons = {each.kind: each for each in Daemon.enabled_on(lab, host)}
    if "worker" in daemons:
        daemons["worker"].run_beside("--stop-tasks")
    running = processes.on_host(lab, host)

    def stop(kind: DaemonKind) -> None:
        if kind in daemons:
            own = daemons[kind].process()
            processes.terminate([each for each in running if each.path == own], STOP_TIMEOUTS_S[kind])

    stop("manager")
    for programs in _RUNTIMES:
        processes.terminate([each for each in running if each.name in programs], _RUNTIME_TIMEOUT_S)
    stop("worker")
    processes.terminate(processes.on_host(lab, host), _OTHERS_TIMEOUT_S)
    init_requests.ask(lab, [host], "power-off")
