"""Raft's file descriptors. Without free ones, its writes either succeed or fail without changing anything."""

import errno
import os
import subprocess
import sys
from pathlib import Path

import pytest
from tests.sim.memory_disk import MemoryDisk
from tests.support.power import Power
from tests.unit.raft_log import KEK

from swarmnet.manager.raft.storage.disk import REAL_DISK, is_full, replace_file
from swarmnet.manager.raft.storage.seal import create_data_keys, load_data_keys

FOLDER = Path("/raft")
KEYS = FOLDER / "data.keys"
ALL_TAKEN = """
import os, resource, sys
from pathlib import Path
from swarmnet.manager.raft.storage.disk import REAL_DISK, replace_file

folder = Path(sys.argv[1])
replace_file(REAL_DISK, folder / "file", b"old")
resource.setrlimit(resource.RLIMIT_NOFILE, (64, 64))
try:
    while True:
        os.open("/dev/null", os.O_RDONLY)
except OSError:
    pass
for count in range(100):
    replace_file(REAL_DISK, folder / "file", b"%d" % count)
print(REAL_DISK.names(folder), REAL_DISK.read(folder / "file"))
"""


def lacking(operation: str) -> MemoryDisk:
    """Return a disk with data keys on which `operation` fails with EMFILE."""
    disk = MemoryDisk()
    disk.make_folder(FOLDER)
    create_data_keys(disk, KEYS, KEK)

    def fault(name: str, path: Path) -> None:
        if name == operation:
            raise OSError(errno.EMFILE, os.strerror(errno.EMFILE), str(path))

    disk.fault = fault
    return disk


def test_files_are_replaced_when_descriptors_are_exhausted(tmp_path: Path) -> None:
    command = [sys.executable, "-c", ALL_TAKEN, str(tmp_path)]
    assert subprocess.run(command, capture_output=True, text=True, check=True).stdout == "['file'] b'99'\n"


@pytest.mark.parametrize("operation", ["create", "rename"])
def test_data_key_rotation_can_be_retried_after_emfile(operation: str) -> None:
    disk = lacking(operation)
    keys = load_data_keys(disk, KEYS, KEK)
    with pytest.raises(OSError, match="Too many open files") as refused:
        keys.renew(7)
    assert is_full(refused.value)
    assert (keys.newest.number, disk.names(FOLDER)) == (
        load_data_keys(disk, KEYS, KEK).newest.number,
        [KEYS.name],
    )
    disk.fault = None
    keys.renew(7)
    assert load_data_keys(disk, KEYS, KEK).newest.number == keys.newest.number


def test_failure_after_the_rename_is_not_reported_as_a_full_disk() -> None:
    disk = lacking("sync folder")
    with pytest.raises(OSError, match="may not be durable: Too many open files") as unknown:
        replace_file(disk, KEYS, b"new")
    assert not is_full(unknown.value)


def test_real_disk_syncs_the_descriptors_of_the_file_and_its_directories(tmp_path, monkeypatch):
    power = Power(tmp_path, monkeypatch)
    REAL_DISK.make_folder(tmp_path / "state/raft")
    replace_file(REAL_DISK, tmp_path / "state/raft/file", b"new")
    assert power.survivors() == {"state": None, "state/raft": None, "state/raft/file": b"new"}
