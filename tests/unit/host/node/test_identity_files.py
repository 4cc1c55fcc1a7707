"""The identity files of workers and managers survive any crash and are used only if consistent."""

import stat
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import TypeAlias

import pytest
from tests.unit.stand_in_manager import StandIn

from swarmnet.core.errors import Internal
from swarmnet.host.node import identity_files
from swarmnet.host.node.identity_files import IdentityFiles, Plain
from swarmnet.host.system.files import replace_file
from swarmnet.manager.ca.files import ManagerFiles

Open: TypeAlias = Callable[[Path], IdentityFiles | ManagerFiles]
MANAGER = StandIn()


@pytest.fixture(params=[partial(IdentityFiles, sealing=Plain()), ManagerFiles], ids=["worker", "manager"])
def open_files(request: pytest.FixtureRequest) -> Open:
    return request.param


def test_identity_round_trips_with_owner_only_permissions(open_files: Open, tmp_path: Path) -> None:
    files, identity = open_files(tmp_path), MANAGER.worker()
    assert files.load() is None
    files.save(identity)
    assert open_files(tmp_path).load() == identity
    folder = tmp_path / "certificates"
    assert {each.name for each in folder.iterdir()} == {"node.pem", "node.key", "root.pem"}
    assert {stat.S_IMODE(each.stat().st_mode) for each in folder.iterdir()} == {0o600}
    assert stat.S_IMODE(folder.stat().st_mode) == 0o700
    files.erase()
    assert files.load() is None


def test_a_crash_in_a_renewal_leaves_an_identity(open_files: Open, tmp_path: Path) -> None:
    """The new certificate is in place, but its key is still in node.key.next."""
    files, folder = open_files(tmp_path), tmp_path / "certificates"
    old, new = MANAGER.worker(), MANAGER.worker()
    files.save(old)
    old_key = (folder / "node.key").read_bytes()
    files.save(new)
    (folder / "node.key").rename(folder / "node.key.next")
    (folder / "node.key").write_bytes(old_key)
    assert files.load() == new
    (folder / "node.pem").write_bytes(old.certificate_pem)
    assert files.load() == old


def test_crash_in_two_consecutive_renewals_leaves_an_identity(
    open_files: Open, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    files, folder = open_files(tmp_path), tmp_path / "certificates"
    old, new = MANAGER.worker(), MANAGER.worker()
    files.save(old)
    old_key = (folder / "node.key").read_bytes()
    files.save(new)
    (folder / "node.key").rename(folder / "node.key.next")
    (folder / "node.key").write_bytes(old_key)

    def write_keys_only(path: Path, data: bytes) -> None:
        if not path.name.startswith("node.key"):
            raise OSError
        replace_file(path, data)

    monkeypatch.setattr(identity_files, "replace_file", write_keys_only)
    with pytest.raises(OSError):
        files.save(MANAGER.worker())
    assert open_files(tmp_path).load() == new


@pytest.mark.parametrize("changed", ["root.pem", "node.pem", "node.key"])
@pytest.mark.parametrize("by", ["another's", "junk", "nothing"])
def test_inconsistent_identity_files_are_rejected(
    changed: str, by: str, open_files: Open, tmp_path: Path
) -> None:
    files = open_files(tmp_path / "mine")
    files.save(MANAGER.worker())
    other = open_files(tmp_path / "other")
    other.save(StandIn().worker())
    path = Path("certificates") / changed
    if by == "nothing" and changed != "node.pem":
        (tmp_path / "mine" / path).unlink()
    else:
        (tmp_path / "mine" / path).write_bytes(
            (tmp_path / "other" / path).read_bytes() if by == "another's" else b"junk"
        )
    with pytest.raises(Internal, match=r"the identity in .* cannot be used: "):
        files.load()
