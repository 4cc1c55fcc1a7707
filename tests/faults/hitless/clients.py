"""The explorer's traffic for `make upgrade`: TCP and UDP to tasks, virtual IPs and published ports.

Nothing excuses a wrong result, because an upgrade promises to disturb no connection.
"""

import random
import time
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import Final

from tests.explore import plan as plans
from tests.explore.driver import outside
from tests.explore.driver.prober import Probe, Prober
from tests.explore.driver.swarm import Swarm
from tests.explore.driver.traffic import Connection, Traffic
from tests.explore.model.routes import Flow, Route, all_routes
from tests.explore.model.state import OUTSIDE_ADDRESS, Model, Setup
from tests.faults.hitless.swarm import ExperimentError, eventually

from swarmnet.lab import Lab

_CONNECTIONS: Final = 60
_REPLY_S: Final = 20.0
_SILENCE_S: Final = 2.0
_READY_S: Final = 120.0


def _plan(setup: Setup) -> Iterator[str]:
    port = "--publish=published={},protocol={},target=80,mode={},client-address={},from={},host-ip=any".format
    server = [
        port(8080, "tcp", "ingress", "default", "any"),
        port(8080, "udp", "ingress", "default", OUTSIDE_ADDRESS),
        port(8082, "tcp", "ingress", "keep", "any"),
        "--allow-from=sb:80 --allow-from=sb:81/udp",
    ]
    client = [port(8081, "tcp", "host", "default", "any")]
    if not setup.emulated:
        client.append(f"--egress-policy=enforce --allow-to={OUTSIDE_ADDRESS}:80")
    yield "network create front --opt=encrypted --opt=policy=enforce"
    yield f"service create sa --network=name=front --replicas=2 {' '.join(server)}"
    yield f"service create sb --network=name=front --mode=global {' '.join(client)}"


class Clients:
    def __init__(self, lab: Lab, heartbeat_s: int) -> None:
        """Create the services, and wait until all their routes behave as the explorer's model says."""
        emulated = "User Mode Linux" in Path("/proc/cpuinfo").read_text()
        setup = Setup(managers=3, esp=True, emulated=emulated, heartbeat_s=heartbeat_s)
        self._swarm = swarm = Swarm(lab, Model(setup))
        self._prober = Prober()
        outside.start(lab, swarm.server, setup.workers)
        for line in _plan(setup):
            self._create(line)
        self._placement = swarm.locate()
        self._routes = [each for each in all_routes(swarm.model, self._placement) if each.flow is Flow.NEW]
        self._await_routes()

    def _create(self, line: str) -> None:
        """Perform a line without the explorer's journal."""
        self._swarm.model = plans.after(self._swarm.model, line)
        kind, verb, name, *options = line.split()
        rest = ["--quiet", f"--name={name}", "host", *self._swarm.server] if kind == "service" else [name]
        self._swarm.command(kind, verb, *options, *rest)

    def _await_routes(self) -> None:
        wrong: list[Probe] = []

        def are_right() -> bool:
            wrong[:] = self._wrong(self._prober.exchange(Probe(each, _SILENCE_S) for each in self._routes))
            return not wrong

        try:
            eventually(are_right, "all routes are right before the upgrade", _READY_S)
        except ExperimentError as error:
            raise ExperimentError("\n".join([str(error), *map(self._describe, wrong)])) from None

    def start(self) -> None:
        """Open connections, half of which stay idle, and start the traffic."""
        chosen = random.sample(list(filter(self._passes, self._routes)), _CONNECTIONS)
        self._connections = []
        for number, probe in enumerate(
            self._prober.exchange(Probe(e, _REPLY_S, keep_open=True) for e in chosen)
        ):
            if self._wrong([probe]):
                raise ExperimentError(self._describe(probe))
            server = next(each for each in probe.target.servers if probe.reply.startswith(f"{each.id} "))
            self._connections.append(Connection(probe.target, server, probe.sock, is_busy=number % 2 == 0))
        self._traffic = Traffic(self._swarm.model, self._placement, self._connections)

    def finish(self) -> tuple[int, list[str]]:
        """Stop, and try each route and open connection once more. Return the probes' number and mistakes."""
        probes = [each for each in self._traffic.finish() if isinstance(each.target, Route)]
        probes += self._prober.exchange(each.probe(_REPLY_S) for each in self._connections)
        probes += self._prober.exchange(
            Probe(e, _REPLY_S if self._passes(e) else _SILENCE_S) for e in self._routes
        )
        broken = [f"{each.route}, open: {each.error}" for each in self._connections if each.error]
        return len(probes), [*map(self._describe, self._wrong(probes)), *broken]

    def _passes(self, route: Route) -> bool:
        return bool(route.servers) and route.verdict(self._swarm.model).passes

    def _wrong(self, probes: Iterable[Probe]) -> list[Probe]:
        return [each for each in probes if each.target.mistake(self._swarm.model, each.reply)]

    def _describe(self, probe: Probe) -> str:
        when = time.strftime("%T", time.gmtime(probe.sent_at - time.monotonic() + time.time()))
        mistake = probe.target.mistake(self._swarm.model, probe.reply)
        return f"{when} {probe.target}{', open' * probe.keep_open}: {mistake} ({probe.reply or probe.error})"
