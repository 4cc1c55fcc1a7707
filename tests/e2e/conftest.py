"""A lab of three managers and three workers on the current kernel, shared by several test modules."""

from collections.abc import Iterator
from contextlib import ExitStack

import pytest
from tests.e2e.labs import Swarm

from swarmnet.lab import running


class _SharedLab:
    """The shared lab. It is emptied before each module and recreated after a test fails."""

    def __init__(self, logs: pytest.TempPathFactory) -> None:
        self._logs = logs
        self._running = ExitStack()
        self._swarm: Swarm | None = None
        self._failures = 0

    def swarm(self, failures: int) -> Swarm:
        """Return an empty swarm. `failures` is the number of tests that have failed so far."""
        if failures > self._failures:
            self.end()
        self._failures = failures
        if self._swarm is None:
            lab = self._running.enter_context(running(hosts=["attacker"], logs=self._logs.mktemp("logs")))
            self._swarm = Swarm(lab)
            self._swarm.shorten_retire_grace()
        else:
            self._swarm.clear()
        return self._swarm

    def end(self) -> None:
        self._swarm = None
        self._running.close()


@pytest.fixture(scope="session")
def shared_lab(tmp_path_factory: pytest.TempPathFactory) -> Iterator[_SharedLab]:
    shared = _SharedLab(tmp_path_factory)
    yield shared
    shared.end()


@pytest.fixture(scope="module")
def swarm(shared_lab: _SharedLab, request: pytest.FixtureRequest) -> Swarm:
    return shared_lab.swarm(request.session.testsfailed)


def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    """Order the test files: those with a longer timeout first, those that use the shared lab last.

    `make test-extended` runs other files beside the slow ones. The shared lab runs until the session ends.
    """
    longest = {item.path for item in items if item.get_closest_marker("timeout")}
    sharing = {item.path for item in items if "shared_lab" in getattr(item, "fixturenames", ())}
    items.sort(key=lambda item: (item.path in sharing, item.path not in longest))
