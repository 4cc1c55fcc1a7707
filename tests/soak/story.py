"""The run, inside its lab: churn and faults, then all taken away, and what the hosts' daemons need then.

    python -m tests.soak.story FOLDER SECONDS SEED      (run.py makes the lab)

It is done twice. The first time is short: what a swarm makes once, and keeps, is there after that, and what
has a limit is full. What happens goes to standard error, the figures and the story of each fault to files in
the folder.
"""

from __future__ import annotations

import os
import sys
import threading
import time
from pathlib import Path
from typing import Final

from bench.report import line
from tests.soak import footprint, history
from tests.soak.clock import Clocks
from tests.soak.faults import Faults
from tests.soak.footprint import DESCRIPTORS, MEMORY, PROCESSES, STATE, SURPLUS, Footprint
from tests.soak.hands import Hand, Stage, Stuck
from tests.soak.journal import Check, Journal
from tests.soak.judge import FAILS, Silences
from tests.soak.objects import Clients, Keys, Objects
from tests.soak.picture import Picture
from tests.soak.services import SHARED, Services, spec_of
from tests.soak.web import CALLERS, INGRESS, WEB, Web

from swarmnet.api.v1 import control_pb2 as control
from swarmnet.cli.lab.instance import Lab

FIGURES: Final = "figures.jsonl"
BROKEN: Final = "broken"
LONG_S: Final = 1200.0
"""In less time than this nobody can tell what grows from what is being filled."""
_BRIEF_S: Final = 60.0
"""In at most this time, faults come one soon after the other."""
_SOON_S: Final = (1.0, 4.0)
_WARM: Final = 0.25
"""Of the time, before it is measured for the first time."""
_AFTER_FILLING_S: Final = 360.0
"""Until the last changes that managers remember are those of the churn, as at the end, and not the much
smaller ones of the filling."""
_TELL_S: Final = 30.0
_LOOK_S: Final = 3.0
_SETTLES_S: Final = 90.0
"""More than a minute: so long data keys, and keys that were retired, may stay after their last use."""


class Story:
    def __init__(self, lab: Lab, folder: Path, seed: int) -> None:
        self._folder = folder
        self._journal = Journal(folder, [host.name for host in lab.of_kind("manager")], f"seed {seed}")
        silences = Silences()
        sockets = [f"unix:{lab.socket(host)}" for host in lab.of_kind("manager")]
        self._picture = Picture(sockets, self._journal, silences)
        self._stage = stage = Stage(lab, seed, self._picture, self._journal, silences)
        self._web = Web(stage)
        self._hands: list[Hand] = [Services(stage, 1), Services(stage, 2), Objects(stage), Keys(stage)]
        self._faults = Faults(stage, Clocks.of_lab())
        self._hands += [Clients(stage), self._web, self._faults]
        self._long = False
        self.ok = True

    def figure(self, case: str, count: int, reach: int | None = None) -> None:
        told = line("soak", case, "times", [count], reach)
        self.ok = self.ok and '"ok": false' not in told
        with (self._folder / FIGURES).open("a") as file:
            file.write(f"{told}\n")

    def tell(self, seconds: float) -> None:
        self._long = seconds >= LONG_S
        if seconds <= _BRIEF_S:
            self._faults.pause_s = _SOON_S
        self._picture.begin()
        try:
            self._live(seconds * _WARM, history.begin(self._stage.sockets()) if self._long else None)
            before = self._rest({})
            self._live(seconds * (1 - _WARM))
            self._compare(before, self._rest(before))
        except Stuck:
            self._journal.say("the run cannot go on")
        for what, count in sorted(self._journal.counts.items()):
            self.figure(what, count)
        self.figure("requests answered in start-first updates", self._web.answered)
        for check in Check:
            self.figure(check, self._journal.faults[check], 0)

    def _live(self, seconds: float, filling: threading.Thread | None = None) -> None:
        self._build()
        self._journal.say("the churn begins")
        self._stage.over.clear()
        for hand in self._hands:
            hand.start()
        until = time.monotonic() + seconds
        while (left_s := until - time.monotonic()) > 0:
            time.sleep(min(left_s, _TELL_S))
            if filling is not None and filling.is_alive():
                until = max(until, time.monotonic() + _AFTER_FILLING_S)
            self._start_the_dead()
            self._journal.say(f"{sum(self._journal.counts.values())} things done, faults: {self._found()}")
        self._stage.over.set()
        for hand in self._hands:
            hand.join()
        self._take_away()
        for hand in self._hands:
            hand.client.close()  # a connection to some manager, which is none of its own
        self._journal.say("all is removed")

    def _start_the_dead(self) -> None:
        """Those that the run has not killed."""
        lab = self._stage.lab
        for host in (*self._stage.managers, *self._stage.workers):
            pid = (lab.folder / "pids" / host.name).read_text().strip()
            if not Path("/proc", pid).exists() and not self._stage.silences.is_silent(host.name):
                self._journal.fault(Check.ENDED, host.name, host.name)
                lab.start_daemon(host)

    def _found(self) -> str:
        return ", ".join(f"{n} {check}" for check, n in self._journal.faults.items()) or "none"

    def _build(self) -> None:
        """What stays while there is churn: a network, a web service, and one that always fails."""
        client = self._web.client
        client.CreateNetwork(control.CreateNetworkRequest(name=SHARED, driver="overlay"))
        self._web.build()
        broken = spec_of(BROKEN, "sh", "-c", "echo so it goes; exit 3", replicas=2)
        broken.labels[FAILS] = "always"
        client.CreateService(control.CreateServiceRequest(spec=broken))

    def _take_away(self) -> None:
        for name in (BROKEN, CALLERS, WEB, INGRESS):
            self._web.remove(self._web.client.RemoveService, name)
        self._web.wait(lambda: not self._picture.tasks, "all tasks are gone")
        for name in (SHARED, INGRESS):
            self._web.remove(self._web.client.RemoveNetwork, name)

    def _rest(self, before: Footprint) -> Footprint:
        """When it is no more than before, or falls no further; or is still in motion after a while."""
        until, last = time.monotonic() + _SETTLES_S, footprint.taken(self._stage.lab)
        while time.monotonic() < until:
            time.sleep(_LOOK_S)
            now = footprint.taken(self._stage.lab)
            if now == last if not before else not self._grown(before, now):
                return now
            last = now
        return last

    def _grown(self, before: Footprint, after: Footprint) -> Footprint:
        growth = footprint.grown(before, after)
        fills = () if self._long else (MEMORY, STATE)
        return {(host, what): now for (host, what), now in growth.items() if what not in fills}

    def _compare(self, before: Footprint, after: Footprint) -> None:
        left = self._grown(before, after)
        for (host, what), now in footprint.grown(before, after).items():
            text = f"{host}: {what}: {before.get((host, what), 0)}, now {now}"
            if (host, what) in left:
                self._journal.fault(Check.LEFT, text, host)
                if what in (DESCRIPTORS, SURPLUS):
                    self._journal.note(footprint.connections(self._stage.lab, host))
                if what == PROCESSES:
                    self._journal.note(footprint.running())
            else:
                self._journal.say(text)


def _take_precedence() -> None:
    """What happened is judged wrongly if it is heard of late, as on a machine that is busy with several labs.
    Sessions have equal shares of a processor there (autogroups, sched(7)): this one takes more."""
    os.setsid()
    if (own := Path("/proc/self/autogroup")).exists():
        own.write_text("-15")


def main() -> int:
    """1 if anything did not hold."""
    folder, seconds, seed = Path(sys.argv[1]), float(sys.argv[2]), int(sys.argv[3])
    _take_precedence()
    story = Story(Lab.load(), folder, seed)
    story.tell(seconds)
    return 0 if story.ok else 1


if __name__ == "__main__":
    result = main()
    sys.stderr.flush()
    os._exit(result)  # without waiting for watches, which would wait for changes for ever
