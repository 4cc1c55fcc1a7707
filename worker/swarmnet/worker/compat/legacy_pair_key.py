"""The pair key file of release 0.2.0, which is in the state directory.

An upgraded worker moves the key to its run directory, so that the upgrade interrupts no traffic.
"""

from pathlib import Path

from swarmnet.core.network.keys.pair_key import PAIR_KEY_BYTES
from swarmnet.host.system.files import sync_folder


class LegacyPairKeyFile:
    """Reads and deletes certificates/pair.key in the state directory."""

    def __init__(self, state_dir: Path) -> None:
        self._path = state_dir / "certificates" / "pair.key"

    def read(self, boot_id: bytes) -> bytes:
        """Return the X25519 private key followed by its boot id (`boot_id` if it has none), or b"" if no
        file.
        """
        content = self._path.read_bytes() if self._path.exists() else b""
        return content + boot_id if len(content) == PAIR_KEY_BYTES else content

    def erase(self) -> None:
        if self._path.exists():
            self._path.unlink()
            sync_folder(self._path.parent)
