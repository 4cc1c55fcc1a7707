"""The key files that earlier releases stored in the state directory, and that now live in the run directory.

The old ledger is not read. It only proves that this node has used keys, so all that may have been are lost.
"""

from pathlib import Path

from swarmnet.host.system.files import sync_folder


def old_ledger(state_dir: Path) -> Path:
    return state_dir / "datapath" / "ledger.json"


def retire_ledger(state_dir: Path, marker: Path) -> None:
    """Rename the old ledger to `marker`, which works on a full disk."""
    if (path := old_ledger(state_dir)).exists():
        path.replace(marker)
        sync_folder(marker.parent)
        path.with_name("home").unlink(missing_ok=True)


def erase_pair_key(state_dir: Path) -> None:
    if (path := state_dir / "certificates" / "pair.key").exists():
        path.unlink()
        sync_folder(path.parent)
