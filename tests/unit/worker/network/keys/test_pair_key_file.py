"""A worker's boot key in its run directory."""

import errno
from pathlib import Path
from uuid import UUID

import pytest

from swarmnet.core.network.keys.pair_key import PAIR_KEY_BYTES, PairKey
from swarmnet.core.secret import SecretBytes
from swarmnet.worker.network.keys import pair_key_file
from swarmnet.worker.network.keys.pair_key_file import PairKeyFile


def key_file(root: Path) -> PairKeyFile:
    return PairKeyFile(root / "run", root / "state")


def test_key_is_saved_with_private_permissions(tmp_path: Path) -> None:
    made = key_file(tmp_path).load()
    assert key_file(tmp_path).load().public == made.public
    (file,) = (path for path in tmp_path.rglob("*") if path.is_file())
    assert file.parent == tmp_path / "run"
    assert file.stat().st_mode & 0o777 == 0o600
    assert file.parent.stat().st_mode & 0o777 == 0o700


def test_each_boot_gets_a_new_key(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    boot = tmp_path / "boot_id"
    monkeypatch.setattr("swarmnet.host.system.boot.BOOT_ID", boot)
    keys = []
    for boot_id in (
        UUID(int=1),
        UUID(int=1),
        UUID(int=2),
        UUID(int=1),
    ):  # the last one: the disk was restored from a snapshot
        boot.write_text(f"{boot_id}\n")
        keys.append(key_file(tmp_path).load().public)
    assert keys[0] == keys[1]
    assert len(set(keys)) == 3


def test_key_in_the_state_directory_is_deleted_and_not_used(tmp_path: Path) -> None:
    private, old = bytes(range(PAIR_KEY_BYTES)), tmp_path / "state/certificates/pair.key"
    old.parent.mkdir(parents=True)
    old.write_bytes(private + pair_key_file.boot_id())
    assert key_file(tmp_path).load().public != PairKey(SecretBytes(private)).public
    assert not old.exists()


def test_key_is_created_even_if_the_disk_is_full(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def full(path: Path, data: bytes) -> None:
        raise OSError(errno.ENOSPC, "No space left on device")

    monkeypatch.setattr(pair_key_file, "replace_file", full)
    assert len({key_file(tmp_path).load().public for _ in range(2)}) == 2


@pytest.mark.parametrize("damaged", [b"", b"short", bytes(33), None])
def test_lost_or_damaged_key_is_replaced(tmp_path: Path, damaged: bytes | None) -> None:
    made = key_file(tmp_path).load()
    path = tmp_path / "run/pair.key"
    if damaged is None:
        path.unlink()
    else:
        path.write_bytes(damaged)
    again = key_file(tmp_path).load()
    assert again.public != made.public
    assert key_file(tmp_path).load().public == again.public


def test_erase_leaves_no_key_file(tmp_path: Path) -> None:
    file = key_file(tmp_path)
    file.erase()
    file.load()
    file.erase()
    assert not any(path.is_file() for path in tmp_path.rglob("*"))
