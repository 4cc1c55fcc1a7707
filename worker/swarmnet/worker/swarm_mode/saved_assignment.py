"""The last assignment, kept in the run directory so that a restarted worker can repair without managers.

One file has the Assignment with the networks' keys, and another the tasks' secrets and configs, but no
registry credentials. Each begins with the public boot key, and is written only to a file system in memory.
"""

from contextlib import suppress
from pathlib import Path
from typing import Final

import structlog
from google.protobuf.message import DecodeError

from swarmnet.api.v1.dispatcher_pb2 import Assignment
from swarmnet.host.system.boot import is_in_memory
from swarmnet.host.system.files import remove_file, replace_file

log = structlog.get_logger()

_ASSIGNMENT: Final = "assignment"
_BLOBS: Final = "assignment-blobs"


class SavedAssignment:
    """The files with a worker's last assignment, valid only with the boot key that its peers know."""

    def __init__(self, run_dir: Path, boot_key: bytes) -> None:
        self._run_dir, self._boot_key = run_dir, boot_key
        self._error = ""
        self._blob_ids: set[str] | None = None
        self._is_enabled = is_in_memory(run_dir)
        if not self._is_enabled:
            log.warning("run directory is not a tmpfs; repairs after a restart will need a manager")

    def load(self) -> Assignment | None:
        assignment, blobs = self._read(_ASSIGNMENT), self._read(_BLOBS)
        if assignment is not None and blobs is not None:
            assignment.MergeFrom(blobs)
        return assignment

    def save(self, assignment: Assignment) -> None:
        """Save an assignment before it is applied, or else delete the old one, which would undo it."""
        if not self._is_enabled:
            return
        fields = {f.name: value for f, value in assignment.ListFields() if f.name != "blobs"}
        kept = Assignment(**fields) if assignment.blobs else assignment
        self._write(_ASSIGNMENT, kept)
        specs = [each.task.spec for each in assignment.tasks] if assignment.blobs else []
        used = {each.id for spec in specs for each in (*spec.secrets, *spec.configs)}
        blobs = {each.id: each for each in assignment.blobs if each.id in used}
        if blobs.keys() != self._blob_ids:
            self._blob_ids = set(blobs) if self._write(_BLOBS, Assignment(blobs=blobs.values())) else None

    def _read(self, name: str) -> Assignment | None:
        with suppress(FileNotFoundError, DecodeError):
            content = (self._run_dir / name).read_bytes()
            if content.startswith(self._boot_key):
                return Assignment.FromString(content[len(self._boot_key) :])
        return None

    def _write(self, name: str, content: Assignment) -> bool:
        try:
            replace_file(self._run_dir / name, self._boot_key + content.SerializeToString(), durable=False)
        except OSError as error:
            if error.strerror != self._error:
                log.warning("failed to save the assignment for a restart", error=str(error))
            self._error = error.strerror or ""
            with suppress(OSError):
                remove_file(self._run_dir / name)
            return False
        return True


def erase(run_dir: Path) -> None:
    """Delete the saved assignment and secrets, and any partly written ones."""
    for name in _ASSIGNMENT, _BLOBS:
        remove_file(run_dir / name)
