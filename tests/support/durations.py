"""A pytest plugin that writes each test's wall time to a file, as soon as the test ends."""

from pathlib import Path

import pytest


class Durations:
    """Appends a line per test: seconds in all, in setup, in the call and in teardown, and the test's name."""

    def __init__(self, file: Path) -> None:
        self._file = file
        self._phases: dict[str, dict[str, float]] = {}
        file.write_text("total\tsetup\tcall\tteardown\ttest\n")

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        phases = self._phases.setdefault(report.nodeid, {"setup": 0.0, "call": 0.0, "teardown": 0.0})
        phases[report.when] = report.duration
        if report.when == "teardown":
            seconds = [sum(phases.values()), *self._phases.pop(report.nodeid).values()]
            with self._file.open("a") as out:
                print(*(f"{each:.2f}" for each in seconds), report.nodeid, sep="\t", file=out)
