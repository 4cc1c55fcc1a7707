"""Where a worker keeps its own X25519 key: certificates/pair.key in its state directory, 0600.

    offset   0           32             48
             private key  boot id       of the boot that it was made in

Each boot of the host has another one, and so other ESP keys with each peer: nobody knows how far the former
ones had come, as the disk may be of an earlier moment. Peers are told of the new key with their next
assignments, as they are of one that was lost.
"""

from __future__ import annotations

import os
from pathlib import Path
from typing import Final
from uuid import UUID

import structlog

from swarmnet.core.pair_key import PAIR_KEY_BYTES, PairKey
from swarmnet.core.secret import SecretBytes
from swarmnet.host.files import replace_file, sync_folder

log = structlog.get_logger()

BOOT_ID: Final = Path("/proc/sys/kernel/random/boot_id")
_BOOT_BYTES: Final = 16


class PairKeyFile:
    """All methods block, for as long as a disk takes to sync."""

    def __init__(self, state_dir: Path) -> None:
        self._path = state_dir / "certificates" / "pair.key"

    def load(self) -> PairKey:
        """The key of this boot; a new one unless there is one."""
        boot = UUID(BOOT_ID.read_text().strip()).bytes
        known = self._path.read_bytes() if self._path.exists() else b""
        private, made_in = known[:PAIR_KEY_BYTES], known[PAIR_KEY_BYTES:]
        if made_in == boot:
            return PairKey(SecretBytes(private))
        if len(known) != PAIR_KEY_BYTES:  # builds before 0.2.0 stored no boot id; keep their key
            if self._path.exists() and len(made_in) != _BOOT_BYTES:
                log.warning("this node's pair key is damaged: it gets another one", file=str(self._path))
            private = os.urandom(PAIR_KEY_BYTES)
        self._keep(private + boot)
        return PairKey(SecretBytes(private))

    def _keep(self, content: bytes) -> None:
        """On a full disk the worker goes without: the next one makes another key."""
        try:
            replace_file(self._path, content)
        except OSError as error:
            log.warning("pair key not kept for the next worker on this host", error=str(error))

    def erase(self) -> None:
        """This node is of no swarm any more."""
        if self._path.exists():
            self._path.unlink()
            sync_folder(self._path.parent)
