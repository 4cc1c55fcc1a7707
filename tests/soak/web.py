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
from tests.soak.answerer import PORT
from tests.soak.hands import TIMEOUT_S, Hand, Stage
from tests.soak.journal import Check
from tests.soak.services import spec_of

from swarmnet.api.v1 import control_pb2 as control
from swarmnet.api.v1 import types_pb2 as types
from swarmnet.cli.lab import linux
from swarmnet.core.ids import SHORT_ID_LENGTH

WEB: Final = "web"
CALLERS: Final = "callers"
INGRESS: Final = "ingress"
"""Network and service of the routing mesh."""
_PUBLISHED: Final = 8080
_REQUEST_S: Final = 60.0
_PAUSE_S: Final = 0.05
_TOLD: Final = 5


@dataclass(frozen=True, slots=True)
class Way:
    """`namespace`: whose network the requests come from; empty for the lab's own."""

    words: str
    namespace: str
    address: str
    port: int


@dataclass
class Requests:
    """One after the other on each way, as long as the context lasts. They count from the first answer on: a
    host that has only just come back may still be starting what leads to the service."""

    ways: Sequence[Way]
    answered: int = 0
    failed: list[tuple[float, str]] = field(default_factory=list)
    """When, by a monotonic clock, and what."""
    _over: threading.Event = field(default_factory=threading.Event)
    _opened: set[Way] = field(default_factory=set)

    def open(self, patience_s: float) -> list[str]:
        """Returns when all ways lead there, or time is up: those that do not."""
        until = time.monotonic() + patience_s
        while len(self._opened) < len(self.ways) and time.monotonic() < until:
            time.sleep(_PAUSE_S)
        return [way.words for way in self.ways if way not in self._opened]

    def __enter__(self) -> Self:
        self._threads = [threading.Thread(target=self._ask, args=(way,)) for way in self.ways]
        for thread in self._threads:
            thread.start()
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self._over.set()
        for thread in self._threads:
            thread.join()

    def _ask(self, way: Way) -> None:
        try:
            if way.namespace:
                linux.setns(way.namespace, linux.CLONE_NEWNET)  # of this thread alone
        except FileNotFoundError:  # the task from which to ask has ended meanwhile
            self._opened.add(way)
            return
        while not self._over.wait(_PAUSE_S):
            begun = time.monotonic()
            try:
                with socket.create_connection((way.address, way.port), _REQUEST_S) as line:
                    if not line.recv(256):
                        raise ConnectionError("closed without an answer")
                self.answered += 1
                self._opened.add(way)
            except OSError as error:
                if way not in self._opened:
                    continue
                took_s = time.monotonic() - begun
                self.failed.append((begun, f"{way.words}: {error!r} after {took_s:.1f} s"))


class Web(Hand):
    """Two tasks, in turn with another setting. Managers may be killed meanwhile, and leaders moved. But a
    worker that is dead, or cut off, cannot be told which tasks are about to end."""

    name = "web"
    pause_s = (2.0, 15.0)

    def __init__(self, stage: Stage) -> None:
        super().__init__(stage)
        self.answered = 0
        """Requests, while the service was updated."""
        # A task sees the host's programs, but neither /root nor /tmp, where these sources may lie.
        program = Path(__file__).with_name("answerer.py").read_text()
        self.spec = spec_of(WEB, "python3", "-c", program, replicas=2)
        self.spec.update.order = types.UPDATE_ORDER_START_FIRST
        self.spec.update.parallelism = 1
        self.spec.endpoint.ports.add(published=_PUBLISHED, target=PORT)
        self.spec.health.test[:] = ["CMD", "bash", "-c", f"</dev/tcp/127.0.0.1/{PORT}"]
        for name, seconds in (("interval", 10), ("start_interval", 1), ("start_period", 30)):
            getattr(self.spec.health, name).CopyFrom(Duration(seconds=seconds))

    def build(self) -> None:
        """Before the hands begin."""
        request = control.CreateNetworkRequest(
            name=INGRESS, driver="overlay", options={"encrypted": "false"}, ingress=True
        )
        self.client.CreateNetwork(request)
        self.client.CreateService(control.CreateServiceRequest(spec=self.spec))
        callers = spec_of(CALLERS)
        callers.mode = types.SERVICE_MODE_GLOBAL
        callers.replicas = 0
        self.client.CreateService(control.CreateServiceRequest(spec=callers))
        for name in (WEB, CALLERS):
            self.settle(name)

    def act(self) -> None:
        with self.stage.wires:
            self.wait(self._all_ready, "all workers are ready")
            for name in (INGRESS, WEB, CALLERS):
                self.settle(name)
            ways = self._ways()
            with Requests(ways) as requests:
                if shut := requests.open(TIMEOUT_S):
                    self.journal.fault(Check.WAIT, f"no request comes through {' and '.join(shut)}", WEB)
                begun_s, begun = self.journal.now_s(), time.monotonic()
                self._update()
                self.settle(WEB)
            self.answered += requests.answered
        for at, what in requests.failed[:_TOLD]:
            self.journal.note(f"at {begun_s + at - begun:.1f} s a request failed: {what}", WEB)
        if requests.failed:
            asked = len(requests.failed) + requests.answered
            text = f"{len(requests.failed)} of {asked} failed, such as {requests.failed[0][1]}"
            self.journal.fault(Check.REQUEST, text, WEB)

    def _update(self) -> None:
        self.spec.env[:] = [f"TURN={self.choose.random()}"]
        self.journal.did("start-first updates under requests", "web is updated, start-first", WEB)
        request = control.UpdateServiceRequest(ref=WEB, spec=self.spec)
        self.ask(self.client.UpdateService, request, "web is updated")

    def _all_ready(self) -> bool:
        workers = (self.picture.node(host.name) for host in self.stage.workers)
        return all(node is not None and node.state == types.NODE_STATE_READY for node in workers)

    def _ways(self) -> list[Way]:
        """From two hosts by the service's own address, and by the published port of two."""
        workers = {each.name: each for each in self.stage.workers}
        web, callers = self.picture.service(WEB), self.picture.service(CALLERS)
        assert web is not None
        assert callers is not None
        shared = callers.spec.networks[0]
        address = next(v.address for v in web.virtual_addresses if v.network_id == shared).split("/")[0]
        ways = []
        for task in self.choose.sample(self.running(callers), 2):
            host = workers[self.picture.nodes[task.node_id].hostname]
            handle = f"/run/swarmnet/netns/t-{task.meta.id[:SHORT_ID_LENGTH]}"
            namespace = self.stage.lab.network_namespace(host, handle)
            ways.append(Way(f"from a task on {host.name} to {address}", namespace, address, PORT))
        for name in self.choose.sample(sorted(workers), 2):
            node = self.picture.node(name)
            assert node is not None
            outside = node.data_path_address
            ways.append(Way(f"to {name}'s port {_PUBLISHED}", "", outside, _PUBLISHED))
        return ways

    def running(self, service: types.Service) -> list[types.Task]:
        tasks = self.picture.tasks_of(service.meta.id)
        return [each for each in tasks if each.state == types.TASK_STATE_RUNNING == each.desired_state]
