"""The shim's side of a task's status, which a full, read-only or stalled disk must not hide or lose.

Each status goes to a memfd before it goes to the disk. The first one on the disk names that memfd, and
workers open it through /proc (process/live_status.py).
"""

import os

from swarmnet.host.system.libc import memfd_create
from swarmnet.worker.orchestrator.shim import bencode

TYPE_CHECKING = False
if TYPE_CHECKING:
    import signal
else:
    import _signal as signal  # avoids importing enum; see shim.py

_RESERVED_BYTES = 4096
_RETRY_S = 1.0


class StatusFile:
    def __init__(self, directory: str) -> None:
        """Reserve the space for the result, and write the first status. After OSError, no task may start."""
        self._directory = directory
        self._memory = memfd_create("status")
        _overwrite(f"{directory}/status.end", bytes(_RESERVED_BYTES), synced=False)
        self._save(self._publish(state="starting"), "status.new")

    def update(self, **fields: object) -> None:
        try:
            self._save(self._publish(**fields), "status.new")
        except OSError:  # workers read the copy in memory
            return

    def end(self, **fields: object) -> None:
        """Save the result durably. While the disk refuses it, keep it in memory and retry, until SIGTERM."""
        raw = self._publish(state="ended", **fields)
        while not self._save_result(raw):
            if signal.sigtimedwait([signal.SIGTERM], _RETRY_S):
                self._save_result(raw)
                return

    def _save_result(self, raw: bytes) -> bool:
        """Try to save the result, and report whether that is settled."""
        try:
            self._save(raw, "status.end", synced=True)
        except OSError as error:
            return isinstance(error, FileNotFoundError)  # the task was removed
        return True

    def _publish(self, **fields: object) -> bytes:
        fields |= {"pid": os.getpid(), "memory": self._memory}
        raw = bencode.encode({name: [str(value)] for name, value in fields.items()})
        fresh = memfd_create("status")
        os.write(fresh, raw)
        os.dup2(fresh, self._memory, inheritable=False)  # atomic for readers
        os.close(fresh)
        return raw

    def _save(self, raw: bytes, through: str, *, synced: bool = False) -> None:
        """Overwrite the file `through`, which keeps its blocks, and rename it to `status`."""
        path = f"{self._directory}/{through}"
        _overwrite(path, raw, synced=synced)
        os.rename(path, f"{self._directory}/status")
        for each in (self._directory, os.path.dirname(self._directory)) if synced else ():
            folder = os.open(each, os.O_RDONLY)
            try:
                os.fsync(folder)
            finally:
                os.close(folder)


def _overwrite(path: str, raw: bytes, *, synced: bool) -> None:
    file = os.open(path, os.O_WRONLY | os.O_CREAT, 0o644)
    try:
        written = 0
        while written < len(raw):
            written += os.write(file, raw[written:])
        os.ftruncate(file, written)
        if synced:
            os.fsync(file)
    finally:
        os.close(file)
