"""The last assignment, kept in the run directory so that a restarted worker can repair without managers.

The file is the public boot key, then the Assignment without secrets and configs. It has the networks' keys,
so it is written only to a file system in memory.
"""

from __future__ import annotations

from contextlib import suppress
from pathlib import Path

import structlog
from google.protobuf.message import DecodeError

from swarmnet.api.v1.dispatcher_pb2 import Assignment
from swarmnet.host.system.boot import is_in_memory
from swarmnet.host.system.files import remove_file, replace_file

log = structlog.get_logger()


class SavedAssignment:
    """The file with a worker's last assignment. It is valid only with the boot key that its peers know."""

    def __init__(self, run_dir: Path, boot_key: bytes) -> None:
        self._run_dir, self._boot_key = run_dir, boot_key
        self._error = ""
        self._is_enabled = is_in_memory(run_dir)
        if not self._is_enabled:
            log.warning("run directory is not a tmpfs; repairs after a restart will need a manager")

    def load(self) -> Assignment | None:
        with suppress(FileNotFoundError, DecodeError):
            content = _path(self._run_dir).read_bytes()
            if content.startswith(self._boot_key):
                return Assignment.FromString(content[len(self._boot_key) :])
        return None

    def save(self, assignment: Assignment) -> None:
        """Save an assignment before it is applied, or else delete the old one, which would undo it."""
        if not self._is_enabled:
            return
        kept = Assignment(**{f.name: value for f, value in assignment.ListFields() if f.name != "blobs"})
        try:
            replace_file(_path(self._run_dir), self._boot_key + kept.SerializeToString(), durable=False)
        except OSError as error:
            if str(error) != self._error:
                log.warning("failed to save the assignment for a restart", error=str(error))
            self._error = str(error)
            with suppress(OSError):
                erase(self._run_dir)


def erase(run_dir: Path) -> None:
    """Delete the saved assignment, and any partly written one."""
    remove_file(_path(run_dir))


def _path(run_dir: Path) -> Path:
    return run_dir / "assignment"
