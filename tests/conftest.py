"""Hooks for all tests: `kernel` tests need ESP, and a skip fails the run."""

import gc
import os
import signal
from collections.abc import Generator
from functools import cache
from pathlib import Path

import pytest
from hypothesis import HealthCheck, settings
from tests.support.durations import Durations

from swarmnet.cli.lab import kernel
from swarmnet.host.system import conntrack_size

# Daemons inherit this, so a test with a missing image never contacts a registry that it did not start.
os.environ["SWARMNET_ALLOWED_REGISTRIES"] = "127.0.0.1"
os.environ.pop("SWARMNET_REGISTRY_MIRROR", None)
os.environ.pop("DOCKER_AUTH_CONFIG", None)  # CI systems set it
# Unit tests run parts of a worker as root in the machine's own namespace, whose table they must not resize.
conntrack_size.SYSCTL = Path("/nonexistent")

# Use the same examples in every run, and no deadlines: the machine's speed is not under test.
settings.register_profile(
    "swarmnet", derandomize=True, deadline=None, suppress_health_check=[HealthCheck.too_slow]
)
settings.load_profile("swarmnet")


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--durations-file", type=Path, help="write each test's wall time to this file")


def pytest_configure(config: pytest.Config) -> None:
    # An xdist worker sends its reports to the controller, which writes them.
    if (file := config.getoption("--durations-file")) and not hasattr(config, "workerinput"):
        config.pluginmanager.register(Durations(file))
    signal.signal(signal.SIGINT, signal.default_int_handler)  # ignored in a script's background jobs
    # mypyc's generators use this form of throw(), which Python 3.12 and later deprecate.
    throw_warning = r"ignore:the \(type, exc, tb\) signature of throw:DeprecationWarning"
    config.addinivalue_line("filterwarnings", throw_warning)
    # Hypothesis looks for its generator's owner, which the `gc.freeze` below hides.
    config.addinivalue_line("filterwarnings", "ignore:It looks like `register_random` was passed")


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


@cache
def _has_esp() -> bool:
    return kernel.has_esp()


def pytest_runtest_setup(item: pytest.Item) -> None:
    if item.get_closest_marker("kernel") and not _has_esp():
        pytest.fail("this test needs a kernel with ESP: run it with `make test-kernel`", pytrace=False)


@pytest.hookimpl(tryfirst=True)
def pytest_sessionfinish(session: pytest.Session) -> None:
    """Fail the run if any test was skipped."""
    reporter = session.config.pluginmanager.get_plugin("terminalreporter")
    if reporter is not None and reporter.stats.get("skipped") and session.exitstatus == pytest.ExitCode.OK:
        reporter.write_line("skipped tests are not allowed", red=True)
        session.exitstatus = pytest.ExitCode.TESTS_FAILED
