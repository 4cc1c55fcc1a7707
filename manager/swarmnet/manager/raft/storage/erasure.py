"""Cryptographic erasure: makes data that was deleted from the state unreadable on this manager's disk.

    renew       a new data key encrypts all further frames and snapshots
    compact     a snapshot without the deleted data replaces everything under older keys
    destroy     the old keys are deleted, so any remains of their frames cannot be decrypted

Each step is visible on disk, so a restarted manager continues with the next one.
"""

from collections.abc import Callable
from typing import Final

import structlog

from swarmnet.manager.raft.storage.compaction import Compaction
from swarmnet.manager.raft.storage.disk import is_full
from swarmnet.manager.raft.storage.journal import Journal
from swarmnet.manager.raft.storage.seal import DataKeys

log = structlog.get_logger()
_RETRY_S: Final = 10.0


class Erasure:
    """Erases deleted data from disk by rotating the Raft data key and destroying the old one.

    At most two keys exist. Raft thread only.
    """

    def __init__(
        self, keys: DataKeys, journal: Journal, snapshots: Compaction, clock: Callable[[], float]
    ) -> None:
        self._keys = keys
        self._journal = journal
        self._snapshots = snapshots
        self._clock = clock
        self._retry_at = 0.0

    @property
    def in_progress(self) -> bool:
        return bool(self._keys.old)

    def begin(self, applied_index: int) -> None:
        """Create a new data key, to erase everything deleted up to `applied_index`.

        Do nothing during another rotation or shortly after the disk was full. Raise OSError if the disk
        fails.
        """
        if not self._keys.old and self._clock() >= self._retry_at:
            self._unless_full(lambda: self._keys.renew(applied_index))

    def step(self, applied_index: int) -> bool:
        """Advance the Raft data key's rotation. Return True if it needs a snapshot. May raise OSError."""
        if not self._keys.old or self._clock() < self._retry_at:
            return False
        newest = self._keys.newest
        if (since := self._journal.sealed_since(newest)) is None:
            if not self._journal.roll_segment():
                self._retry_later()
        elif self._snapshots.newest < since - 1:
            return applied_index >= since - 1
        elif self._snapshots.sealed_under != newest.number:
            self._snapshots.reseal()
        elif self._journal.oldest_key is not newest:
            self._journal.drop_covered()
        else:
            self._unless_full(self._keys.destroy_old)
            log.info("old data keys destroyed", made_at=newest.made_at)
        return False

    def _unless_full(self, write: Callable[[], None]) -> None:
        """Run `write`, a step of the Raft data key's rotation. If the disk is full, schedule a retry."""
        try:
            write()
        except OSError as error:
            if not is_full(error):
                raise
            self._retry_later()

    def _retry_later(self) -> None:
        self._retry_at = self._clock() + _RETRY_S
        log.error("no disk space to rotate the data key", retry_in_s=_RETRY_S)
