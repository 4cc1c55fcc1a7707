"""Measurement of datagram loss, reordering and delay over intervals of time."""

import subprocess
import sys
import time
from bisect import bisect_right
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final

from tests.faults.hitless.ledger import Field, Ledger
from tests.faults.hitless.streams import Plan
from tests.faults.hitless.swarm import ExperimentError

from swarmnet.lab import Host, Lab

_MAX_TRANSIT_S: Final = 5.0
"""The maximum transit time. A datagram that has not arrived by then counts as lost."""
_PAUSE_S: Final = 0.05
_MAX_SHOWN: Final = 5


@dataclass(slots=True)
class Interval:
    """The results for the datagrams sent in one interval. `causes` holds the counters that changed in it."""

    name: str
    seconds: float = 0.0
    sent: int = 0
    lost: int = 0
    duplicated: int = 0
    reordered: int = 0
    strayed: int = 0
    delay_ms: float = 0.0
    """The longest transit time."""
    rotations: int = 0
    causes: dict[str, int] = field(default_factory=dict)
    where: list[str] = field(default_factory=list)
    """The streams and journal entries with the most lost datagrams."""

    @property
    def rate_per_s(self) -> float:
        return self.sent / self.seconds

    @property
    def refused(self) -> int:
        """The number of packets that XFRM dropped on any worker, such as for a missing SA or policy."""
        return sum(n for name, n in self.causes.items() if " Xfrm" in name)

    @property
    def backlog_drops(self) -> int:
        """The number of packets of any kind dropped by a full CPU backlog queue. The lab causes this loss."""
        return self.causes.get(_BACKLOG_DROPS, 0)

    def summary(self) -> str:
        parts = [
            f"{self.name}: {self.lost} of {self.sent} lost in {self.seconds:.1f} s",
            f"{self.rate_per_s:.0f}/s, {self.duplicated} duplicated, {self.reordered} out of order",
            f"maximum delay {self.delay_ms:.0f} ms",
        ]
        parts += [f"{self.rotations} rotations"] if self.rotations else []
        parts += [f"counters {self.causes}"] if self.causes else []
        return "; ".join([*parts, *self.where])


class Streams:
    """The sender and receiver processes of streams.py, and their counters."""

    def __init__(self, lab: Lab | None, folder: Path, plan: Plan) -> None:
        """With a `lab`, each interval also reports its workers' XFRM counters."""
        self._workers = lab.of_kind("worker") if lab else ()
        self._plan = plan
        plan.save(folder / "plan.json")
        self.ledger = Ledger(folder / "ledger")
        self._processes = {
            what: subprocess.Popen(
                [
                    sys.executable,
                    "-m",
                    "tests.faults.hitless.streams",
                    what,
                    str(folder / "ledger"),
                    str(folder / "plan.json"),
                ],
                cwd=Path(__file__).parents[3],
            )
            for what in ("receive", "send")
        }
        self.journal: list[tuple[int, str]] = []
        """(datagrams sent so far, the experiment's action at that moment), in order."""

    def note(self, what: str) -> None:
        self.journal.append((self.ledger.get(Field.SENT), what))

    def start(self, rate_per_s: float, timeout_s: float) -> None:
        """Start sending, and wait until every stream has delivered a datagram."""
        self.ledger.rate_per_s = rate_per_s
        deadline = time.monotonic() + timeout_s
        while missing := self._silent_streams():
            self._check_processes()
            if time.monotonic() > deadline:
                raise ExperimentError(f"{len(missing)} streams deliver nothing, such as {missing[0]}")
            time.sleep(_PAUSE_S)

    def wait_for(self, count: int) -> None:
        """Wait until `count` more datagrams have been sent."""
        end = self.ledger.get(Field.SENT) + count
        while self.ledger.get(Field.SENT) < end:
            self._check_processes()
            time.sleep(_PAUSE_S)

    def stop(self) -> None:
        for process in self._processes.values():
            process.kill()
            process.wait()

    def _silent_streams(self) -> list[tuple[str, str]]:
        count = len(self._plan.streams)
        receive_counts = self.ledger.receive_counts(0, self.ledger.get(Field.SENT))
        return [
            pair for number, pair in enumerate(self._plan.streams) if not any(receive_counts[number::count])
        ]

    def _check_processes(self) -> None:
        for what, process in self._processes.items():
            if process.poll() is not None:
                raise ExperimentError(f"the {what} process exited with status {process.returncode}")

    @contextmanager
    def interval(self, name: str) -> Iterator[Interval]:
        """Measure the block. The result is filled in afterwards, once datagrams in flight have arrived."""
        result = Interval(name)
        first, begun, before = self.ledger.get(Field.SENT), time.monotonic(), self._read_counters()
        self.ledger.put(Field.MARK, self.ledger.get(Field.MARK) + 1)
        yield result
        end = self.ledger.get(Field.SENT)
        result.seconds, result.sent = time.monotonic() - begun, end - first
        self._wait_for_arrival(first, end)
        receive_counts = self.ledger.receive_counts(first, end)
        result.lost = receive_counts.count(0)
        result.duplicated = result.sent - result.lost - receive_counts.count(1)
        result.delay_ms = self.ledger.get(Field.DELAY_NS) / 1e6
        after = self._read_counters()
        result.reordered = after["reordered"] - before["reordered"]
        result.strayed = after["strayed"] - before["strayed"]
        result.causes = {name: n - before[name] for name, n in after.items() if n != before[name]}
        result.where = self._locate_losses([first + index for index, n in enumerate(receive_counts) if not n])

    def _wait_for_arrival(self, first: int, end: int) -> None:
        deadline = time.monotonic() + _MAX_TRANSIT_S
        while time.monotonic() < deadline and 0 in self.ledger.receive_counts(first, end):
            time.sleep(_PAUSE_S)
        self._check_processes()

    def _read_counters(self) -> Counter[str]:
        counts = Counter({each.name.lower(): self.ledger.get(each) for each in _COUNTED})
        for host in self._workers:
            counts.update({f"{host.name} {name}": n for name, n in xfrm_statistics(host).items()})
        counts[_BACKLOG_DROPS] = softnet_dropped()
        return counts

    def _locate_losses(self, lost: Sequence[int]) -> list[str]:
        pairs = Counter(self._plan.streams[number % len(self._plan.streams)] for number in lost)
        moments = Counter(self._preceding_action(number) for number in lost)
        return [
            *(f"{n} from {source} to {target}" for (source, target), n in pairs.most_common(_MAX_SHOWN)),
            *(f"{n} {moment}" for moment, n in moments.most_common(_MAX_SHOWN)),
        ]

    def _preceding_action(self, number: int) -> str:
        index = bisect_right(self.journal, number, key=lambda entry: entry[0]) - 1
        return f"after {self.journal[index][1]}" if index >= 0 else "before the first journal entry"


_BACKLOG_DROPS: Final = "CPU backlog drops"
_COUNTED: Final = (Field.REORDERED, Field.STRAYED, Field.DROPPED)


def xfrm_statistics(host: Host) -> Mapping[str, int]:
    """Return the counters in the host's /proc/net/xfrm_stat."""
    lines = Path(f"/proc/{host.pid}/net/xfrm_stat").read_text().splitlines()
    return {name: int(count) for name, count in (line.split() for line in lines)}


def softnet_dropped() -> int:
    """Return the number of packets dropped by full CPU backlog queues, in all namespaces."""
    lines = Path("/proc/net/softnet_stat").read_text().splitlines()
    return sum(int(line.split()[1], 16) for line in lines)
