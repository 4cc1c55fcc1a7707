"""A backup that decrypts to an unusable state is refused before anything is written."""

import os
from pathlib import Path

import pytest
from tests.unit.backups import restore, snapshot_with

from swarmnet.api.v1 import store_pb2 as store
from swarmnet.api.v1.backup_pb2 import BackupHeader
from swarmnet.core.backup import Backup
from swarmnet.core.errors import InvalidArgument


@pytest.mark.parametrize(
    ("table", "field"),
    [
        ("cluster", "root_certificate_pem"),
        ("cluster_secrets", "meta"),
        ("cluster_secrets", "root_key_pem"),
        ("cluster_secrets", "unlock_key"),
    ],
)
async def test_incomplete_state_is_refused(tmp_path: Path, table: str, field: str) -> None:
    snapshot = store.Snapshot.FromString(snapshot_with(b"secret"))
    next(getattr(each, table) for each in snapshot.objects if each.HasField(table)).ClearField(field)
    with pytest.raises(InvalidArgument, match="no readable swarm state"):
        await restore(Backup(BackupHeader(), snapshot.SerializeToString()), tmp_path)
    assert os.listdir(tmp_path) == []


async def test_impossible_creation_time_is_refused(tmp_path: Path) -> None:
    with pytest.raises(InvalidArgument, match="no readable swarm state"):
        await restore(Backup(BackupHeader(created_at={"seconds": 2**62}), snapshot_with(b"secret")), tmp_path)
