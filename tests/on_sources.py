"""Run the tests marked `sources` in a subprocess without compiled modules.

One subprocess serves all of them, because starting it takes longer than most tests.
"""

from __future__ import annotations

import json
import os
import socket
import subprocess
import sys
from tempfile import TemporaryFile
from typing import Final

import pytest

SOURCES: Final = "core:manager:worker"
"""A PYTHONPATH that selects the sources instead of the compiled modules."""
_REQUEST_FD: Final = "SWARMNET_TESTS_REQUEST_FD"
"""The variable that holds a socket's descriptor. Each request line is a test ID; each reply its failure text.
"""


class OnSources:
    def __init__(self, session: pytest.Session) -> None:
        files = {str(each.path) for each in session.items if each.get_closest_marker("sources")}
        parent_end, child_end = socket.socketpair()
        with child_end:
            descriptor = child_end.fileno()
            self._output = TemporaryFile()  # noqa: SIM115  closed in `end`
            self._process = subprocess.Popen(
                [sys.executable, "-m", "pytest", "-q", "-p", "no:cacheprovider", "-m", "sources", *files],
                cwd=session.config.rootpath,
                env={**os.environ, "PYTHONPATH": SOURCES, _REQUEST_FD: str(descriptor)},
                pass_fds=[descriptor],
                stdout=self._output,
                stderr=self._output,
            )
        with parent_end:
            self._lines = parent_end.makefile("rw", encoding="utf-8")

    def failure(self, test: str) -> str:
        """Run `test` in the subprocess. Return its failure report, or an empty string if it passed."""
        try:
            print(test, file=self._lines, flush=True)
            if answer := self._lines.readline():
                return str(json.loads(answer))
        except OSError:
            pass
        self._process.wait()
        self._output.seek(0)
        return f"the subprocess for `sources` tests exited:\n{self._output.read().decode()}"

    def end(self) -> None:
        self._lines.close()
        self._process.wait()
        self._output.close()


def serve(session: pytest.Session) -> bool | None:
    """Run the tests that the parent process requests. Return None if this is not the subprocess."""
    if _REQUEST_FD not in os.environ:
        return None
    tests = {each.nodeid: each for each in session.items}
    reports = _Failures()
    session.config.pluginmanager.register(reports)
    with (
        socket.socket(fileno=int(os.environ.pop(_REQUEST_FD))) as connection,
        connection.makefile("rw") as lines,
    ):
        while test := lines.readline().rstrip("\n"):
            reports.texts.clear()
            tests[test].config.hook.pytest_runtest_protocol(item=tests[test], nextitem=None)
            print(json.dumps("\n".join(reports.texts)), file=lines, flush=True)
    return True


class _Failures:
    """A plugin that collects failure reports from setup, call and teardown."""

    def __init__(self) -> None:
        self.texts: list[str] = []

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        if not report.passed:
            self.texts.append(f"{report.when}:\n{report.longreprtext}\n{report.capstdout}{report.capstderr}")
