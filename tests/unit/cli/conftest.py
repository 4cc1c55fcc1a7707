"""Fixtures shared by the CLI's tests."""

from collections.abc import Iterator
from pathlib import Path
from unittest.mock import AsyncMock

import pytest
from tests.unit.fake_swarm import Host, make_host

from swarmnet.core.errors import FailedPrecondition
from swarmnet.host.registry import jobs


@pytest.fixture
def host(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> Iterator[Host]:
    yield from make_host(tmp_path, capsys, monkeypatch)


@pytest.fixture(autouse=True)
def no_registries(monkeypatch):
    """Keep the managers behind a command from asking a real registry."""
    monkeypatch.setattr(jobs, "resolve", AsyncMock(side_effect=FailedPrecondition("no such image")))
