"""Usage: check_tree.py ARCH DIRECTORY

Check that every program and library in a package's tree can run on a host with glibc 2.28.
"""

import os
import re
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Final

MACHINES: Final = {"amd64": "X86-64", "arm64": "AArch64"}
NEWEST: Final = {"GLIBC": (2, 28), "GLIBCXX": (3, 4, 25), "CXXABI": (1, 3, 11), "GCC": (7, 0, 0)}
"""The symbol versions of RHEL 8 and Debian 10."""
FROM_HOST: Final = re.compile(r"(ld-linux-.*|lib(c|dl|m|pthread|rt|util|gcc_s|stdc\+\+))\.so\.\d")


def find_faults(path: Path, arch: str, bundled: set[str]) -> Iterator[str]:
    command = ["readelf", "--wide", "--file-header", "--dynamic", "--version-info", str(path)]
    text = subprocess.check_output(command, text=True, env=os.environ | {"LC_ALL": "C"})
    if not re.search(f"Machine:.*{MACHINES[arch]}", text):
        yield f"is not built for {arch}"
    for family, version in re.findall(rf"Name: ({'|'.join(NEWEST)})_(\S+) +Flags", text):
        # A version without a number, such as GLIBC_ABI_DT_RELR, marks a newer feature.
        if not version[0].isdigit() or tuple(map(int, version.split("."))) > NEWEST[family]:
            yield f"needs {family}_{version}"
    for library in re.findall(r"\(NEEDED\).*\[(.*)\]", text):
        if library not in bundled and not FROM_HOST.fullmatch(library):
            yield f"needs {library}, which the package lacks"
    for folders in re.findall(r"\(R(?:UN)?PATH\).*\[(.+)\]", text):
        for folder in folders.split(":"):
            if not folder.startswith(("$ORIGIN", "/opt/swarmnet/")):
                yield f"loads libraries from {folder}"


def is_elf(path: Path) -> bool:
    if path.is_symlink() or not path.is_file():
        return False
    with path.open("rb") as file:
        return file.read(4) == b"\x7fELF"


def main(arch: str, tree: str) -> None:
    paths = sorted(Path(tree).rglob("*"))
    names = {each.name for each in paths}
    if faults := [
        f"{each} {why}" for each in filter(is_elf, paths) for why in find_faults(each, arch, names)
    ]:
        hint = "Pin another build of that library. If the file is swarmnet's, build on Debian 12."
        sys.exit("\n".join(["the package would not run on every host with glibc 2.28:", *faults, hint]))


if __name__ == "__main__":
    main(*sys.argv[1:])
