# /// script
# requires-python = ">=3.11"
# dependencies = ["py-rattler==0.30.0"]
# ///
"""The packages' own Python and tini, which runtime.lock pins by hash.

uv run packaging/runtime.py lock                      pin the newest builds
uv run packaging/runtime.py python ARCH DIRECTORY     install a Python that runs in DIRECTORY
uv run packaging/runtime.py bundle ARCH DIRECTORY     install Python, tini and licences for /opt/swarmnet
"""

from __future__ import annotations

import asyncio
import hashlib
import io
import lzma
import os
import re
import shutil
import subprocess
import sys
import tarfile
from functools import partial
from pathlib import Path
from tempfile import NamedTemporaryFile
from typing import Final, NamedTuple

import rattler
from rattler.package_streaming import download_bytes

HERE: Final = Path(__file__).resolve().parent
LOCK: Final = HERE / "runtime.lock"
CACHE: Final = HERE.parent / "out/conda-packages"
PYTHON: Final = "python=3.13"
CHANNEL: Final = "conda-forge"
SUBDIRS: Final = {"amd64": "linux-64", "arm64": "linux-aarch64"}
BUNDLED: Final = (
    *("python", "openssl", "bzip2", "libexpat", "libffi"),
    *("liblzma", "libmpdec", "libsqlite", "libuuid", "libzlib"),
)
"""Python's other dependencies serve modules that build-tree removes, or come from the host."""
TINI_SUITE: Final = "bookworm"


class Pin(NamedTuple):
    arch: str
    source: str
    path: str
    sha256: str


def read_pins(arch: str, source: str) -> list[Pin]:
    pins = (Pin(*line.split()) for line in LOCK.read_text().splitlines() if not line.startswith("#"))
    return [each for each in pins if (each.arch, each.source) == (arch, source)]


async def fetch_from_debian(path: str) -> bytes:
    mirror = subprocess.check_output([HERE / "debian-mirror"], text=True)  # noqa: ASYNC221 - the only task
    return await download_bytes(rattler.Client(), f"{mirror.strip().rstrip('/')}/{path}")


async def lock() -> None:
    host = [
        rattler.GenericVirtualPackage(
            rattler.PackageName(name), rattler.Version(at), rattler.BuildString("0")
        )
        for name, at in (("__glibc", "2.28"), ("__unix", "0"), ("__linux", "5.12"))
    ]
    pins = []
    gateway = rattler.Gateway()
    for arch, subdir in SUBDIRS.items():
        solve = partial(
            rattler.solve, [CHANNEL], gateway=gateway, platforms=[subdir, "noarch"], virtual_packages=host
        )
        # Some builds of SQLite need ICU's 40 MB. Excluding them in the same request could hold Python back.
        sqlite = await solve(["libsqlite"], constraints=["icu<0"])
        found = {each.name.normalized: each for each in await solve([PYTHON])}
        found["libsqlite"] = next(each for each in sqlite if each.name.normalized == "libsqlite")
        for record in (found[name] for name in BUNDLED):
            pins.append(Pin(arch, CHANNEL, f"{record.subdir}/{record.file_name}", record.sha256.hex()))
        index = lzma.decompress(await fetch_from_debian(f"dists/{TINI_SUITE}/main/binary-{arch}/Packages.xz"))
        entry = next(each for each in index.decode().split("\n\n") if each.startswith("Package: tini\n"))
        fields = dict(re.findall(r"^(\S+): (.*)", entry, re.MULTILINE))
        pins.append(Pin(arch, "debian", fields["Filename"], fields["SHA256"]))
    lines = ["# Written by `uv run packaging/runtime.py lock`.", *map(" ".join, sorted(pins))]
    LOCK.write_text("\n".join(lines) + "\n")


def to_record(pin: Pin) -> rattler.RepoDataRecord:
    subdir, file = pin.path.split("/")
    name, version, build = file.removesuffix(".conda").rsplit("-", 2)
    package = rattler.PackageRecord(
        name, version, rattler.BuildString(build), 0, subdir, sha256=bytes.fromhex(pin.sha256)
    )
    channel = rattler.Channel(CHANNEL).base_url
    return rattler.RepoDataRecord(package, file, channel + pin.path, channel)


async def install_python(arch: str, folder: Path, runs_in: Path) -> None:
    await rattler.install(
        [to_record(each) for each in read_pins(arch, CHANNEL)],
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


def unpack_tini(pin: Pin, package: bytes, folder: Path) -> None:
    if hashlib.sha256(package).hexdigest() != pin.sha256:
        sys.exit(f"{pin.path} does not have the hash in {LOCK}: try another DEBIAN_MIRROR")
    with NamedTemporaryFile() as file:
        Path(file.name).write_bytes(package)
        data = subprocess.check_output(["ar", "p", file.name, "data.tar.xz"])
    with tarfile.open(fileobj=io.BytesIO(data)) as archive:
        for member, target, mode in (
            ("./usr/bin/tini-static", folder / "bin/tini-static", 0o755),
            ("./usr/share/doc/tini/copyright", folder / "licenses/tini/copyright", 0o644),
        ):
            content = archive.extractfile(member)
            assert content
            target.parent.mkdir(exist_ok=True)
            target.write_bytes(content.read())
            target.chmod(mode)
    (folder / "licenses/tini/NOTICE").write_text(
        f"tini-static is taken unchanged from Debian's {Path(pin.path).name}. It contains parts of the\n"
        "GNU C Library, under the LGPL 2.1 or later. Debian's source packages are tini and glibc.\n"
    )


def main() -> None:
    match sys.argv[1:]:
        case ["lock"]:
            asyncio.run(lock())
        case ["python", arch, folder] if arch in SUBDIRS:
            asyncio.run(install_python(arch, Path(folder), Path(folder).resolve()))
        case ["bundle", arch, folder] if arch in SUBDIRS:
            asyncio.run(install_python(arch, Path(folder), Path("/opt/swarmnet")))
            copy_licences(Path(folder))
            (tini,) = read_pins(arch, "debian")
            unpack_tini(tini, asyncio.run(fetch_from_debian(tini.path)), Path(folder))
        case _:
            sys.exit(__doc__)


if __name__ == "__main__":
    main()
    os._exit(0)  # rattler's threads can crash an interpreter that is shutting down
