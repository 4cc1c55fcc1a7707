"""The ledger of used keys of releases before 0.4.0: datapath/ledger.json in the state directory.

    {SCOPE: {EPOCH: {FINGERPRINT: [begin, open, lost]}}}

Under the scope "", the innermost keys name the scopes with incomplete records. The file `home` beside the
ledger holds the birth time of their directory, and so reveals a copy.
"""

import json
from pathlib import Path
from typing import Final, NamedTuple

from swarmnet.core.errors import Internal
from swarmnet.host.system import libc
from swarmnet.host.system.files import sync_folder

_FILE: Final = "datapath/ledger.json"


class LegacyLedger(NamedTuple):
    uses: dict[str, tuple[str, int, int, bool]]
    """The scope, epoch, first sequence number and `open` flag of each key, by fingerprint."""
    doubted: set[str]
    is_outdated: bool


def read(state_dir: Path) -> LegacyLedger | None:
    """Return the old ledger, or None if there is none. Raise Internal if it is damaged."""
    if not (path := state_dir / _FILE).exists():
        return None
    home = path.with_name("home")
    is_copy = home.exists() and home.read_text() not in ("", libc.birth(str(path.parent)))
    try:
        scopes = json.loads(path.read_bytes())
        doubted = {scope for notes in scopes.pop("", {}).values() for scope in notes if scope}
        uses = {
            key: (scope, int(epoch), int(begin), is_copy or bool(is_open))
            for scope, epochs in scopes.items()
            for epoch, keys in epochs.items()
            for key, (begin, is_open, *_) in keys.items()
        }
    except (ValueError, AttributeError, TypeError) as error:
        raise Internal(
            f"cannot read the ledger of used keys at {path}: {error}",
            hint="Delete the file, then run `swarmnet key rotate`, so that no key is used twice.",
        ) from error
    return LegacyLedger(uses, doubted.union(scopes) if is_copy else doubted, is_copy)


def retire(state_dir: Path, marker: Path) -> None:
    """Rename the old ledger to `marker`, which works on a full disk, so that it is never read again."""
    if (path := state_dir / _FILE).exists():
        path.replace(marker)
        sync_folder(marker.parent)
        path.with_name("home").unlink(missing_ok=True)
