"""Installation of a previous release under out/upgrade, from source."""

import argparse
import os
import re
import shutil
import subprocess
import sys
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Final

from swarmnet.lab import Lab

ROOT: Final = Path(__file__).parents[1]
PREVIOUS: Final = "0.8.0"
_SYNC: Final = "sync --frozen --quiet --compile-bytecode --all-extras"
_AS_WHEEL: Final = "--dev --no-editable --reinstall-package swarmnet"
"""An editable installation would run the sources."""
_HOLD: Final = ("sh", "-c", 'echo "$SWARMNET_LAB"; read -r line; true')


def add_beside(parser: argparse.ArgumentParser, default: str = PREVIOUS) -> None:
    """Add `--beside`, for finding a regression."""
    text = f"the release or commit to compare with, or empty for none (default: {default or 'none'})"
    parser.add_argument("--beside", default=default, metavar="RELEASE", help=text)


def commit_of(release: str) -> str:
    """Return the commit that CHANGELOG.md names for a release number, or else the argument itself."""
    heading = rf"^## {re.escape(release)} .*\n+Commit `(\w+)`"
    found = re.search(heading, (ROOT / "CHANGELOG.md").read_text(), re.MULTILINE)
    return found[1] if found else release


def is_compiled(environment: Path = Path(sys.prefix)) -> bool:
    """Report whether an environment has the compiled wheel. If this one has, a fair peer is compiled too."""
    return any(environment.glob("lib/*/site-packages/swarmnet_*__mypyc*.so"))


def install_release(release: str, *, compiled: bool = False, python: str = sys.executable) -> Path:
    """Install a release or commit if necessary, and return its `swarmnet` executable.

    The installation takes half a minute, or several minutes if it is `compiled` with mypyc as in production.
    A compiled release also gets the development packages, which its benchmarks import.
    """
    commit = commit_of(release)
    name = subprocess.check_output(["git", "rev-parse", "--short", commit], cwd=ROOT, text=True).strip()
    folder = ROOT / "out/upgrade" / (f"{name}-compiled" if compiled else name)
    command = folder / ".venv/bin/swarmnet"

    def is_installed() -> bool:
        return command.exists() and (not compiled or is_compiled(folder / ".venv"))

    if not is_installed():
        folder.mkdir(parents=True, exist_ok=True)
        archive = subprocess.run(["git", "archive", commit], cwd=ROOT, stdout=subprocess.PIPE, check=True)
        subprocess.run(["tar", "-x", "-C", str(folder)], input=archive.stdout, check=True)
        uv = str(Path(sys.executable).with_name("uv"))
        variables = os.environ | {"HATCH_BUILD_NO_HOOKS": "0" if compiled else "1"}
        options = [*_SYNC.split(), *(_AS_WHEEL if compiled else "--no-dev").split()]
        subprocess.run([uv, *options, "--python", python], cwd=folder, env=variables, check=True)
        if not is_installed():
            sys.exit(
                f"release {release} was installed without its compiled modules; `make setup` installs gcc"
            )
        # Otherwise each daemon of a lab compiles the sources, which takes minutes in qemu.
        subprocess.run(
            [command.with_name("python"), "-m", "compileall", "-q", *folder.glob("*/swarmnet")], check=True
        )
    return command


@contextmanager
def lab_of(programs: Path, options: Sequence[str], logs: Path) -> Iterator[Lab]:
    """Yield a new lab that the release in the directory `programs` has started. `logs` is emptied first."""
    shutil.rmtree(logs, ignore_errors=True)
    logs.mkdir(parents=True)
    argv = [
        str(programs / "swarmnet"),
        "lab",
        "run",
        "--kernel=host",
        *options,
        f"--logs={logs}",
        "--",
        *_HOLD,
    ]
    with (
        open(logs / "lab.txt", "w") as log,
        subprocess.Popen(argv, stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=log, text=True) as lab,
    ):
        if not (file := lab.stdout and lab.stdout.readline().strip()):
            sys.exit(f"the lab did not start; see {log.name}")
        yield Lab.load(file)
