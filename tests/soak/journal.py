"""A log of the run's actions and observations, and reports of failed checks with their context."""

from __future__ import annotations

import sys
import threading
import time
from collections import Counter, deque
from collections.abc import Collection, Iterator, Sequence
from dataclasses import dataclass
from enum import StrEnum
from pathlib import Path
from typing import Final

from tests.soak.daemon_logs import read_log_lines

JOURNAL: Final = "journal.txt"
REPORTS: Final = "faults.txt"
_MAX_ENTRIES: Final = 20_000
_CONTEXT_S: Final = 75.0
"""Longer than the one-minute timeout for any operation."""
_MAX_REPORTS: Final = 25
"""The maximum number of full reports for each check."""


class Check(StrEnum):
    """The kinds of failure. Each is counted in a figure that must be 0."""

    DOWN = "nodes marked down that answered"
    REPLACED = "tasks replaced without a cause"
    BYSTANDER = "bystander tasks replaced"
    COMMAND = "commands that failed"
    REQUEST = "requests through a service that failed in a start-first update"
    WAIT = "waits of more than a minute"
    ENDED = "daemons that ended by themselves"
    LEFT = "what did not come back to where it was"


@dataclass(frozen=True, slots=True)
class Entry:
    at_s: float
    """Seconds since the start of the run."""
    subjects: frozenset[str]
    """The names of the nodes and services concerned. Empty means all."""
    text: str

    def __str__(self) -> str:
        return f"{self.at_s:8.1f} s  {self.text}"


class Journal:
    """A thread-safe log, written to journal.txt, with a report of each failure in faults.txt.

    `folder` also holds the daemons' logs, and every report includes those of `managers`. Lines on standard
    error start with `title`, because parallel runs share that stream.
    """

    def __init__(self, folder: Path, managers: Sequence[str], title: str) -> None:
        self._folder = folder
        self._managers = managers
        self._title = title
        self._begun_at = time.time()
        self._begun = time.monotonic()
        self._entries: deque[Entry] = deque(maxlen=_MAX_ENTRIES)
        self._file = (folder / JOURNAL).open("w", buffering=1)
        self._reports = (folder / REPORTS).open("w", buffering=1)
        self._lock = threading.Lock()
        self.faults: Counter[Check] = Counter()
        self.counts: Counter[str] = Counter()
        """The number of actions of each kind that the run has performed."""

    def now_s(self) -> float:
        return time.monotonic() - self._begun

    def note(self, text: str, *subjects: str) -> Entry:
        entry = Entry(self.now_s(), frozenset(subjects), text)
        self._entries.append(entry)
        self._file.write(f"{entry}\n")
        return entry

    def record_action(self, what: str, text: str, *subjects: str) -> None:
        """Record an action of the run, and count it under `what`."""
        with self._lock:
            self.counts[what] += 1
        self.note(text, *subjects)

    def announce(self, text: str) -> None:
        self._show(self.note(text))

    def fault(self, check: Check, text: str, *subjects: str) -> None:
        """Record a failed check. The run continues, so that it can find further failures."""
        entry = self.note(f"!! {check}: {text}", *subjects)
        with self._lock:
            self.faults[check] += 1
            if self.faults[check] > _MAX_REPORTS:
                return
            self._reports.writelines(f"{line}\n" for line in (*self._report_lines(entry), ""))
        self._show(entry)

    def _show(self, entry: Entry) -> None:
        print(f"{self._title} {entry}", file=sys.stderr, flush=True)

    def _report_lines(self, end: Entry) -> Iterator[str]:
        yield f"{end.text}  [{', '.join(sorted(end.subjects))}]"
        entries = related_entries(list(self._entries), end)
        hosts = {*self._managers, *end.subjects}
        logged = read_log_lines(self._folder, sorted(hosts), self._begun_at, end.at_s - _CONTEXT_S)
        entries += [Entry(at_s, end.subjects, text) for at_s, text in logged if at_s <= end.at_s]
        yield from map(str, sorted(entries, key=lambda each: each.at_s))


def related_entries(entries: Collection[Entry], end: Entry) -> list[Entry]:
    """Return the entries shortly before `end` that concern the same nodes and services, or all of them."""
    return [
        entry
        for entry in entries
        if end.at_s - _CONTEXT_S <= entry.at_s <= end.at_s
        and (not entry.subjects or not end.subjects or entry.subjects & end.subjects)
    ]
