"""Tests that files with secrets have mode 0600 from their creation."""

import ast
import os
from collections.abc import Iterator
from pathlib import Path

import pytest
from tests.unit import sample_swarm
from tests.unit.fake_swarm import END, Host, make_host

from swarmnet.api.v1 import control_pb2 as control
from swarmnet.cli.connection import contexts


@pytest.fixture
def host(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> Iterator[Host]:
    """Yield a host whose umask is 0."""
    before = os.umask(0)
    yield from make_host(tmp_path, capsys, monkeypatch)
    os.umask(before)


def test_a_dump_is_private_while_it_is_written(host: Host, tmp_path: Path) -> None:
    file, modes = tmp_path / "dump.tar.gz", []

    def answer(_: object) -> control.ListNodesResponse:
        modes.append(file.stat().st_mode & 0o777)
        return control.ListNodesResponse(nodes=sample_swarm.NODES)

    fake = host.manager()
    fake.answers.update(sample_swarm.answers())
    fake.answers["ListNodes"] = [answer]
    fake.events.put(END)  # ends the events
    fake.events.put(END)  # ends the log
    assert host.swarmnet("debug", "dump", str(file)).status == 0
    assert modes == [0o600]
    assert file.stat().st_mode & 0o777 == 0o600


def test_leftover_temporary_file_is_not_reused(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    for name in ("key.pem.new", f"key.pem.{os.getpid()}.new"):
        (tmp_path / name).touch(mode=0o644)
    with (tmp_path / f"key.pem.{os.getpid()}.new").open() as one, (tmp_path / "key.pem.new").open() as other:
        contexts.write_private(str(tmp_path / "key.pem"), b"secret")
        assert (one.read(), other.read()) == ("", "")
    assert (tmp_path / "key.pem").read_bytes() == b"secret"
    assert (tmp_path / "key.pem").stat().st_mode & 0o777 == 0o600


def test_cli_never_sets_modes_after_creating_files() -> None:
    folder = Path(contexts.__file__).parents[1]
    late = {
        file.name
        for file in folder.rglob("*.py")
        if file.relative_to(folder).parts[0] not in {"docker_api", "lab"}
        for node in ast.walk(ast.parse(file.read_text()))
        if isinstance(node, ast.Attribute) and node.attr in {"chmod", "fchmod"}
    }
    assert late == set()
