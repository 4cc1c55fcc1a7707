"""`swarmnet systemd-units`: write the systemd files for an installation from a wheel."""

import os
from collections.abc import Mapping
from pathlib import Path

import click

from swarmnet.cli.commands.systemd.units import find_environment, render_files
from swarmnet.cli.output.printing import echo
from swarmnet.core.errors import AlreadyExists, FailedPrecondition, InvalidArgument


@click.command("systemd-units")
@click.argument("directory", type=click.Path(file_okay=False, path_type=Path))
@click.option("-f", "--force", is_flag=True, help="Replace existing files that differ.")
def systemd_units(directory: Path, force: bool) -> None:
    """Write systemd units that run the daemons from this Python environment.

    The units go to DIRECTORY/system, and a file for systemd-networkd to DIRECTORY/network. Nothing is enabled
    or started. The Debian package already includes these files.

    \b
    Example:
      swarmnet systemd-units /etc/systemd
      systemctl daemon-reload
    """
    if directory.resolve().match("systemd/system"):
        raise InvalidArgument(
            f"cannot write the units: systemd would not read {directory / 'system'}",
            hint=f"Name the parent directory, {directory.resolve().parent}.",
        )
    environment = find_environment()
    files = {directory / name: text.encode() for name, text in render_files(environment).items()}
    try:
        if not force:
            _refuse_changes(files)
        _write(files)
    except OSError as error:
        raise FailedPrecondition(
            f"cannot write {error.filename or directory}: {error.strerror}",
            hint="Run the command as root, or name another directory.",
        ) from None
    for path in files:
        echo(str(path))
    if environment.scripts.stat().st_uid != 0:
        echo(f"Warning: the owner of {environment.scripts} can become root through these units.", err=True)


def _refuse_changes(files: Mapping[Path, bytes]) -> None:
    for path, content in files.items():
        if path.exists() and path.read_bytes() != content:
            raise AlreadyExists(
                f"cannot write {path}: it exists with different content",
                hint="Replace it with --force. Keep your own settings in drop-in files (systemctl edit).",
            )


def _write(files: Mapping[Path, bytes]) -> None:
    """Write world-readable files, because systemd-networkd does not run as root."""
    previous = os.umask(0o022)
    try:
        for path in files:
            path.parent.mkdir(parents=True, exist_ok=True)
        for path, content in files.items():
            temporary = path.with_name(f".{path.name}.new")
            temporary.write_bytes(content)
            temporary.replace(path)
    finally:
        os.umask(previous)
