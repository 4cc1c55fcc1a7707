"""A web service that is updated start-first under requests, none of which may fail."""

from __future__ import annotations

import socket
import threading
import time
from collections.abc import Sequence
from dataclasses import dataclass, field
from pathlib import Path
from types import TracebackType
from typing import Final, Self

from google.protobuf.duration_pb2 import Duration
from tests.soak.actors import TIMEOUT_S, Actor, Context
from tests.soak.journal import Check
from tests.soak.services import make_spec
from tests.soak.web_server import PORT

from swarmnet.api.v1 import control_pb2 as control
from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.ids import SHORT_ID_LENGTH
from swarmnet.host.system import libc

WEB: Final = "web"
CALLERS: Final = "callers"
INGRESS: Final = "ingress"
"""The name of the routing mesh's network and service."""
_PUBLISHED: Final = 8080
_REQUEST_S: Final = 60.0
_PAUSE_S: Final = 0.05
_MAX_LOGGED: Final = 5


@dataclass(frozen=True, slots=True)
class Route:
    """A path to the web service. `namespace` is the client's network namespace, or empty for the lab's."""

    description: str
    namespace: str
    address: str
    port: int


@dataclass
class Requests:
    """A context manager that sends sequential requests over each route.

    Failures count only after a route's first response, because a host that has just recovered may still be
    setting up its load balancer.
    """

    routes: Sequence[Route]
    answered: int = 0
    failed: list[tuple[float, str]] = field(default_factory=list)
    """The monotonic time and a description of each failed request."""
    _stop: threading.Event = field(default_factory=threading.Event)
    _opened: set[Route] = field(default_factory=set)

    def open(self, timeout_s: float) -> list[str]:
        """Wait until every route has had a response, and return those that have had none at the timeout."""
        until = time.monotonic() + timeout_s
        while len(self._opened) < len(self.routes) and time.monotonic() < until:
            time.sleep(_PAUSE_S)
        return [route.description for route in self.routes if route not in self._opened]

    def __enter__(self) -> Self:
        self._threads = [threading.Thread(target=self._send_requests, args=(route,)) for route in self.routes]
        for thread in self._threads:
            thread.start()
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self._stop.set()
        for thread in self._threads:
            thread.join()

    def _send_requests(self, route: Route) -> None:
        try:
            if route.namespace:
                libc.setns(route.namespace, libc.CLONE_NEWNET)  # affects only this thread
        except FileNotFoundError:  # the client task has exited
            self._opened.add(route)
            return
        while not self._stop.wait(_PAUSE_S):
            begun = time.monotonic()
            try:
                with socket.create_connection((route.address, route.port), _REQUEST_S) as connection:
                    if not connection.recv(256):
                        raise ConnectionError("closed without an answer")
                self.answered += 1
                self._opened.add(route)
            except OSError as error:
                if route not in self._opened:
                    continue
                took_s = time.monotonic() - begun
                self.failed.append((begun, f"{route.description}: {error!r} after {took_s:.1f} s"))


class Web(Actor):
    """An actor that updates a two-replica service start-first, and checks that no request fails.

    Manager faults continue meanwhile. Worker faults are suspended, because a dead or disconnected worker
    cannot learn which tasks are about to stop.
    """

    name = "web"
    pause_s = (2.0, 15.0)

    def __init__(self, context: Context) -> None:
        super().__init__(context)
        self.answered = 0
        """The number of requests answered during updates."""
        # A task sees the host's programs, but not /root or /tmp, where this checkout may be.
        program = Path(__file__).with_name("web_server.py").read_text()
        self.spec = make_spec(WEB, "python3", "-c", program, replicas=2)
        self.spec.update.order = types.UPDATE_ORDER_START_FIRST
        self.spec.update.parallelism = 1
        self.spec.endpoint.ports.add(published=_PUBLISHED, target=PORT)
        self.spec.health.test[:] = ["CMD", "bash", "-c", f"</dev/tcp/127.0.0.1/{PORT}"]
        for name, seconds in (("interval", 10), ("start_interval", 1), ("start_period", 30)):
            getattr(self.spec.health, name).CopyFrom(Duration(seconds=seconds))

    def build(self) -> None:
        """Create the ingress network, the web service and its clients. Call this before the actors start."""
        request = control.CreateNetworkRequest(
            name=INGRESS, driver="overlay", options={"encrypted": "false"}, ingress=True
        )
        self.client.CreateNetwork(request)
        self.client.CreateService(control.CreateServiceRequest(spec=self.spec))
        callers = make_spec(CALLERS)
        callers.mode = types.SERVICE_MODE_GLOBAL
        callers.replicas = 0
        self.client.CreateService(control.CreateServiceRequest(spec=callers))
        for name in (WEB, CALLERS):
            self.settle(name)

    def act(self) -> None:
        with self.context.disruption_lock:
            self.wait(self._all_ready, "all workers are ready")
            for name in (INGRESS, WEB, CALLERS):
                self.settle(name)
            routes = self._routes()
            with Requests(routes) as requests:
                if unreachable := requests.open(TIMEOUT_S):
                    self.journal.fault(Check.WAIT, f"no request succeeds {' and '.join(unreachable)}", WEB)
                begun_s, begun = self.journal.now_s(), time.monotonic()
                self._update()
                self.settle(WEB)
            self.answered += requests.answered
        for at, what in requests.failed[:_MAX_LOGGED]:
            self.journal.note(f"at {begun_s + at - begun:.1f} s a request failed: {what}", WEB)
        if requests.failed:
            asked = len(requests.failed) + requests.answered
            text = f"{len(requests.failed)} of {asked} failed, such as {requests.failed[0][1]}"
            self.journal.fault(Check.REQUEST, text, WEB)

    def _update(self) -> None:
        self.spec.env[:] = [f"TURN={self.rng.random()}"]
        self.journal.record_action("start-first updates under requests", "web is updated, start-first", WEB)
        request = control.UpdateServiceRequest(ref=WEB, spec=self.spec)
        self.retry_call(self.client.UpdateService, request, "web is updated")

    def _all_ready(self) -> bool:
        workers = (self.cache.node(host.name) for host in self.context.workers)
        return all(node is not None and node.state == types.NODE_STATE_READY for node in workers)

    def _routes(self) -> list[Route]:
        """Return routes to the virtual IP from two tasks, and to the published port on two hosts."""
        workers = {each.name: each for each in self.context.workers}
        web, callers = self.cache.service(WEB), self.cache.service(CALLERS)
        assert web is not None
        assert callers is not None
        shared = callers.spec.networks[0]
        address = next(v.address for v in web.virtual_addresses if v.network_id == shared).split("/")[0]
        routes = []
        for task in self.rng.sample(self.running(callers), 2):
            host = workers[self.cache.nodes[task.node_id].hostname]
            handle = f"/run/swarmnet/netns/t-{task.meta.id[:SHORT_ID_LENGTH]}"
            namespace = self.context.lab.network_namespace(host, handle)
            routes.append(Route(f"from a task on {host.name} to {address}", namespace, address, PORT))
        for name in self.rng.sample(sorted(workers), 2):
            node = self.cache.node(name)
            assert node is not None
            outside = node.data_path_address
            routes.append(Route(f"to {name}'s port {_PUBLISHED}", "", outside, _PUBLISHED))
        return routes

    def running(self, service: types.Service) -> list[types.Task]:
        tasks = self.cache.tasks_of(service.meta.id)
        return [each for each in tasks if each.state == types.TASK_STATE_RUNNING == each.desired_state]
