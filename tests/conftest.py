"""Rules for all tests: those marked `kernel` get a kernel with ESP, those marked `sources` run on them, and
nothing is skipped."""

from __future__ import annotations

import gc
import signal
import subprocess
import sysconfig
from collections.abc import Generator
from functools import cache
from pathlib import Path

import pytest
from hypothesis import HealthCheck, settings
from tests.on_sources import SOURCES, OnSources, serve

from swarmnet.cli.lab import kernel
from swarmnet.core.network.gossip import protocol

_ON_SOURCES = pytest.StashKey[OnSources]()

# The same examples in every run; how fast a machine is at the moment is no property of the code.
settings.register_profile(
    "swarmnet", derandomize=True, deadline=None, suppress_health_check=[HealthCheck.too_slow]
)
settings.load_profile("swarmnet")


def pytest_configure(config: pytest.Config) -> None:
    """What was compiled of other sources than these is not to be tested."""
    signal.signal(signal.SIGINT, signal.default_int_handler)  # ignored in a script's background jobs
    # How mypyc's generators pass an exception on. Python 3.12 and later warn of it, in whatever was compiled.
    passed_on = r"ignore:the \(type, exc, tb\) signature of throw:DeprecationWarning"
    config.addinivalue_line("filterwarnings", passed_on)
    digests = Path(sysconfig.get_path("platlib"), "swarmnet/core/compiled.sha256")
    if _compiled() and subprocess.run(["sha256sum", "--check", "--status", digests], check=False).returncode:
        pytest.exit(f"compiled of older sources: `make setup`, or PYTHONPATH={SOURCES} to run these", 1)


@pytest.hookimpl(wrapper=True)
def pytest_collection() -> Generator[None, object, object]:
    """Keep imported modules and collected tests out of garbage collection: they live until the run ends."""
    gc.disable()
    try:
        return (yield)
    finally:
        gc.freeze()
        gc.set_threshold(5_000)
        gc.enable()


def _compiled() -> bool:
    return Path(protocol.__file__).suffix == ".so"


@pytest.hookimpl(tryfirst=True)
def pytest_pyfunc_call(pyfuncitem: pytest.Function) -> bool | None:
    """What patches compiled classes has no effect on compiled callers: it runs in a process without any."""
    if not pyfuncitem.get_closest_marker("sources") or not _compiled():
        return None
    session = pyfuncitem.session
    if _ON_SOURCES not in session.stash:
        session.stash[_ON_SOURCES] = OnSources(session)
        session.config.add_cleanup(session.stash[_ON_SOURCES].end)
    if failure := session.stash[_ON_SOURCES].failure(pyfuncitem.nodeid):
        pytest.fail(failure, pytrace=False)
    return True


def pytest_runtestloop(session: pytest.Session) -> bool | None:
    return serve(session)


@cache
def _esp() -> bool:
    return kernel.has_esp()


def pytest_runtest_setup(item: pytest.Item) -> None:
    if item.get_closest_marker("kernel") and not _esp():
        pytest.fail("this test needs a kernel with ESP: run it by `make test-kernel`", pytrace=False)


@pytest.hookimpl(tryfirst=True)
def pytest_sessionfinish(session: pytest.Session) -> None:
    """A skipped test is a test that did not pass."""
    reporter = session.config.pluginmanager.get_plugin("terminalreporter")
    if reporter is not None and reporter.stats.get("skipped") and session.exitstatus == pytest.ExitCode.OK:
        reporter.write_line("tests were skipped, and none may be", red=True)
        session.exitstatus = pytest.ExitCode.TESTS_FAILED
