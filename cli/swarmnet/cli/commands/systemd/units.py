"""The Debian package's systemd files, adapted to another Python environment."""

import re
import stat
import sys
import sysconfig
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Final

import swarmnet
from swarmnet.core.errors import FailedPrecondition

_PROGRAMS: Final = ("swarmnet", "swarmnet-manager", "swarmnet-worker")
_HIDDEN: Final = ("/home", "/root", "/run/user", "/tmp", "/var/tmp")  # noqa: S108 - only compared
"""The directories that ProtectHome= and PrivateTmp= hide."""
_REINSTALL: Final = "Install swarmnet as root in a virtual environment such as /opt/swarmnet-venv."


@dataclass(frozen=True)
class Environment:
    """The directory with swarmnet's programs, and the directories that they need in order to run."""

    scripts: Path
    directories: frozenset[Path]


def find_environment() -> Environment:
    """Return this process's environment, or raise FailedPrecondition if systemd could not run it."""
    scripts = Path(sysconfig.get_path("scripts"))
    for program in (scripts / name for name in _PROGRAMS):
        if not program.is_file():
            raise FailedPrecondition(f"cannot write the units: {program} does not exist", hint=_REINSTALL)
    needed = {Path(sys.prefix), Path(sys.base_prefix), *map(Path, swarmnet.__path__)}
    needed |= {each.parent for each in _follow_links(Path(sys.executable))}
    environment = Environment(scripts, frozenset(needed | {each.resolve() for each in needed}))
    _check_access(environment)
    return environment


def render_files(environment: Environment) -> dict[Path, str]:
    """Return the text of each file by its path relative to /etc/systemd."""
    here = Path(__file__).parent
    files = sorted([*here.glob("system/*"), *here.glob("network/*")])
    return {each.relative_to(here): _adapt(each.read_text(), environment) for each in files}


def _adapt(unit: str, environment: Environment) -> str:
    unit = re.sub(r"(?m)^Documentation=.*\n", "", unit)  # a wheel has no manual
    unit = re.sub(r"/usr/bin/(swarmnet\S*)", lambda match: _quote(environment.scripts / match[1]), unit)
    if mounts := "".join(f"BindReadOnlyPaths={_quote(each)}\n" for each in _find_mounts(environment)):
        # ProtectHome=yes allows no mounts below it, and read-only would expose everybody's files.
        unit = unit.replace("ProtectHome=yes\n", f"ProtectHome=tmpfs\n{mounts}")
    return unit


def _find_mounts(environment: Environment) -> list[Path]:
    """Return the outermost directories of the environment that the units' sandbox would hide."""
    roots = {*map(Path, _HIDDEN), *(Path(each).resolve() for each in _HIDDEN)}
    hidden = {each for each in environment.directories if any(map(each.is_relative_to, roots))}
    return sorted(each for each in hidden if hidden.isdisjoint(each.parents))


def _check_access(environment: Environment) -> None:
    """Refuse directories that are closed to the manager, which runs as root without CAP_DAC_OVERRIDE."""
    replaced = {parent for each in _find_mounts(environment) for parent in each.parents}
    entered = {step for each in environment.directories for step in (each, *each.parents)}
    for directory in sorted(entered - replaced):
        status = directory.stat()
        if status.st_uid != 0 and not status.st_mode & (stat.S_IXOTH if status.st_gid else stat.S_IXGRP):
            raise FailedPrecondition(
                f"cannot write the units: the manager has no capabilities, and could not enter {directory}",
                hint=_REINSTALL,
            )


def _follow_links(path: Path) -> Iterator[Path]:
    while path.is_symlink():
        target = path.readlink()
        path = target if target.is_absolute() else (path.parent / target.parent).resolve() / target.name
        yield path


def _quote(path: Path) -> str:
    text = str(path)
    if not text.isprintable() or re.search(r"""["'\\$:]""", text):
        raise FailedPrecondition(
            f"cannot write the units: {text!r} contains a quote, backslash, $, colon or control character",
            hint=_REINSTALL,
        )
    return '"' + text.replace("%", "%%") + '"'
