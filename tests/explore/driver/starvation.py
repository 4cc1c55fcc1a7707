"""A record of the workers that missed gossip's pings while the lab's CPUs were far behind."""

import math
import os
import re
import time
from collections import Counter
from pathlib import Path
from typing import Final

_RUNNABLE_PER_CPU: Final = 8
"""From this length of the run queue, one step of an event loop can outlast a ping's timeout."""
_NOTICE_S: Final = 3.0
"""The time from a missed ping until the suspicion is read from a log."""
_SUSPICION: Final = re.compile(r'event="member does not answer" node="?([\w, ]+)')


class Starvation:
    """Records the suspicions that workers log while the run queue is long. Others excuse nothing."""

    def __init__(self, logs: Path, loadavg: Path = Path("/proc/loadavg")) -> None:
        self._logs, self._loadavg = [*logs.glob("w[0-9]*.log"), *logs.glob("*.worker.log")], loadavg
        self._read = Counter[Path]()
        self._polled_at = self._crowded_at = -math.inf
        self._found: list[tuple[str, float, float]] = []

    def poll(self) -> None:
        before, self._polled_at = self._polled_at, time.monotonic()
        if int(self._loadavg.read_text().split()[3].split("/")[0]) >= _RUNNABLE_PER_CPU * os.cpu_count():
            self._crowded_at = self._polled_at
        suspects = ", ".join(_SUSPICION.findall("".join(map(self._new_text, self._logs))))
        if suspects and -math.inf < before <= self._crowded_at + _NOTICE_S:
            self._found.extend((each, before, time.monotonic()) for each in suspects.split(", "))

    def take(self) -> list[tuple[str, float, float]]:
        """Return each suspect's node ID since the last call, with the times between which it was logged."""
        found, self._found = self._found, []
        return found

    def _new_text(self, log: Path) -> str:
        if log.stat().st_size == self._read[log]:
            return ""
        with log.open("rb") as file:
            file.seek(self._read[log])
            data = file.read()
        self._read[log] += len(data)
        return data.decode(errors="replace")
