"""The soak run inside its lab: follow the explorer's rounds, remove everything, and measure the usage.

    python -m tests.faults.soak.experiment FOLDER SECONDS SEED SETUP [--light]      (run.py creates the lab)

The first cycle sets the baseline: one-time allocations have happened and the managers' histories are full.
A short run has one more cycle. A long run has four, and also judges the slope of memory and disk usage.
Logs to standard error, and writes the figures, plans and failures to FOLDER.
"""

import os
import resource
import sys
import threading
import time
from collections import Counter
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import Final

from bench.report import line
from tests.e2e.cli import shorten_retire_grace
from tests.explore import plan as plans
from tests.explore.driver.failure import Failure
from tests.explore.episode import Episode, save_state
from tests.explore.model.state import Setup
from tests.faults.soak import figures, footprint, history, trend
from tests.faults.soak.fixed_plans import OPENING, closing
from tests.faults.soak.footprint import DESCRIPTORS, FILES, PROCESSES, SURPLUS, Footprint
from tests.faults.soak.load import Actor, Clients, Objects, acting, manager_sockets
from tests.faults.soak.viewers import Viewers

from swarmnet.lab import Lab

FIGURES: Final = "figures.jsonl"
REPORTS: Final = "faults.txt"
LONG_S: Final = 600.0
"""The shortest run in which a leak can be distinguished from bounded tables filling up."""
_CYCLES: Final = ("first", "second", "third", "fourth", "fifth")
_TRIM_S: Final = 65.0
"""More than the period at which daemons return free memory, which moves a worker's size by over 3 MiB."""
_ROUND_S: Final = 6.0
"""Less than the average round takes, so that a plan outlasts its cycle."""
_FILLING_S: Final = 3600.0
"""More than it takes to fill the histories."""
_LIGHT_PAUSE_S: Final = (5.0, 20.0)
_AFTER_FILLING_S: Final = 60.0
"""The time for the managers to compact their logs and free the filler's garbage."""
_POLL_S: Final = 3.0
_SETTLE_TIMEOUT_S: Final = 90.0
"""More than the minute for which data keys and retired keys may remain after their last use."""


class Experiment:
    def __init__(self, lab: Lab, folder: Path, seed: int, setup: Setup, *, light: bool) -> None:
        self._lab, self._folder, self._seed, self._setup, self._light = lab, folder, seed, setup, light
        self._episode = Episode(lab, plans.Plan(setup, ()))
        shorten_retire_grace(str(lab.run_dir("m1")))
        self._actors: list[Actor] = [Objects(lab, seed), Clients(lab, seed)]
        self._servers: dict[str, int] = {}
        if light:
            for actor in self._actors:
                actor.pause_s = _LIGHT_PAUSE_S
        else:
            self._actors.append(viewers := Viewers(lab, seed))
            self._servers = {name: server.pid for name, server in viewers.servers.items()}
        self._failures: list[Failure] = []
        self._long = False
        self.ok = True

    def figure(self, case: str, count: float, target: float | None = None, unit: str = "times") -> None:
        record = line("soak", case, unit, [count], target)
        self.ok = self.ok and '"ok": false' not in record
        with (self._folder / FIGURES).open("a") as file:
            file.write(f"{record}\n")

    def run(self, seconds: float) -> None:
        self._long = seconds >= LONG_S and not self._light
        cycles = len(_CYCLES) if self._long else 2
        first_s = seconds / 4
        filling = history.begin(manager_sockets(self._lab)) if self._long else None
        if self._cycle(1, first_s, OPENING, filling):
            sizes = [self._measure_sizes(1)]
            before = self._measure_when_settled({})
            for number in range(2, cycles + 1):
                if not self._cycle(number, (seconds - first_s) / (cycles - 1)):
                    break
                sizes.append(self._measure_sizes(number))
            else:
                self._compare(before, self._measure_when_settled(before))
                if self._long:
                    self._judge_slopes(sizes)
        self._report()

    def _cycle(
        self,
        number: int,
        seconds: float,
        opening: tuple[str, ...] = (),
        filling: threading.Thread | None = None,
    ) -> bool:
        """Follow a new plan for that long, and remove everything. Return False if the explorer fails."""
        rounds = 1 + int((seconds + _FILLING_S * bool(filling)) / _ROUND_S)
        plan = plans.draw(len(_CYCLES) * self._seed + number, self._setup, rounds, opening)

        def lines() -> Iterator[str]:
            until = time.monotonic() + seconds
            for count, text in enumerate(plan.lines, 1):
                yield text
                if filling and filling.is_alive():
                    until = max(until, time.monotonic() + _AFTER_FILLING_S)
                if text == plans.CHECK:
                    self._announce(f"cycle {number}: {count} lines of the plan are done")
                    if count >= len(opening) and time.monotonic() > until:
                        return

        with acting(self._actors):
            is_sound = self._follow(lines(), f"cycle-{number}.txt")
        if not is_sound or not self._follow(closing(self._setup), "closing.txt"):
            return False
        self._announce("everything is removed")
        return True

    def _follow(self, lines: Iterable[str], file: str) -> bool:
        """Perform the lines, remove everything, and save the plan. Return False if the explorer fails."""
        episode, first = self._episode, len(self._episode.performed)
        try:
            episode.follow(lines)
        finally:
            performed = plans.Plan(self._setup, tuple(episode.performed[first:]))
            (self._folder / file).write_text(str(performed))
        if episode.has_failed:
            self._failures += [Failure(figures.ENDED, each) for each in self._ended_daemons()]
            save_state(episode.swarm, self._folder / "state.txt")
        else:
            episode.begin_again()
        return not episode.has_failed

    def _ended_daemons(self) -> list[str]:
        """Return the hosts whose daemon has ended, although no fault stops it."""
        faulty = {each.host for each in self._episode.swarm.model.faults if each.daemon}
        hosts = (self._lab.host(each) for each in self._setup.hosts if each not in faulty)
        return [each.name for each in hosts if not footprint.daemon_of(self._lab, each).exists()]

    def _report(self) -> None:
        episode = self._episode
        failures = [*episode.failures, *self._failures, *(e for each in self._actors for e in each.failures)]
        texts = [f"{each.invariant}: {each.text}" for each in failures]
        (self._folder / REPORTS).write_text("".join(f"{each}\n" for each in texts))
        for text in texts:
            self._announce(f"FAIL {text}")
        counts = figures.of_actions(episode.performed) + episode.evidence.counts
        for what, count in sorted(sum((each.counts for each in self._actors), Counter(counts)).items()):
            self.figure(what, count)
        for check, count in figures.of_failures(failures).items():
            self.figure(check, count, 0)

    def _announce(self, text: str) -> None:
        print(f"seed {self._seed} {time.strftime('%T', time.gmtime())} {text}", file=sys.stderr, flush=True)

    def _measure_when_settled(self, before: Footprint) -> Footprint:
        """Return the usage once it is back to `before` (or stable, without a baseline), or on timeout."""
        until, last = time.monotonic() + _SETTLE_TIMEOUT_S, footprint.measure(self._lab)
        while time.monotonic() < until:
            time.sleep(_POLL_S)
            now = footprint.measure(self._lab)
            if now == last if not before else not footprint.grown(before, now):
                return now
            last = now
        return last

    def _measure_sizes(self, cycle: int) -> Footprint:
        """Return the smallest sizes of the idle swarm, in KiB."""
        until = time.monotonic() + _TRIM_S
        samples = [footprint.sizes_kib(self._lab, self._servers)]
        while self._long and time.monotonic() < until:
            time.sleep(_POLL_S)
            samples.append(footprint.sizes_kib(self._lab, self._servers))
        sizes = {key: min(each[key] for each in samples) for key in samples[0]}
        for (host, what), kib in sizes.items():
            self.figure(f"{what} of {host} after the {_CYCLES[cycle - 1]} cycle", kib / 1024, unit="MiB")
        return sizes

    def _judge_slopes(self, sizes: list[Footprint]) -> None:
        for host, what in sizes[0]:
            samples = [each[host, what] for each in sizes]
            slope, allowed = trend.slope(samples), trend.allowed_slope(samples)
            self.figure(f"growth of the {what} of {host}", slope, allowed, "KiB per cycle")
            if slope > allowed:
                self._failures.append(
                    Failure(figures.GROWN, f"{host}: {what} after each cycle: {samples} KiB")
                )

    def _compare(self, before: Footprint, after: Footprint) -> None:
        for (host, what), now in footprint.grown(before, after).items():
            text = f"{host}: {what}: {before.get((host, what), 0)}, now {now}"
            if what in (DESCRIPTORS, SURPLUS):
                text += f"\n{footprint.connections(self._lab, host)}"
            if what == FILES:
                text += "".join(f"\n{e}" for e in footprint.counted_files(self._lab, self._lab.host(host)))
            if what == PROCESSES:
                text += f"\n{footprint.running()}"
            self._failures.append(Failure(figures.GROWN, text))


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
    resource.setrlimit(resource.RLIMIT_NOFILE, (resource.getrlimit(resource.RLIMIT_NOFILE)[1],) * 2)
    with (folder / "journal.txt").open("w") as journal:
        os.dup2(journal.fileno(), sys.stdout.fileno())  # the episode prints each step
    setup = plans.Plan.parse(sys.argv[4]).setup
    experiment = Experiment(Lab.load(), folder, seed, setup, light="--light" in sys.argv)
    experiment.run(seconds)
    return 0 if experiment.ok else 1


if __name__ == "__main__":
    result = main()
    sys.stderr.flush()
    os._exit(result)  # the lab ends the servers and threads
