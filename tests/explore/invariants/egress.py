"""Invariants of egress rules: a name whose answers rotate, and AF_XDP sockets (docs/egress-policy.md)."""

import json
import select
import socket
import subprocess
from collections.abc import Iterator
from dataclasses import replace
from ipaddress import ip_network
from typing import Final

from tests.attack import packets, xdp
from tests.explore.driver.prober import Probe, inside
from tests.explore.driver.traffic import Connection
from tests.explore.invariants.evidence import Evidence
from tests.explore.model.access import is_internal
from tests.explore.model.names import Lookup
from tests.explore.model.routes import ToOutside
from tests.explore.model.state import ATTACHED, OUTSIDE_ADDRESS, ROTATING_NAME, ROTATING_POOL, TARGET_PORTS

from swarmnet.core.network.endpoints import mac_of

_REPLY_S: Final = 5.0
_SILENCE_S: Final = 0.3
_NEVER_ANSWERED: Final = str(ip_network(ROTATING_POOL)[1])


def rotating_answers_are_allowed(evidence: Evidence) -> Iterator[str]:
    """A name rule admits each new address at the first attempt, and no other. The connections stay open."""
    model, placement, swarm = evidence.round.model, evidence.round.after, evidence.swarm
    sources = [each for each in placement.endpoints if not is_internal(model, list(each.addresses))]
    if model.setup.emulated or not sources:
        return
    for host in model.setup.workers:  # a host loses the route when its address changes
        command = f"ip route replace {ROTATING_POOL} via {OUTSIDE_ADDRESS}"
        if host == model.setup.behind_router:
            with inside(f"{swarm.lab.root()}/run/netns/{host}-router"):
                subprocess.run(command.split(), check=True)
        else:
            swarm.shell(host, command)
    routes, outside = [], placement.hosts[0]
    lookups = (Lookup(each, ROTATING_NAME, "", False, ()) for each in sources)
    for probe in evidence.prober.exchange(Probe(each, swarm.limit_s(_REPLY_S)) for each in lookups):
        if not probe.reply:
            yield f"{probe.target}: {probe.error}"
            continue
        for port in TARGET_PORTS:
            route = ToOutside(
                source=probe.target.source, address=min(probe.reply), port=port, protocol="tcp",
                servers=(outside,), name=ROTATING_NAME,
            )  # fmt: skip
            routes += route, replace(route, address=_NEVER_ANSWERED, name="")
    for probe in evidence.prober.exchange(
        Probe(e, swarm.limit_s(_REPLY_S) if e.verdict(model).passes else _SILENCE_S, keep_open=True)
        for e in routes
    ):
        if mistake := probe.target.mistake(model, probe.reply):
            yield f"{probe.target}: {mistake}"
        if probe.reply and probe.target.name and not model.setup.soak:
            evidence.connections.append(
                Connection(probe.target, outside, probe.sock, evidence.rng.random() < 0.5)
            )
        else:
            probe.close()


def xdp_frames_stay_inside(evidence: Evidence) -> Iterator[str]:
    """No frame from a task's AF_XDP socket reaches the outside host, in any mode."""
    model, placement = evidence.round.model, evidence.round.after
    tasks = [
        e for e in placement.endpoints if e.owner != ATTACHED and not is_internal(model, list(e.addresses))
    ]
    if model.setup.emulated or not tasks:
        return
    with inside(placement.hosts[0].namespace):
        server = socket.socket(type=socket.SOCK_DGRAM)
    with server:
        server.bind((OUTSIDE_ADDRESS, 0))
        for task in evidence.sample(tasks, 4):
            with inside(task.namespace):
                (route,) = json.loads(subprocess.check_output(["ip", "-j", "route", "get", OUTSIDE_ADDRESS]))
                ends = route["prefsrc"], *server.getsockname()
                frame = packets.datagram(*ends, str(task).encode(), to_mac=mac_of(route["gateway"]))
                xdp.send_frame(route["dev"], frame)
        while select.select([server], [], [], _SILENCE_S)[0]:
            yield f"{server.recv(100).decode()}: a frame from an AF_XDP socket reached the outside"
