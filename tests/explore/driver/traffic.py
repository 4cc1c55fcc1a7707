"""Traffic during a round: a steady sample of the last check's probes, and requests on open connections."""

import errno
import os
import random
import socket
import threading
import time
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, field
from typing import Final

from tests.explore.driver.prober import Probe, Prober
from tests.explore.model.names import Lookup, all_lookups
from tests.explore.model.routes import Flow, Route, all_routes
from tests.explore.model.state import Endpoint, Model, Placement

_TICK_S: Final = 0.1
_PER_TICK: Final = 4
"""The probes of each group."""
_REPLY_S: Final = 5.0
_SILENCE_S: Final = 1.0
_IN_USE_S: Final = 20.0
"""Less than the shortest timeout of a UDP flow."""
Groups = Sequence[Sequence[Route | Lookup]]


@dataclass(eq=False)
class Connection:
    """A TCP connection or UDP flow that stays open from one check to the next."""

    route: Route
    server: Endpoint
    sock: socket.socket
    is_busy: bool
    """True if it carries requests during the round."""
    error: str = ""
    failure: Probe | None = None
    moved_to: str = ""
    """Another server that answered while the flow was in use."""
    used_at: float = field(default_factory=time.monotonic)

    def note(self, probe: Probe) -> None:
        if (answerer := probe.reply.split()[0]) == self.server.id:
            self.used_at = probe.sent_at
        elif probe.finished_at < self.used_at + _IN_USE_S:
            self.moved_to = answerer

    def probe(self, timeout_s: float) -> Probe:
        return Probe(self.route, timeout_s, self.sock, keep_open=True)


def _evenly(groups: Groups, count: int) -> Iterable[Route | Lookup]:
    return (one for each in groups if each for one in random.choices(each, k=count))


class Traffic:
    """A thread that probes until it is stopped."""

    def __init__(
        self,
        model: Model,
        placement: Placement,
        connections: Sequence[Connection],
        choose: Callable[[Groups, int], Iterable[Route | Lookup]] = _evenly,
    ) -> None:
        self._choose = choose
        self._probes: list[Probe] = []
        self.prober = Prober()
        self._model = model
        self._busy = {each.sock: each for each in connections if each.is_busy}
        self._ready = list(self._busy.values())
        routes = [each for each in all_routes(model, placement) if each.servers and each.flow is Flow.NEW]
        lookups = list(all_lookups(model, placement))
        self._groups: list[Sequence[Route | Lookup]] = [
            routes,
            [each for each in routes if each.service and each.verdict(model).passes],
            lookups,
            [each for each in lookups if all(each.answers)],
        ]
        self._stopping = threading.Event()
        self._thread = threading.Thread(target=self._run, daemon=True)
        self._thread.start()

    def stop(self) -> None:
        """Send no more probes."""
        self._stopping.set()

    def finish(self) -> list[Probe]:
        """Wait for the probes in flight, and return all but those on open connections."""
        self.stop()
        self._thread.join()
        return self._probes

    def _run(self) -> None:
        slowness = self._model.setup.slowness
        while not self._stopping.is_set():
            tick_ends = time.monotonic() + _TICK_S * slowness
            for target in self._choose(self._groups, _PER_TICK):
                self.prober.launch(Probe(target, _REPLY_S * slowness))
            for connection in self._ready[:_PER_TICK]:
                self.prober.launch(connection.probe(_REPLY_S * slowness))
            del self._ready[:_PER_TICK]
            self._collect(_TICK_S * slowness)
            self._stopping.wait(tick_ends - time.monotonic())
        pending = (each for each in self.prober.pending() if isinstance(each.target, Route))
        denied = {each for each in pending if not each.target.verdict(self._model).passes}
        for each in denied:  # the check does not wait for their timeouts, so their silence proves nothing
            each.timeout_s = _SILENCE_S
        while self.prober.in_flight:
            self._collect(_TICK_S)
        self._probes = [each for each in self._probes if each.reply or each not in denied]

    def _collect(self, wait_s: float) -> None:
        for probe in self.prober.collect(wait_s):
            if not probe.keep_open:
                self._probes.append(probe)
                if probe.sock is None and probe.error == os.strerror(errno.ENOENT):
                    ended = probe.target.source  # its share of the probes goes to the other clients
                    self._groups = [[e for e in group if e.source is not ended] for group in self._groups]
            elif probe.reply:
                self._busy[probe.sock].note(probe)
                self._ready.append(self._busy[probe.sock])
            else:
                self._busy[probe.sock].error, self._busy[probe.sock].failure = probe.error, probe
