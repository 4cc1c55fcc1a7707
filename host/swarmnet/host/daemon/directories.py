"""Creation of a daemon's directories, and the check that this release can read their state format."""

import errno
import json
import os
from contextlib import suppress
from importlib.metadata import version
from pathlib import Path
from typing import Final

from swarmnet.core.compat.features import state_format
from swarmnet.core.compat.version import CURRENT
from swarmnet.core.errors import FailedPrecondition
from swarmnet.host.daemon.manual import page
from swarmnet.host.system.files import replace_file, sync_folder

STATE_FORMAT: Final = state_format(CURRENT)
"""The newest format that this release reads. A directory has format 1 until `set_format` changes it."""
RELEASE_FILE: Final = "release.json"
"""A file in a state directory that names its format and the release that used it last."""


def prepare(directory: Path, kind: str, mode: int, daemon: str, *, may_be_full: bool = False) -> None:
    """Create the state or run directory (`kind`). Raise FailedPrecondition if it is not writable.

    `mode` is applied to a new directory, and always to the state directory. `may_be_full` accepts a full or
    read-only disk, if the daemon has used the directory before.
    """
    probe = directory / f".writable.{os.getpid()}"
    try:
        missing = [each for each in (directory, *directory.parents) if not each.exists()]
        directory.mkdir(mode=mode, parents=True, exist_ok=True)
        if kind == "state":
            directory.chmod(mode)
            for each in missing:
                sync_folder(each.parent)
        probe.touch()
        probe.unlink()
    except OSError as error:
        is_disk_fault = error.errno in (errno.ENOSPC, errno.EDQUOT, errno.EROFS)
        if may_be_full and is_disk_fault and (directory / RELEASE_FILE).exists():
            return
        hint = f"Run {daemon} as root, or choose another: --{kind}-dir DIR."
        if is_disk_fault:
            hint = "Free space on that disk, or repair it and mount it writable."
        raise FailedPrecondition(
            f"the {kind} directory {directory} is not writable: {error.strerror}",
            hint=hint,
        ) from error


def claim(state_dir: Path, daemon: str) -> None:
    """Record that this release uses the state directory.

    Raise FailedPrecondition, and change nothing, if the directory has a newer format.
    """
    written, release = _read_stamp(state_dir)
    if written > STATE_FORMAT:
        raise FailedPrecondition(
            f"{state_dir} was used by {daemon} {release}, whose format {written} this release "
            f"({version('swarmnet')}, format {STATE_FORMAT}) cannot read",
            hint=f"Install {release} or later to keep using this state. To downgrade, see "
            f'{page("upgrade.md")}, "Downgrading".',
        )
    if release != version("swarmnet"):
        with suppress(OSError):  # the format is unchanged, and the release only appears in messages
            _write_stamp(state_dir, written)


def set_format(state_dir: Path, number: int) -> None:
    """Record the directory's format. Releases that do not know that format refuse to start on it."""
    if _read_stamp(state_dir)[0] != number:
        _write_stamp(state_dir, number)


def _read_stamp(state_dir: Path) -> tuple[int, str]:
    stamp = state_dir / RELEASE_FILE
    try:
        last = json.loads(stamp.read_text())
        return int(last["format"]), str(last["release"])
    except FileNotFoundError:
        return 1, ""
    except (ValueError, KeyError, TypeError) as error:
        raise FailedPrecondition(
            f"the state directory's release file {stamp} is damaged: {error}",
            hint="Remove it, unless a newer release has used this directory.",
        ) from error


def _write_stamp(state_dir: Path, number: int) -> None:
    stamp = {"format": number, "release": version("swarmnet")}
    replace_file(state_dir / RELEASE_FILE, json.dumps(stamp).encode())
