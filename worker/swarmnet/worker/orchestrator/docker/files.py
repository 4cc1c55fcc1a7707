"""Secrets and configs of container tasks, kept on a tmpfs of the worker and bind-mounted from there."""

import errno
import os
import shutil
from pathlib import Path
from threading import Lock
from typing import Final

from swarmnet.core.errors import Internal
from swarmnet.host.system.libc import MNT_DETACH, check, libc
from swarmnet.worker.orchestrator.task_spec import TaskSpec

_MS_NOSUID, _MS_NODEV = 2, 4
_MODE: Final = 0o444
SELINUX: Final = Path("/sys/fs/selinux/enforce")
_CONTAINER_LABEL: Final = b"system_u:object_r:container_file_t:s0"
"""Any container may read files with this label, but each has only its own mounted."""


class SecretFiles:
    """The tmpfs at `folder`, with one directory of secrets and configs per task. All methods block."""

    def __init__(self, folder: Path) -> None:
        self._folder = folder
        self._mounting = Lock()

    def provide(self, spec: TaskSpec) -> list[tuple[Path, str]]:
        """Write the task's secrets and configs. Return each file's host path and its target in the container.

        Raise OSError if memory runs out.
        """
        files = (*spec.service_spec.secrets, *spec.service_spec.configs)
        if not files:
            return []
        self._mount()
        folder = self._folder / spec.task_id
        folder.mkdir(mode=0o700, exist_ok=True)
        provided = []
        for number, file in enumerate(files):
            if file.id not in spec.blobs:
                raise Internal(f"the managers did not send the data of {file.name}")
            path = folder / str(number)
            path.write_bytes(spec.blobs[file.id])
            os.chown(path, int(file.uid or 0), int(file.gid or 0))
            path.chmod(file.mode if file.HasField("mode") else _MODE)
            _label_for_containers(path)
            provided.append((path, file.target))
        return provided

    def remove(self, task_id: str) -> None:
        """Remove the task's files, if there are any."""
        shutil.rmtree(self._folder / task_id, ignore_errors=True)

    def remove_all(self) -> None:
        """Unmount the tmpfs, which removes the files of all tasks."""
        if os.path.ismount(self._folder):
            check(libc.umount2(os.fsencode(self._folder), MNT_DETACH), f"umount {self._folder}")

    def _mount(self) -> None:
        """Mount the tmpfs unless it is mounted. A second mount would hide the existing files."""
        with self._mounting:
            if not os.path.ismount(self._folder):
                self._folder.mkdir(mode=0o700, parents=True, exist_ok=True)
                flags = _MS_NOSUID | _MS_NODEV
                target = os.fsencode(self._folder)
                check(libc.mount(b"tmpfs", target, b"tmpfs", flags, b"mode=700"), f"mount {self._folder}")


def _label_for_containers(path: Path) -> None:
    """Let a container read the file under SELinux. A mount option would miss an earlier worker's tmpfs."""
    if SELINUX.exists():
        try:
            os.setxattr(path, "security.selinux", _CONTAINER_LABEL)
        except OSError as error:
            if error.errno != errno.EINVAL:  # a policy that lacks the type confines no container
                raise
