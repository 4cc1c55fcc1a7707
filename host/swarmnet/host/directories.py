"""A daemon's directories: there, its own, and of a release that this one can go on with."""

from __future__ import annotations

import json
import os
from importlib.metadata import version
from pathlib import Path
from typing import Final

from swarmnet.core.compat.features import state_format
from swarmnet.core.compat.version import CURRENT
from swarmnet.core.errors import FailedPrecondition
from swarmnet.host.files import replace_file
from swarmnet.host.manual import page

STATE_FORMAT: Final = state_format(CURRENT)
"""The newest format that this release reads. A directory has format 1 until `set_format` changes it."""
RELEASE_FILE: Final = "release.json"
"""A file in a state directory that names its format and the release that used it last."""


def prepare(directory: Path, what: str, mode: int, daemon: str) -> None:
    """Make it, with that mode if it is new or holds state. FailedPrecondition if it cannot be written."""
    probe = directory / f".writable.{os.getpid()}"
    try:
        directory.mkdir(mode=mode, parents=True, exist_ok=True)
        if what == "state":
            directory.chmod(mode)
        probe.touch()
        probe.unlink()
    except OSError as error:
        raise FailedPrecondition(
            f"the {what} directory {directory} is not writable: {error.strerror}",
            hint=f"Run {daemon} as root, or choose another: --{what}-dir DIR.",
        ) from error


def claim(state_dir: Path, daemon: str) -> None:
    """Record that this release uses the directory. Raise FailedPrecondition, without a change, if the
    directory has a newer format."""
    written, release = _read_stamp(state_dir)
    if written > STATE_FORMAT:
        raise FailedPrecondition(
            f"{state_dir} was used by {daemon} {release}, whose format {written} this release "
            f"({version('swarmnet')}, format {STATE_FORMAT}) cannot read",
            hint=f"Install {release} or later: it goes on with this state. If you have to go back: "
            f'{page("installing.md")}, "Downgrading".',
        )
    if release != version("swarmnet"):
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
            f"{stamp} is damaged: {error}",
            hint="Remove it, unless a newer release has used this directory.",
        ) from error


def _write_stamp(state_dir: Path, number: int) -> None:
    stamp = {"format": number, "release": version("swarmnet")}
    replace_file(state_dir / RELEASE_FILE, json.dumps(stamp).encode())
