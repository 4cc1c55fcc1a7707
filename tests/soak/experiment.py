"""The soak run inside its lab: apply churn and faults, remove everything, and measure the resource usage.

    python -m tests.soak.experiment FOLDER SECONDS SEED [--light]      (run.py creates the lab)

The cycle runs twice. The first one sets the baseline: one-time allocations have happened and bounded
tables are full. Logs to standard error, and writes the figures and failure reports to FOLDER.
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
from tests.soak.actors import Actor, Context, WaitTimeout
from tests.soak.clock import Clocks
from tests.soak.faults import Faults
from tests.soak.footprint import DESCRIPTORS, MEMORY, PROCESSES, STATE, SURPLUS, Footprint
from tests.soak.journal import Check, Journal
from tests.soak.judge import BYSTANDER, FAILS, Outages
from tests.soak.objects import Clients, Keys, Objects
from tests.soak.services import SHARED, Services, make_spec
from tests.soak.state_cache import StateCache
from tests.soak.viewers import Viewers
from tests.soak.web import CALLERS, INGRESS, WEB, Web

from swarmnet.api.v1 import control_pb2 as control
from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.text.timestamps import duration
from swarmnet.lab import Lab

FIGURES: Final = "figures.jsonl"
BROKEN: Final = "broken"
UNSTARTABLE: Final = "unstartable"
"""An encrypted network whose MTU leaves no room for ESP, and the global service on it."""
_RETIRE_GRACE_S: Final = 2
LONG_S: Final = 1200.0
"""The shortest run in which a leak can be distinguished from bounded tables filling up."""
_BRIEF_S: Final = 60.0
"""Runs of at most this length inject faults in quick succession."""
_LIGHT_PAUSE_S: Final = (5.0, 20.0)
_AFTER_FILLING_S: Final = 360.0
"""The time for the churn to displace the filler's much smaller changes from the managers' history."""
_PROGRESS_S: Final = 30.0
_POLL_S: Final = 3.0
_SETTLE_TIMEOUT_S: Final = 90.0
"""More than the minute for which data keys and retired keys may remain after their last use."""


class Experiment:
    def __init__(self, lab: Lab, folder: Path, seed: int) -> None:
        self._folder = folder
        self._journal = Journal(folder, [host.name for host in lab.of_kind("manager")], f"seed {seed}")
        outages = Outages()
        sockets = [f"unix:{lab.socket(host)}" for host in lab.of_kind("manager")]
        self._cache = StateCache(sockets, self._journal, outages)
        self._context = context = Context(lab, seed, self._cache, self._journal, outages)
        self._web = Web(context)
        self._actors: list[Actor] = [
            Services(context, 1),
            Services(context, 2),
            Objects(context),
            Keys(context),
        ]
        self._faults = Faults(context, Clocks.of_lab())
        self._actors += [Clients(context), self._web, self._faults]
        self._servers: dict[str, int] = {}
        self._long = False
        self.ok = True

    def figure(self, case: str, count: int, target: int | None = None, unit: str = "times") -> None:
        record = line("soak", case, unit, [count], target)
        self.ok = self.ok and '"ok": false' not in record
        with (self._folder / FIGURES).open("a") as file:
            file.write(f"{record}\n")

    def run(self, seconds: float, *, light: bool) -> None:
        self._long = seconds >= LONG_S and not light
        if light:
            for actor in self._actors:
                if isinstance(actor, Services | Objects | Clients):
                    actor.pause_s = _LIGHT_PAUSE_S
        else:
            self._actors.append(viewers := Viewers(self._context))
            self._servers = {name: server.pid for name, server in viewers.servers.items()}
        if seconds <= _BRIEF_S:
            self._faults.shorten()
        self._cache.begin()
        try:
            self._web.client.UpdateCluster(
                control.UpdateClusterRequest(retire_grace=duration(_RETIRE_GRACE_S))
            )
            self._faults.prepare()
            first_s = seconds / (2 if self._long else 4)
            self._churn(first_s, history.begin(self._context.sockets()) if self._long else None)
            before = self._measure_when_settled({})
            self._churn(seconds - first_s)
            self._compare(before, self._measure_when_settled(before))
        except WaitTimeout:
            self._journal.announce("the run cannot continue")
        for what, count in sorted(self._journal.counts.items()):
            self.figure(what, count)
        self.figure("requests answered in start-first updates", self._web.answered)
        for check in Check:
            self.figure(check, self._journal.faults[check], 0)

    def _churn(self, seconds: float, filling: threading.Thread | None = None) -> None:
        self._build()
        self._journal.announce("the churn begins")
        self._context.stopping.clear()
        for actor in self._actors:
            actor.start()
        until = time.monotonic() + seconds
        while (left_s := until - time.monotonic()) > 0:
            time.sleep(min(left_s, _PROGRESS_S))
            if filling is not None and filling.is_alive():
                until = max(until, time.monotonic() + _AFTER_FILLING_S)
            self._restart_crashed()
            self._journal.announce(
                f"{sum(self._journal.counts.values())} actions, failures: {self._failure_summary()}"
            )
        self._context.stopping.set()
        for actor in self._actors:
            actor.join()
        self._tear_down()
        for actor in self._actors:
            actor.client.close()  # an open connection would count towards a manager's usage
        self._journal.announce("everything is removed")

    def _restart_crashed(self) -> None:
        """Record a failure for each daemon that exited without being killed, and restart it."""
        lab = self._context.lab
        for host in (*self._context.managers, *self._context.workers):
            pid = (lab.folder / "pids" / host.name).read_text().strip()
            if not Path("/proc", pid).exists() and not self._context.outages.in_outage(host.name):
                self._journal.fault(Check.ENDED, host.name, host.name)
                lab.start(host.name, wait=False)

    def _failure_summary(self) -> str:
        return ", ".join(f"{n} {check}" for check, n in self._journal.faults.items()) or "none"

    def _build(self) -> None:
        """Create the networks and services that last through the churn."""
        client = self._web.client
        client.CreateNetwork(control.CreateNetworkRequest(name=SHARED, driver="overlay"))
        options = {"encrypted": "true", "com.docker.network.driver.mtu": "1450"}
        client.CreateNetwork(
            control.CreateNetworkRequest(name=UNSTARTABLE, driver="overlay", options=options)
        )
        for name, networks in ((BYSTANDER, []), (UNSTARTABLE, [UNSTARTABLE])):
            spec = make_spec(name, replicas=0)
            spec.mode, spec.networks[:] = types.SERVICE_MODE_GLOBAL, networks
            client.CreateService(control.CreateServiceRequest(spec=spec))
        self._web.build()
        self._web.settle(BYSTANDER)
        if not any(node.capabilities.esp for node in list(self._cache.nodes.values())):
            self._journal.announce(f"without ESP, {UNSTARTABLE} reaches no worker; use --kernel auto")
        broken = make_spec(BROKEN, "sh", "-c", "echo so it goes; exit 3", replicas=2)
        broken.labels[FAILS] = "always"
        client.CreateService(control.CreateServiceRequest(spec=broken))

    def _tear_down(self) -> None:
        for name in (BROKEN, BYSTANDER, UNSTARTABLE, CALLERS, WEB, INGRESS):
            self._web.remove(self._web.client.RemoveService, name)
        self._web.wait(lambda: not self._cache.tasks, "all tasks are gone")
        for name in (SHARED, UNSTARTABLE, INGRESS):
            self._web.remove(self._web.client.RemoveNetwork, name)

    def _measure_when_settled(self, before: Footprint) -> Footprint:
        """Return the usage once it is back to `before` (or stable, without a baseline), or on timeout."""
        until, last = (
            time.monotonic() + _SETTLE_TIMEOUT_S,
            footprint.measure(self._context.lab, self._servers),
        )
        while time.monotonic() < until:
            time.sleep(_POLL_S)
            now = footprint.measure(self._context.lab, self._servers)
            if now == last if not before else not self._grown(before, now):
                return now
            last = now
        return last

    def _grown(self, before: Footprint, after: Footprint) -> Footprint:
        growth = footprint.grown(before, after)
        fills = () if self._long else (MEMORY, STATE)
        return {(host, what): now for (host, what), now in growth.items() if what not in fills}

    def _compare(self, before: Footprint, after: Footprint) -> None:
        for cycle, usage in (("first", before), ("second", after)):
            for (host, what), mib in usage.items():
                if what == MEMORY:
                    self.figure(f"memory of {host} after the {cycle} cycle", mib, unit="MiB")
        left = self._grown(before, after)
        for (host, what), now in footprint.grown(before, after).items():
            text = f"{host}: {what}: {before.get((host, what), 0)}, now {now}"
            if (host, what) in left:
                self._journal.fault(Check.LEFT, text, host)
                if what in (DESCRIPTORS, SURPLUS):
                    self._journal.note(footprint.connections(self._context.lab, host))
                if what == PROCESSES:
                    self._journal.note(footprint.running())
            else:
                self._journal.announce(text)


def _raise_priority() -> None:
    """Raise this process's CPU share, because late observations are misjudged on a busy machine.

    The scheduler divides the CPU equally between sessions (autogroups, sched(7)), so start a favoured one.
    """
    os.setsid()
    if (own := Path("/proc/self/autogroup")).exists():
        own.write_text("-15")


def main() -> int:
    """Run the soak. Return 1 if a check fails."""
    folder, seconds, seed = Path(sys.argv[1]), float(sys.argv[2]), int(sys.argv[3])
    _raise_priority()
    experiment = Experiment(Lab.load(), folder, seed)
    experiment.run(seconds, light="--light" in sys.argv)
    return 0 if experiment.ok else 1


if __name__ == "__main__":
    result = main()
    sys.stderr.flush()
    os._exit(result)  # do not wait for the watches, which never end
