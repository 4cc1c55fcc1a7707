"""State directories record the release that used them, and systemd is notified of readiness."""

import json
import socket
from importlib.metadata import version
from pathlib import Path

import pytest

from swarmnet.core.errors import FailedPrecondition
from swarmnet.host.daemon.directories import RELEASE_FILE, STATE_FORMAT, claim, prepare
from swarmnet.host.daemon.systemd import notify
from swarmnet.manager.ca.files import ManagerFiles


def stamp(folder: Path, **content: object) -> str:
    text = json.dumps(content)
    (folder / RELEASE_FILE).write_text(text)
    return text


@pytest.mark.parametrize("number", [1, 2])
def test_an_upgrade_keeps_the_format(tmp_path: Path, number: int) -> None:
    stamp(tmp_path, format=number, release="0.0.1")
    claim(tmp_path, "swarmnet-manager")
    expected = {"format": number, "release": version("swarmnet")}
    assert json.loads((tmp_path / RELEASE_FILE).read_text()) == expected


def test_newer_state_format_is_refused_and_left_unchanged(tmp_path: Path) -> None:
    before = stamp(tmp_path, format=STATE_FORMAT + 1, release="9.9.9")
    with pytest.raises(FailedPrecondition, match=r"used by swarmnet-manager 9\.9\.9") as refused:
        claim(tmp_path, "swarmnet-manager")
    assert refused.value.hint.startswith("Install 9.9.9 or later")
    assert "restore" not in refused.value.hint, "a backup lacks what the other managers have"
    assert (tmp_path / RELEASE_FILE).read_text() == before


@pytest.mark.parametrize("content", ["", "[]", '{"format": "x", "release": "1"}'])
def test_damaged_release_file_is_reported(tmp_path: Path, content: str) -> None:
    (tmp_path / RELEASE_FILE).write_text(content)
    with pytest.raises(FailedPrecondition, match="is damaged"):
        claim(tmp_path, "swarmnet-manager")


def test_a_manager_that_leaves_its_swarm_can_be_downgraded(tmp_path: Path) -> None:
    stamp(tmp_path, format=2, release="0.3.0")
    (tmp_path / "certificates").mkdir()
    ManagerFiles(tmp_path).erase()
    assert [each.name for each in tmp_path.iterdir()] == [RELEASE_FILE]
    assert json.loads((tmp_path / RELEASE_FILE).read_text())["format"] == 1


def test_unwritable_directory_is_reported(tmp_path: Path) -> None:
    (tmp_path / "file").touch()
    with pytest.raises(FailedPrecondition, match=r"the state directory .* is not writable") as refused:
        prepare(tmp_path / "file" / "state", "state", 0o700, "swarmnet-worker")
    assert "--state-dir" in refused.value.hint


@pytest.mark.parametrize("abstract", [False, True])
def test_readiness_is_sent_only_if_notify_socket_is_set(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, abstract: bool
) -> None:
    monkeypatch.delenv("NOTIFY_SOCKET", raising=False)
    notify("READY=1")
    path = str(tmp_path / "notify")
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as supervisor:
        supervisor.bind(f"\0{path}" if abstract else path)
        monkeypatch.setenv("NOTIFY_SOCKET", f"@{path}" if abstract else path)
        notify("READY=1")
        assert supervisor.recv(100) == b"READY=1"
