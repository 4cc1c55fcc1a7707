"""The events of bench/availability, inside one lab.

    python -m bench.availability.events FILE plain|encrypted full|smoke idle|busy PROGRAMS (PROGRAMS EVENT)...

The swarm starts with the daemons in the first directory PROGRAMS, and only `upgrade` may name a new one.
Appends the line [PROGRAMS, EVENT, case, window, conntrack entries] to FILE for each measurement.
"""

import json
import os
import socket
import subprocess
import sys
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from functools import partial
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Final

from bench.availability.app import CRASH
from bench.availability.stage import WORKERS, Stage, Window, note, wait_until
from bench.busy.neighbours import Traffic
from tests.support.registries import Storage, serving
from tests.unit.image_layouts import file, link, packed

from swarmnet.api.v1 import types_pb2 as types
from swarmnet.cli.lab import faults, layouts
from swarmnet.core.limits import GOSSIP_PORT, MANAGER_PORT
from swarmnet.lab import Lab

Cases = Iterator[tuple[str, Window]]

_POWER_CUTS: Final = 5
_CRASHES: Final = 3
_EXIT_S: Final = 30.0
_OFF_S: Final = 5.0
_ISOLATED_S: Final = 25.0
"""Well beyond the 15 s after which a worker is marked down."""
_BLOCKED_S: Final = 25.0
_PULLS: Final = 3
_REGISTRY: Final = "127.0.0.1:5019"
_LARGE_IMAGE_BYTES: Final = 300 * 10**6
_USR_LINKS: Final = ("bin", "lib", "lib64")
IMAGE_LACKED: Final = "stop-first update to a 300 MB image that the node lacks"
IMAGE_PRESENT: Final = "stop-first update to a 300 MB image that the node has"
_SPREAD: Final = "--replicas 2 --replicas-max-per-node 1"
_TRAFFIC: Final = {"plain": Traffic(looks_up=True), "encrypted": Traffic(connections_per_s=60, looks_up=True)}
"""Encrypted swarms may run in user-mode-linux, where all hosts share one slow CPU."""
_SMOKE_ENTRIES: Final = 200


def drain(stage: Stage) -> Cases:
    def measure(replicas: int, order: str) -> Window:
        def has_moved() -> bool:
            hosts = stage.placement()
            return len(hosts) == replicas and "w2" not in hosts

        options = f"--replicas {replicas} --update-order {order}"
        with stage.serving(["w2"] * replicas, options, pools=True), stage.counting() as window:
            stage.set_availability(["w2"], types.AVAILABILITY_DRAIN)
            wait_until(has_moved, "the tasks have left w2")
        stage.set_availability(["w2"], types.AVAILABILITY_ACTIVE)
        return window

    yield "drain of both stop-first replicas", measure(2, "stop-first")
    yield "drain of the only start-first replica", measure(1, "start-first")


def roll_out(stage: Stage) -> Cases:
    with stage.serving(["w2"] * 2, "--replicas 2 --constraint node.hostname==w2"), stage.counting() as window:
        stage.replace_tasks()
    yield "rolling update of two replicas", window


def pull(stage: Stage) -> Cases:
    """Update the only replica to a large image. The images get their programs from the host's /usr."""
    small, large = (f"{_REGISTRY}/web:{tag}" for tag in ("small", "large"))
    options = "--constraint node.hostname==w2 --mount type=bind,source=/usr,target=/usr,readonly"
    with _registry(stage), stage.serving(["w2"], options, image=small):
        for _ in range(1 if stage.smoke else _PULLS):
            for case in IMAGE_LACKED, IMAGE_PRESENT:
                with stage.counting() as window:
                    stage.update_image(large)
                yield case, window
                stage.update_image(small)
            stage.remove_image(large)


@contextmanager
def _registry(stage: Stage) -> Iterator[None]:
    """Serve both images on the loopback interfaces of the managers and w2."""
    with TemporaryDirectory() as folder, ExitStack() as servers:
        storage, links = (
            Storage(Path(folder), "web"),
            packed([link(name, f"usr/{name}") for name in _USR_LINKS]),
        )
        data = packed([file("data", os.urandom(1 if stage.smoke else _LARGE_IMAGE_BYTES))])
        storage.tag("small", storage.image(links))
        storage.tag("large", storage.image(links, data))
        for host in (*(each.name for each in stage.lab.of_kind("manager")), "w2"):
            servers.enter_context(serving(Path(folder), _REGISTRY, partial(stage.lab.popen, host)))
        yield


def reboot(stage: Stage) -> Cases:
    def measure(host: str, options: str) -> Window:
        with stage.serving(["m1", "w2"], f"{_SPREAD} {options}"), stage.counting() as window:
            stage.lab.shutdown(host)
            _boot_later(stage, host, tasks=2)
        return window

    yield "reboot of a worker whose replica cannot move", measure("w2", "--constraint node.hostname!=w1")
    yield "reboot of the leader's host", measure("m1", "")


def restart(stage: Stage) -> Cases:
    yield "restart of each daemon", _replace_daemons(stage)


def upgrade(stage: Stage) -> Cases:
    yield "upgrade of each daemon", _replace_daemons(stage)


def isolate(stage: Stage) -> Cases:
    with stage.serving(["w2"], "--constraint node.hostname==w2"), stage.counting() as window:
        stage.lab.impair("w2", loss=1, ports=[MANAGER_PORT])
        stage.observe(_ISOLATED_S)
        stage.lab.heal()
        stage.wait_for_nodes()
        stage.wait_for_answers(1)
    yield "pinned task's worker loses the managers", window


def crash(stage: Stage) -> Cases:
    """Crash the only replica just after the quorum is lost. Of three managers, the leader is left."""
    managers = [host.name for host in stage.lab.of_kind("manager")]
    killed = managers[len(managers) // 2 :]
    with stage.serving(["w2"], ""):
        for host in killed:
            stage.lab.kill(host, daemon="manager")
        for _ in range(1 if stage.smoke else _CRASHES):
            with stage.counting() as window:
                _crash_server(stage)
                stage.wait_for_answers(1)
            yield "crash without managers", window
        for host in killed:
            stage.start(host, "manager").wait_until_answering()
        stage.wait_for_nodes()


def cut_power(stage: Stage) -> Cases:
    with stage.serving(WORKERS, "--mode global"):
        for _ in range(1 if stage.smoke else _POWER_CUTS):
            with stage.counting() as window:
                stage.lab.power_off("w2")
                _boot_later(stage, "w2", tasks=len(WORKERS))
            yield "power loss", window


def block(stage: Stage) -> Cases:
    """Drop w2's tunnel packets on the lab's bridge. Gossip and its session with the managers still pass."""
    (port,) = layouts.ports(stage.lab.layout, "w2").values()
    rules = f"""table {faults.TABLE} {{
        chain tunnels {{
            type filter hook forward priority 0
            iifname != "{port}" oifname != "{port}" accept
            meta l4proto esp drop
            udp sport != {GOSSIP_PORT} udp dport != {GOSSIP_PORT} drop
        }}
    }}"""
    with stage.serving(WORKERS, "--mode global"):
        with stage.counting() as window:
            subprocess.run(["nft", "-f", "-"], input=rules, text=True, check=True)
            stage.observe(_BLOCKED_S)
        yield "blocked data path", window
        stage.lab.heal()
        stage.wait_for_answers(len(WORKERS))


def _crash_server(stage: Stage) -> None:
    with socket.create_connection((str(stage.lab.host("w1").address), 8080), _EXIT_S) as connection:
        connection.sendall(CRASH)
        connection.recv(1)  # returns when the server has ended


def _boot_later(stage: Stage, host: str, *, tasks: int) -> None:
    note(f"{host} is off")
    stage.observe(_OFF_S)
    stage.lab.boot(host)
    stage.wait_for_nodes()
    stage.wait_for_answers(tasks)


def _replace_daemons(stage: Stage) -> Window:
    with stage.serving(["m1", "w2"], _SPREAD), stage.counting() as window:
        for host, kind in stage.daemons:
            note(f"the {kind} on {host} restarts")
            stage.lab.stop(host, daemon=kind, keep_sockets=kind == "worker")
            stage.start(host, kind).wait_until_answering()
            stage.wait_for_nodes()
    return window


EVENTS: Final[dict[str, Callable[[Stage], Cases]]] = {
    "upgrade": upgrade,
    "restart": restart,
    "drain": drain,
    "rollout": roll_out,
    "pull": pull,
    "reboot": reboot,
    "isolation": isolate,
    "crash": crash,
    "power": cut_power,
    "blocked": block,
}


def main() -> None:
    path, network, size, hosts, first, *steps = sys.argv[1:]
    stage = Stage(Lab.load(), Path(first), smoke=size == "smoke")
    stage.build(encrypted=network == "encrypted")
    if hosts == "busy":
        stage.make_busy(_TRAFFIC[network].scaled_to(_SMOKE_ENTRIES) if stage.smoke else _TRAFFIC[network])
    with open(path, "a") as results:
        for programs, event in zip(steps[::2], steps[1::2], strict=True):
            note(f"--- {event}, with {programs}")
            stage.programs = Path(programs)
            for case, window in EVENTS[event](stage):
                print(json.dumps([programs, event, case, window, stage.entries]), file=results, flush=True)


if __name__ == "__main__":
    main()
