"""The releases whose stored state must open. Run this module to install them all under out/upgrade."""

import sys
from pathlib import Path
from typing import Final

from bench.previous_release import install_release

RELEASES: Final = sorted(each.name.removesuffix(".tar.xz") for each in Path(__file__).parent.glob("*.tar.xz"))


def install(release: str) -> Path:
    """Return the directory with a release's commands. Those before 0.8.0 run on the system's Python."""
    is_early = tuple(map(int, release.split("."))) < (0, 8)
    return install_release(release, python="/usr/bin/python3" if is_early else sys.executable).parent


if __name__ == "__main__":
    for each in RELEASES:
        install(each)
