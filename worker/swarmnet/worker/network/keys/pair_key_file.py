"""The worker's boot key (core/network/keys/pair_key.py): pair.key in its run directory, mode 0600.

    offset   0           32             48
             private key  boot id       (of the boot in which the key was created)

Each boot gets a new key, even if the run directory survives, and therefore new ESP keys for each peer. The
disk may have been restored from a snapshot, so the sequence numbers used with the old keys are unknown.
"""

from __future__ import annotations

import os
from pathlib import Path
from typing import Final
from uuid import UUID

import structlog

from swarmnet.core.network.keys.pair_key import PAIR_KEY_BYTES, PairKey
from swarmnet.core.secret import SecretBytes
from swarmnet.host.system.files import replace_file
from swarmnet.worker.compat.legacy_pair_key import LegacyPairKeyFile

log = structlog.get_logger()

BOOT_ID: Final = Path("/proc/sys/kernel/random/boot_id")


class PairKeyFile:
    """The file with the worker's private key for the current boot. All methods block on disk I/O."""

    def __init__(self, run_dir: Path, state_dir: Path) -> None:
        self._path = run_dir / "pair.key"
        self._legacy = LegacyPairKeyFile(state_dir)

    def load(self) -> PairKey:
        """Return the key of this boot, creating it if necessary."""
        boot = UUID(BOOT_ID.read_text().strip()).bytes
        legacy = self._legacy.read(boot)
        saved = self._path.read_bytes() if self._path.exists() else b""
        known = (each[:PAIR_KEY_BYTES] for each in (legacy, saved) if each[PAIR_KEY_BYTES:] == boot)
        private = next(known, None) or os.urandom(PAIR_KEY_BYTES)
        if saved != private + boot:
            try:
                replace_file(self._path, private + boot)
            except OSError as error:
                log.warning("failed to save the pair key; a restart will replace it", error=str(error))
        self._legacy.erase()
        return PairKey(SecretBytes(private))

    def erase(self) -> None:
        """Delete the key when the node leaves its swarm."""
        self._path.unlink(missing_ok=True)
        self._legacy.erase()
