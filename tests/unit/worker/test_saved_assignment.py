"""The assignment that a worker keeps for a restart without managers."""

import errno
from pathlib import Path
from tempfile import TemporaryDirectory
from unittest.mock import Mock

import pytest

from swarmnet.api.v1.dispatcher_pb2 import AssignedBlob, Assignment, ScopeKeys
from swarmnet.host.system.boot import is_in_memory
from swarmnet.worker.swarm_mode import saved_assignment
from swarmnet.worker.swarm_mode.saved_assignment import SavedAssignment

BOOT_KEY = b"k" * 32
KEYS = [ScopeKeys(scope="net")]


@pytest.fixture
def run_dir():
    with TemporaryDirectory(dir="/dev/shm") as folder:
        yield Path(folder)


def test_keys_and_used_secrets_are_kept_for_the_same_boot_key_and_registry_credentials_are_not(run_dir):
    tasks = [{"task": {"spec": {"secrets": [{"id": "s"}], "registry_auth": "r"}}}]
    secret, login = AssignedBlob(id="s", data=b"opensesame"), AssignedBlob(id="r", data=b"login")
    saved = SavedAssignment(run_dir, BOOT_KEY)
    saved.save(Assignment(keys=KEYS, tasks=tasks, blobs=[secret, login]))
    assert SavedAssignment(run_dir, BOOT_KEY).load() == Assignment(keys=KEYS, tasks=tasks, blobs=[secret])
    assert SavedAssignment(run_dir, b"x" * 32).load() is None
    saved.save(Assignment(keys=KEYS))
    assert not any(secret.data in each.read_bytes() for each in run_dir.iterdir())
    saved_assignment.erase(run_dir)
    assert list(run_dir.iterdir()) == []


def test_failed_save_deletes_the_outdated_assignment(run_dir, monkeypatch):
    saved = SavedAssignment(run_dir, BOOT_KEY)
    saved.save(Assignment(sequence=1))
    monkeypatch.setattr(saved_assignment, "replace_file", Mock(side_effect=OSError(errno.ENOSPC, "full")))
    saved.save(Assignment(sequence=2))
    assert saved.load() is None


def test_nothing_is_written_to_a_disk(tmp_path, monkeypatch):
    assert not is_in_memory(Path("/proc"))
    monkeypatch.setattr(saved_assignment, "is_in_memory", lambda _: False)
    SavedAssignment(tmp_path, BOOT_KEY).save(Assignment(keys=KEYS))
    assert list(tmp_path.iterdir()) == []
