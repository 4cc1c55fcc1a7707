"""The files that `swarm init`, `join` and `leave` delete from a state directory, and those they keep."""

import shutil
from datetime import UTC, datetime
from pathlib import Path

import pytest

from swarmnet.core.errors import FailedPrecondition
from swarmnet.host.node.identity import Identity, new_key, private_pem, signing_request
from swarmnet.manager.ca.authority import Authority, Subject
from swarmnet.manager.ca.files import ManagerFiles
from swarmnet.manager.identity import CallerRole
from swarmnet.manager.settings import Settings
from swarmnet.manager.transitions.own_identity import own_identity


def identity() -> Identity:
    now, key = datetime.now(UTC), new_key()
    root = Authority.create("a" * 25, now)
    certificate = root.issue(signing_request(key), Subject("b" * 25, CallerRole.MANAGER, "a" * 25), now)
    return Identity(certificate, private_pem(key), root.root_pem)


def test_erase_keeps_the_operators_files(tmp_path: Path) -> None:
    """An old state directory may have been moved into a subdirectory, with changes that
    exist nowhere else."""
    (tmp_path / "old" / "raft").mkdir(parents=True)
    (tmp_path / "old" / "raft" / "snapshot").write_text("precious")
    (tmp_path / "swarm.backup").write_text("precious")
    files = ManagerFiles(tmp_path)
    files.begin()
    files.save(identity())
    (tmp_path / "raft").mkdir()
    (tmp_path / "role-change.json").touch()
    files.erase()
    assert sorted(each.name for each in tmp_path.iterdir()) == ["old", "swarm.backup"]
    assert (tmp_path / "old" / "raft" / "snapshot").read_text() == "precious"


def test_state_survives_a_crash_just_after_the_identity_was_saved(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The marker file of the join still exists after such a crash."""
    files = ManagerFiles(tmp_path)
    files.begin()
    with monkeypatch.context() as crash:
        crash.setattr(ManagerFiles, "remember", lambda *_: (_ for _ in ()).throw(KeyboardInterrupt))
        with pytest.raises(KeyboardInterrupt):
            files.save(identity())
    ManagerFiles(tmp_path).clean_up_after_crash()
    (tmp_path / "raft").mkdir()
    shutil.rmtree(tmp_path / "certificates")
    ManagerFiles(tmp_path).clean_up_after_crash()
    assert (tmp_path / "raft").exists()


@pytest.mark.parametrize(
    ("left", "advice"),
    [("raft/snapshot", "Restore the missing files"), ("node-id", "Do not replace it with an older copy")],
)
def test_partial_state_is_not_treated_as_an_empty_directory(tmp_path: Path, left: str, advice: str) -> None:
    """The remaining files may be the only copy of the swarm's state."""
    files = ManagerFiles(tmp_path)
    files.begin()
    settings = Settings(tmp_path, tmp_path, *("127.0.0.1:1",) * 3, "127.0.0.1")
    assert not files.holds_swarm()
    files.save(identity())
    (tmp_path / "raft").mkdir()
    (tmp_path / "raft" / "snapshot").write_text("precious")
    shutil.rmtree(tmp_path / "certificates")
    shutil.rmtree(tmp_path / "raft") if left == "node-id" else (tmp_path / "node-id").unlink()
    with pytest.raises(FailedPrecondition, match="already holds"):
        files.begin()
    with pytest.raises(FailedPrecondition, match="cannot issue a new one") as refused:
        own_identity(settings, files, datetime.now(UTC))
    assert refused.value.hint.startswith(advice)
    assert "\n" not in refused.value.message, "the hint is not repeated in the message"
