"""The snapshot file is encrypted in pieces and read as a whole."""

from pathlib import Path

import pytest
from tests.sim.memory_disk import MemoryDisk
from tests.unit.raft_log import snapshot_at

from swarmnet.core.secret import SecretBytes
from swarmnet.manager.raft.entries import NO_OP, Entry
from swarmnet.manager.raft.storage.seal import DataKey, DataKeys
from swarmnet.manager.raft.storage.snapshot import SnapshotFile


@pytest.mark.parametrize("size", [0, 1, 127, 128, 300_000])
def test_state_passed_separately_is_part_of_the_snapshot(size: int) -> None:
    keys, disk = DataKeys([DataKey(SecretBytes(bytes(32)))], lambda _: None), MemoryDisk()
    disk.make_folder(Path("/raft"))
    file = SnapshotFile(disk, Path("/raft/snapshot"), keys)
    snapshot = snapshot_at(*(Entry(bytes([NO_OP]), index, 1) for index in (4, 5)))
    state = bytes(each % 251 for each in range(size))
    file.write(snapshot, state)
    snapshot.state = state
    assert file.read() == snapshot
