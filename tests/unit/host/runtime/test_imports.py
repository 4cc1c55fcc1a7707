"""Common commands import only what they need."""

import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest
from tests.unit.fake_swarm import Host, make_host

from swarmnet.api.v1 import control_pb2


@pytest.fixture
def host(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> Iterator[Host]:
    yield from make_host(tmp_path, capsys, monkeypatch)


@pytest.mark.parametrize("noun", ["network", "node", "service", "key"])
@pytest.mark.slow
def test_list_commands_avoid_unneeded_imports(host: Host, noun: str) -> None:
    answer = getattr(control_pb2, f"List{noun.title()}sResponse")()
    host.manager().answers[f"List{noun.title()}s"] = [answer]
    command = [sys.executable, "-X", "importtime", "-m", "swarmnet.cli", noun, "ls"]
    ran = subprocess.run(command, capture_output=True, text=True, check=True)
    loaded = {line.rpartition("|")[2].strip() for line in ran.stderr.splitlines()}
    assert {"grpc", "google.protobuf.descriptor_pool"} < loaded
    assert loaded.isdisjoint({"aiohttp", "cryptography", "google.rpc.status_pb2", "structlog", "yaml"})
