"""The distribution's stock kernel: an installed one, or its packages unpacked into the user's cache.

python -m swarmnet.cli.lab.stock_kernel DIRECTORY [APT_OPTION...]      unpack it from other apt sources
"""

import fcntl
import os
import re
import shutil
import subprocess
import sys
import tempfile
from collections.abc import Collection, Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from swarmnet.core.errors import NotSupportedHere
from swarmnet.host.system import distribution

_RPMS: Final = ("kernel-core", "kernel-modules-core", "kernel-modules", "kernel-modules-extra")
_REMEDY: Final = "Check the package sources, or install a kernel whose image this user can read."


@dataclass(frozen=True)
class StockKernel:
    image: Path
    modules: Path
    """The directory ROOT/lib/modules/RELEASE."""

    def module_files(self, names: Sequence[str]) -> list[Path]:
        """Return the files of the modules and their dependencies, in the order of loading."""
        where = ["-C", os.devnull, "-d", str(self.modules.parents[2]), "-S", self.modules.name]
        plan = _run("modprobe", *where, "--show-depends", "-a", *names)
        return list(dict.fromkeys(map(Path, re.findall(r"^insmod (.*\.ko\S*)", plan, re.MULTILINE))))


def missing_modules(modules: Path, names: Collection[str]) -> list[str]:
    """Return the named modules that a kernel has neither built in nor in its directory `modules`."""
    lists = (modules / "modules.dep", modules / "modules.builtin")
    lines = (line for each in lists if each.exists() for line in each.read_text().splitlines())
    present = {line.partition(".ko")[0].rpartition("/")[2].replace("-", "_") for line in lines}
    return [name for name in names if name not in present]


def cache_directory() -> Path:
    path = Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache", "swarmnet").absolute()
    try:
        path.mkdir(parents=True, exist_ok=True)
        (path / "lock").touch()
    except OSError as error:
        raise NotSupportedHere(
            f"cannot write to {path}: {error.strerror}", hint="Set XDG_CACHE_HOME to a writable directory."
        ) from None
    return path


def find(modules: Collection[str], root: Path = Path("/")) -> StockKernel:
    """Return a kernel that has these modules. Download one if none is installed under `root` or cached."""
    for kernel in _kernels(root):
        if not missing_modules(kernel.modules, modules):
            return kernel
    here = distribution.current()
    cached = cache_directory() / f"kernel-{here.codename or here.family}-{here.machine}"
    with (cached.parent / "lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if not any(_kernels(cached)):
            print(f"lab: downloading this distribution's kernel into {cached}", file=sys.stderr)
            partial = cached.with_suffix(".partial")
            for each in (partial, cached):
                shutil.rmtree(each, ignore_errors=True)
            download(partial)
            partial.rename(cached)
    kernel = next(_kernels(cached))
    if lacking := missing_modules(kernel.modules, modules):
        raise NotSupportedHere(
            f"the kernel in {cached} lacks the modules {', '.join(lacking)}",
            hint="Install a kernel that has them, or remove that directory to download a newer one.",
        )
    return kernel


def _kernels(root: Path) -> Iterator[StockKernel]:
    """Yield the kernels under `root`, newest first. On Ubuntu, only root can read the installed ones."""
    releases = sorted(
        root.glob("lib/modules/*"), key=lambda each: [int(n) for n in re.findall(r"\d+", each.name)]
    )
    for modules in reversed(releases):
        for image in (root / f"boot/vmlinuz-{modules.name}", modules / "vmlinuz"):
            if os.access(image, os.R_OK):
                yield StockKernel(image, modules)


def download(out: Path, apt_options: Sequence[str] = ()) -> StockKernel:
    """Unpack the current kernel into `out`, without privileges, and without running its packages' scripts."""
    here = distribution.current()
    if here.manager is None:
        raise NotSupportedHere("cannot download a kernel without apt or dnf", hint=_REMEDY)
    (out / "lib/modules").mkdir(parents=True, exist_ok=True)
    with tempfile.TemporaryDirectory(dir=out) as name:
        folder, tree = Path(name), Path(name, "tree")
        tree.mkdir()
        if here.manager == "dnf":
            _unpack_rpms(folder, here.machine)
        else:
            flavour = "arm64" if here.machine == "aarch64" else "amd64"
            is_ubuntu = here.family == "ubuntu" and not apt_options
            _unpack_debs(folder, f"linux-image-{'virtual' if is_ubuntu else flavour}", apt_options)
        if not (tree / "lib").exists():
            (tree / "lib").symlink_to("usr/lib")
        if (unpacked := next(_kernels(tree), None)) is None:
            raise NotSupportedHere("the kernel's packages contain no kernel image", hint=_REMEDY)
        modules = out / "lib/modules" / unpacked.modules.name
        unpacked.image.resolve().rename(unpacked.modules / "vmlinuz")
        shutil.rmtree(modules, ignore_errors=True)
        unpacked.modules.rename(modules)
    _run("depmod", "--basedir", str(out), modules.name)
    return StockKernel(modules / "vmlinuz", modules)


def _unpack_debs(folder: Path, metapackage: str, more_options: Sequence[str]) -> None:
    """Unpack the image and the modules. The system's package lists may be stale, so fetch private ones."""
    for each in ("lists/partial", "cache/archives/partial"):
        (folder / each).mkdir(parents=True)
    (folder / "status").touch()  # apt puts its locks beside this file
    settings = (
        f"Dir::State::lists={folder}/lists", f"Dir::Cache={folder}/cache",
        f"Dir::State::status={folder}/status", "Dir::Cache::pkgcache=pkgcache.bin",
        "APT::Sandbox::User=root", "Acquire::Languages=none",
    )  # fmt: skip
    options = ["-qq", *(f"-o{each}" for each in settings), *more_options]
    _run("apt-get", *options, "update")
    packages, waiting = set(), {metapackage}
    while waiting:
        packages |= waiting
        depends = _run("apt-cache", *options, "depends", *waiting)
        # A line that follows one with `|` is an alternative, such as the unsigned image.
        depends = re.sub(
            r"((?:^ \|.*\n)+).*\n", lambda m: m[1].splitlines(True)[0], depends, flags=re.MULTILINE
        )
        waiting = set(re.findall(r"Depends: (linux-(?:image|binary|modules|base)-\d\S+)", depends)) - packages
    _run("apt-get", *options, "download", *packages, cwd=folder)
    for package in folder.glob("*.deb"):
        _run("dpkg-deb", "-x", package.name, "tree", cwd=folder)


def _unpack_rpms(folder: Path, machine: str) -> None:
    _run("dnf", "-q", "download", f"--arch={machine}", *_RPMS, cwd=folder)
    for package in folder.glob("*.rpm"):
        _run("sh", "-c", 'rpm2archive - <"$0" | tar -xzC tree', package.name, cwd=folder)


def _run(*argv: str, cwd: Path | None = None) -> str:
    env = os.environ | {"LC_ALL": "C"}
    try:
        return subprocess.run(
            argv, cwd=cwd, env=env, stdin=subprocess.DEVNULL, capture_output=True, text=True, check=True
        ).stdout
    except (OSError, subprocess.CalledProcessError) as error:
        why = error.strerror if isinstance(error, OSError) else " ".join(error.stderr.split())
        raise NotSupportedHere(f"cannot get a kernel for qemu: {argv[0]}: {why}", hint=_REMEDY) from None


if __name__ == "__main__":
    print(download(Path(sys.argv[1]).absolute(), sys.argv[2:]).image)
