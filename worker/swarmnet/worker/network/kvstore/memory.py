"""A host's saved copy of the cluster store, with which it starts while the store is unreachable.

The copy is not synced, because it changes often. The fact that the cluster authenticates its records must
survive a power cut, so it is a file of its own.
"""

from pathlib import Path

import structlog
from google.protobuf.message import DecodeError

from swarmnet.api.v1 import shared_pb2 as shared
from swarmnet.host.system.files import replace_file

log = structlog.get_logger()


class MemoryFiles:
    """The files in `folder`. All methods block on disk I/O."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self._copy, self._marker = folder / "memory", folder / "authenticates"
        self.authenticates = self._marker.exists()

    def read(self) -> shared.SharedMemory:
        """Return the saved copy, or an empty one if it is missing, or a power cut has damaged it."""
        try:
            return shared.SharedMemory.FromString(self._copy.read_bytes())
        except FileNotFoundError:
            pass
        except DecodeError:
            log.warning("saved store cache is damaged; ignoring it", file=str(self._copy))
        return shared.SharedMemory()

    def write(self, memory: bytes, *, authenticates: bool) -> None:
        if authenticates and not self.authenticates:
            replace_file(self._marker, b"")
            self.authenticates = True
        replace_file(self._copy, memory, durable=False)
