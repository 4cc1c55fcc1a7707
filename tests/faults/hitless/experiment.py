"""The hitless rotation experiment, which runs inside the lab that run.py creates.

    python -m tests.faults.hitless.experiment FIGURES ROTATIONS FAULTY SEED long|short

Logs to standard error. Each figure is appended to the file FIGURES as a line of JSON as soon as it is known.
"""

import math
import random
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from bench.report import Target, line
from tests.faults.hitless.associations import Monitor, leftovers
from tests.faults.hitless.measure import Interval, Streams
from tests.faults.hitless.nemesis import Nemesis
from tests.faults.hitless.rotations import Rotations, all_stable
from tests.faults.hitless.swarm import ExperimentError, Swarm, eventually
from tests.faults.hitless.workload import NETWORKS, Workload
from tests.support.underlay import Sniffer

from swarmnet.cli.lab.demo.wire import Counts
from swarmnet.core.limits import MAX_LIVE_EPOCHS
from swarmnet.lab import Host, Lab

GRACE_S: Final = 1
BLOCK: Final = 48
"""The number of rotations between two control intervals. A control sends as many datagrams as its block."""
INJECTED: Final = 20
_TIMEOUT_S: Final = 180.0
_MIN_RATE_FRACTION: Final = 0.95
_TRIES: Final = 3
_MAX_UNGATED_INTERVALS: Final = 10
"""The maximum number of intervals with ungated managers. In a short one, every key may arrive in time."""
_LOG_EVERY: Final = 12


@dataclass(frozen=True, slots=True)
class Scale:
    """The sizes of the calibration, the control under faults, and the phase with ungated managers.

    A worker is marked down after three missed heartbeats. `heartbeat_s` is long enough that packet loss and
    kills do not cause this: its tasks would move, and rotations would not have to wait for it.

    Calibration stops at `enough_per_s`, because the highest rate leaves no CPU time for the rest of the lab.
    `control_s` is the length of the control interval with faults but no rotation; 0 skips it.
    """

    heartbeat_s: int
    first_rate_per_s: float
    enough_per_s: float
    rate_factor: float
    trial_s: float
    halvings: int
    control_s: float
    sending_first: int


SCALES: Final = {
    "long": Scale(60, 300, math.inf, 1.5, 5, 3, 120, 48),
    "short": Scale(20, 100, 600, 6, 2, 1, 0, 6),
}


class Experiment:
    def __init__(self, lab: Lab, figures: Path, scale: Scale, seed: int, folder: Path) -> None:
        self._lab = lab
        self._swarm = Swarm(lab)
        self._workload = Workload(self._swarm)
        self._scale = scale
        self._figures = figures
        self._folder = folder
        self._rng = random.Random(seed)
        self._started = time.monotonic()
        self._rotating: list[Interval] = []
        self._controls: list[Interval] = []
        self._captured = Counts()
        self._fallback_probes = 0
        self.ok = True

    def print_log(self, text: str) -> None:
        print(f"{time.monotonic() - self._started:7.1f} s  {text}", file=sys.stderr, flush=True)

    def figure(
        self, case: str, unit: str, values: Sequence[float], target: Target | float | None = None
    ) -> None:
        record = line("hitless", case, unit, values, target)
        self.ok = self.ok and '"ok": false' not in record
        with self._figures.open("a") as file:
            file.write(f"{record}\n")
        self.print_log(record)

    def run(self, count: int, faulty: int) -> None:
        """Run all phases. Raise ExperimentError if the experiment cannot continue."""
        with (
            Monitor(self._lab, self._lab.of_kind("worker")) as monitor,
            Sniffer(self._captured.add, esp=False) as sniffer,
        ):
            self._set_up()
            plan = self._workload.plan()
            self.figure("streams", "directions", [len(plan.streams)])
            streams = Streams(self._lab, self._folder, plan)
            try:
                streams.start(self._scale.first_rate_per_s, _TIMEOUT_S)
                self._check_sniffer()
                self._calibrate(streams)
                self._rotate_all(streams, count, faulty)
                self._check_final_state(monitor, sniffer)
                self._send_first(streams)
            finally:
                streams.stop()

    def _set_up(self) -> None:
        self._swarm.update(retire_grace=GRACE_S, heartbeat_period=self._scale.heartbeat_s)
        self._workload.build()
        self.figure("workers", "hosts", [len(self._swarm.workers)])
        self.figure("encrypted networks", "networks", [len(NETWORKS)])
        self.figure("grace of a retired epoch", "s", [GRACE_S])
        self.figure("heartbeat period", "s", [self._scale.heartbeat_s])

    def _check_sniffer(self) -> None:
        """Check that the sniffer detects injected plaintext, then reset its count."""
        seen = self._workload.inject_plaintext(self._captured, INJECTED)
        case = f"plaintext packets overlooked of {INJECTED} that were sent"
        self.figure(case, "packets", [abs(INJECTED - seen)], 0)
        self._captured.plaintext = 0

    # Calibration

    def _calibrate(self, streams: Streams) -> None:
        """Find and set the highest rate that the sender sustains without loss while no keys rotate."""
        good, bad, rate = 0.0, 0.0, self._scale.first_rate_per_s
        while not bad and good < self._scale.enough_per_s:
            good, bad = (rate, bad) if self._sustains(streams, rate) else (good, rate)
            rate *= self._scale.rate_factor
        for _ in range(self._scale.halvings if bad else 0):
            middle = (good + bad) / 2
            good, bad = (middle, bad) if self._sustains(streams, middle) else (good, middle)
        if not good:
            raise ExperimentError(f"the lab cannot sustain {bad:g} datagrams/s, even without rotation")
        streams.ledger.rate_per_s = good
        self.figure("highest rate without loss, no rotation", "datagrams/s", [good])

    def _sustains(self, streams: Streams, rate: float) -> bool:
        """Report whether `rate` is sustained without loss. Retry a slow sender, as the CPU may be busy."""
        streams.ledger.rate_per_s = rate
        for _ in range(_TRIES):
            with streams.interval(f"at {rate:.0f}/s") as trial:
                time.sleep(self._scale.trial_s)
            self.print_log(trial.summary())
            if trial.lost or trial.rate_per_s >= _MIN_RATE_FRACTION * rate:
                break
        return not trial.lost and trial.rate_per_s >= _MIN_RATE_FRACTION * rate

    # Rotations

    def _rotate_all(self, streams: Streams, count: int, faulty: int) -> None:
        rotations = Rotations(self._swarm, self._workload.scope_ids(), streams.note)
        first = min(BLOCK, count - faulty)
        self._rotate(streams, rotations, first)
        self._rotate_under_faults(streams, rotations, faulty)
        self._rotate(streams, rotations, count - rotations.done)
        self._report_intervals("in rotations", self._rotating)
        self._report_intervals("beside them, without rotation", self._controls)
        self.figure("rotations of networks", "rotations", [rotations.done], Target(count, at_least=True))
        self.figure("rotations of gossip beside them", "rotations", [rotations.gossip_done])
        self.figure("from a request until all scopes have rotated", "s", rotations.seconds)
        most = [rotations.max_epochs]
        self.figure("live epochs of a scope at most, in the managers' state", "epochs", most, MAX_LIVE_EPOCHS)

    def _rotate(self, streams: Streams, rotations: Rotations, count: int) -> None:
        """Rotate in blocks, each followed by a control interval without rotation."""
        while count > 0:
            before = self._captured.esp_in_udp
            with streams.interval("rotating") as interval:
                interval.rotations = rotations.run(min(BLOCK, count), self._log_progress)
            count -= interval.rotations
            self._rotating.append(interval)
            probes = self._captured.esp_in_udp - before
            self._fallback_probes += probes
            self.print_log(f"{interval.summary()}; {probes} fallback probes; {rotations.done} in total")
            with streams.interval("no rotation") as control:
                streams.note("no rotation")
                streams.wait_for(interval.sent)
            self._controls.append(control)
            self.print_log(control.summary())

    def _log_progress(self, done: int) -> None:
        if not done % _LOG_EVERY:
            self.print_log(f"{done} rotations of this block")

    def _rotate_under_faults(self, streams: Streams, rotations: Rotations, count: int) -> None:
        def rotate(interval: Interval) -> None:
            interval.rotations = rotations.run(count, lambda done: self.print_log(f"{done} under faults"))

        interval = self._under_faults(streams, "rotating under faults", rotate)
        self.figure("rotations under faults", "rotations", [interval.rotations], Target(count, at_least=True))
        self._report_intervals("in rotations under faults", [interval])
        if control_s := min(interval.seconds, self._scale.control_s):
            name = "faults without rotation"
            control = self._under_faults(streams, name, lambda _: time.sleep(control_s))
            self._report_intervals("under faults without rotation", [control])
        changed_networks = len(self._workload.changed_networks())
        self.figure("networks whose tasks did not live through the faults", "networks", [changed_networks], 0)

    def _under_faults(self, streams: Streams, name: str, action: Callable[[Interval], object]) -> Interval:
        """Run `action` under faults, wait for the swarm to recover, and return the measured interval."""
        with streams.interval(name) as interval:
            with Nemesis(self._swarm, self._rng) as nemesis:
                action(interval)
            streams.note("the end of the faults")
            eventually(self._swarm.all_managers_reachable, "all managers are reachable")
            eventually(self._swarm.all_workers_ready, "all workers are ready again")
            eventually(lambda: all_stable(self._swarm.keys()), "no rotation is in progress")
        self.print_log(f"{interval.summary()}; killed {dict(nemesis.killed)}")
        self.figure(f"daemons killed: {name}", "kills", [sum(nemesis.killed.values())])
        self.figure(f"control packets lost: {name}", "packets", [nemesis.lost])
        return interval

    def _report_intervals(self, where: str, intervals: list[Interval]) -> None:
        self.figure(f"datagrams sent {where}", "datagrams", [sum(each.sent for each in intervals)])
        self.figure(f"datagrams a second {where}", "datagrams/s", [each.rate_per_s for each in intervals])
        for name in ("lost", "duplicated", "reordered", "strayed"):
            count = sum(getattr(each, name) for each in intervals)
            self.figure(f"datagrams {name} {where}", "datagrams", [count], 0)
        zero_target = Target(0, of="max") if "in rotations" in where else None
        refused = sum(each.refused for each in intervals)
        # The peers of a killed or stalled worker probe through fallback SAs that it lacks. A datagram without
        # an SA still counts as lost.
        unknown = sum(n for e in intervals for name, n in e.causes.items() if "XfrmInNoStates" in name)
        if "under faults" in where:
            self.figure(f"packets without an SA {where}", "packets", [unknown])
            refused -= unknown
        elif zero_target:
            self.figure(f"packets without an SA {where}", "packets", [unknown])
            self.figure(f"fallback probes {where}", "packets", [self._fallback_probes])
            refused -= min(unknown, self._fallback_probes)
        self.figure(f"packets that XFRM refused {where}", "packets", [refused], zero_target)
        backlog_drops = sum(each.backlog_drops for each in intervals)
        self.figure(f"packets that the lab's CPU had no room for {where}", "packets", [backlog_drops])
        self.figure(f"longest way of a datagram {where}", "ms", [each.delay_ms for each in intervals])

    # Final checks

    def _check_final_state(self, monitor: Monitor, sniffer: Sniffer) -> None:
        left = self._leftovers(monitor)
        most = "live epochs of a network at most,"
        for case, unit, count, target in (
            ("differences from one SA pair per live direction, at the end", "objects", len(left), 0),
            ("changes of SAs that the kernels announced", "SAs", monitor.changes, None),
            ("announcements missed", "times", monitor.missed, 0),
            (f"{most} on one host", "epochs", monitor.max_host_epochs, MAX_LIVE_EPOCHS),
            (f"{most} in the whole swarm", "epochs", monitor.max_swarm_epochs, MAX_LIVE_EPOCHS),
            ("packets other than ESP looked at", "packets", self._captured.frames, None),
            ("packets overlooked", "packets", sniffer.take_drops(), 0),
            ("plaintext packets on the underlay", "packets", self._captured.plaintext, 0),
        ):
            self.figure(case, unit, [count], target)

    def _leftovers(self, monitor: Monitor) -> list[str]:
        """Return the unexpected SAs and policies, allowing time for retired SAs to be deleted."""
        workers = self._lab.of_kind("worker")
        left: list[str] = []

        def clean() -> bool:
            left[:] = leftovers(self._lab, monitor, workers, self._workload.epochs())
            return not left

        try:
            eventually(clean, "one SA pair per live direction", 20)
        except ExperimentError as error:
            self.print_log("\n".join([str(error), *left]))
        return left

    def _send_first(self, streams: Streams) -> None:
        """Repeat the measurement with managers that let senders switch keys before receivers have them."""
        for host in self._swarm.managers:
            self._lab.kill(host.name)
        ungated = [self._start_ungated(host) for host in self._swarm.managers]
        intervals: list[Interval] = []
        try:
            eventually(self._swarm.all_managers_reachable, "the ungated managers are reachable")
            eventually(self._swarm.all_workers_ready, "the workers have registered with them")
            rotations = Rotations(self._swarm, self._workload.scope_ids(), streams.note)
            while len(intervals) < _MAX_UNGATED_INTERVALS and not any(each.lost for each in intervals):
                with streams.interval("sending first") as interval:
                    interval.rotations = rotations.run(self._scale.sending_first)
                self.print_log(interval.summary())
                intervals.append(interval)
        finally:
            for process in ungated:
                process.kill()
                process.wait()
        for case, unit, counts, target in (
            ("rotations with senders first", "rotations", [each.rotations for each in intervals], None),
            ("datagrams sent with senders first", "datagrams", [each.sent for each in intervals], None),
            (
                "datagrams lost with senders first",
                "datagrams",
                [each.lost for each in intervals],
                Target(1, at_least=True),
            ),
        ):
            self.figure(case, unit, [sum(counts)], target)

    def _start_ungated(self, host: Host) -> subprocess.Popen[bytes]:
        script = str(Path(__file__).with_name("ungated.py"))
        with (self._lab.logs / f"{host.name}.ungated.log").open("ab") as log:
            return self._lab.popen(host.name, [sys.executable, script], stdout=log, stderr=log)


def main() -> int:
    """Run the experiment. Return 1 if a check fails."""
    figures, scale = Path(sys.argv[1]), SCALES[sys.argv[5]]
    count, faulty, seed = map(int, sys.argv[2:5])
    with tempfile.TemporaryDirectory() as folder:
        experiment = Experiment(Lab.load(), figures, scale, seed, Path(folder))
        try:
            experiment.run(count, faulty)
        except ExperimentError as error:
            experiment.print_log(f"aborted: {error}")
            return 1
    return 0 if experiment.ok else 1


if __name__ == "__main__":
    sys.exit(main())
