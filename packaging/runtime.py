# /// script
# requires-python = ">=3.11"
# dependencies = ["py-rattler==0.30.2"]
# ///
"""The packages' own Python and its C libraries, which runtime.lock pins by hash.

uv run packaging/runtime.py lock [ARCH]               pin the newest builds
uv run packaging/runtime.py python ARCH DIRECTORY     install a Python that runs in DIRECTORY
uv run packaging/runtime.py bundle ARCH DIRECTORY     install Python and licences for /opt/swarmnet

CONDA_CHANNEL_ALIAS names a mirror, as for conda: the URL to which /conda-forge is appended.
"""

import asyncio
import os
import shutil
import sys
from functools import partial
from pathlib import Path
from typing import Final, NamedTuple

import rattler
from rattler.exceptions import InstallerError

HERE: Final = Path(__file__).resolve().parent
LOCK: Final = HERE / "runtime.lock"
CACHE: Final = HERE.parent / "out/conda-packages"
SERIES: Final = ("python=3.15", "openssl=3.5")
"""OpenSSL 3.5 has long-term support, until April 2030. Its next series have about a year each."""
CHANNEL: Final = "conda-forge"
SUBDIRS: Final = {"amd64": "linux-64", "arm64": "linux-aarch64"}
BUNDLED: Final = (
    *("python", "openssl", "bzip2", "libexpat", "libffi"),
    *("liblzma", "libmpdec", "libsqlite", "libzlib", "zstd"),
)
"""Python's other dependencies serve modules that fetch-tree removes, or come from the host."""


class Pin(NamedTuple):
    arch: str
    source: str
    path: str
    sha256: str


def read_pins(arch: str) -> list[Pin]:
    pins = (Pin(*line.split()) for line in LOCK.read_text().splitlines() if not line.startswith("#"))
    return [each for each in pins if each.arch == arch]


def find_channel() -> rattler.Channel:
    mirror = os.environ.get("CONDA_CHANNEL_ALIAS")
    return rattler.Channel(f"{mirror.rstrip('/')}/{CHANNEL}" if mirror else CHANNEL)


async def lock(processors: list[str]) -> None:
    host = [
        rattler.GenericVirtualPackage(
            rattler.PackageName(name), rattler.Version(at), rattler.BuildString("0")
        )
        for name, at in (("__glibc", "2.28"), ("__unix", "0"), ("__linux", "5.12"))
    ]
    pins = [pin for arch in SUBDIRS if arch not in processors for pin in read_pins(arch)]
    gateway = rattler.Gateway()
    for arch in processors:
        solve = partial(
            rattler.solve,
            [find_channel()],
            gateway=gateway,
            platforms=[SUBDIRS[arch], "noarch"],
            virtual_packages=host,
        )
        # Some builds of SQLite need ICU's 40 MB. Excluding them in the same request could hold Python back.
        sqlite = await solve(["libsqlite"], constraints=["icu<0"])
        found = {each.name.normalized: each for each in await solve(SERIES)}
        found["libsqlite"] = next(each for each in sqlite if each.name.normalized == "libsqlite")
        for record in (found[name] for name in BUNDLED):
            pins.append(Pin(arch, CHANNEL, f"{record.subdir}/{record.file_name}", record.sha256.hex()))
    lines = ["# Written by `uv run packaging/runtime.py lock`.", *map(" ".join, sorted(pins))]
    LOCK.write_text("\n".join(lines) + "\n")


def to_record(pin: Pin) -> rattler.RepoDataRecord:
    subdir, file = pin.path.split("/")
    name, version, build = file.removesuffix(".conda").rsplit("-", 2)
    package = rattler.PackageRecord(
        name, version, rattler.BuildString(build), 0, subdir, sha256=bytes.fromhex(pin.sha256)
    )
    channel = find_channel().base_url
    return rattler.RepoDataRecord(package, file, channel + pin.path, channel)


async def install_python(arch: str, folder: Path, runs_in: Path) -> None:
    await rattler.install(
        [to_record(each) for each in read_pins(arch)],
        folder,
        cache_dir=CACHE / arch,
        platform=rattler.Subdir(SUBDIRS[arch]),
        alternative_target_prefix=runs_in,
        execute_link_scripts=False,
        show_progress=False,
    )


def copy_licences(folder: Path) -> None:
    for path in folder.glob("conda-meta/*.json"):
        record = rattler.PrefixRecord.from_path(path)
        texts = Path(record.extracted_package_dir, "info/licenses")
        if record.name.normalized != "libsqlite":  # in the public domain
            shutil.copytree(texts, folder / "licenses" / record.name.normalized)


def main() -> None:
    match sys.argv[1:]:
        case ["lock", *processors] if set(processors) <= SUBDIRS.keys():
            asyncio.run(lock(processors or list(SUBDIRS)))
        case ["python", arch, folder] if arch in SUBDIRS:
            asyncio.run(install_python(arch, Path(folder), Path(folder).resolve()))
        case ["bundle", arch, folder] if arch in SUBDIRS:
            asyncio.run(install_python(arch, Path(folder), Path("/opt/swarmnet")))
            copy_licences(Path(folder))
        case _:
            sys.exit(__doc__)


if __name__ == "__main__":
    try:
        main()
    except InstallerError as error:
        hint = "Try again, or set CONDA_CHANNEL_ALIAS to a mirror that has the files of runtime.lock."
        sys.stderr.write(f"cannot download Python from {CHANNEL}: {error}\n{hint}\n")
        os._exit(1)
    os._exit(0)  # rattler's threads can crash an interpreter that is shutting down
