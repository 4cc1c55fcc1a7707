"""Boots the two VMs once for each test file. `make test-vm` builds the image and the package first."""

import os
import shutil
import subprocess
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path

import pytest
from tests.support import registries
from tests.vm.machine import KVM, Machine, choose_accelerator
from tests.vm.swarm import MIRROR, Swarm
from tests.vm.wire import Wire

ROOT = Path(__file__).parents[2]
OUT = ROOT / "out/vm" / (os.environ.get("RELEASE") or "bookworm")
IMAGE, RUN = OUT / "image", OUT / "run"


def repack(package: Path, folder: Path, *, version_suffix: str = "") -> None:
    """Copy a package into a new folder."""
    folder.mkdir(parents=True)
    copy, tree = folder / "swarmnet_test.deb", folder / "tree"
    if not version_suffix:
        shutil.copy(package, copy)
        return
    subprocess.run(["dpkg-deb", "-R", package, tree], check=True)
    subprocess.run(["sed", "-i", f"/^Version:/s/$/{version_suffix}/", tree / "DEBIAN/control"], check=True)
    subprocess.run(["dpkg-deb", "-Zzstd", "-z3", "-b", tree, copy], check=True)
    shutil.rmtree(tree)


def prepare_packages(folder: Path) -> None:
    """Put the package to install in dist/, and the one to upgrade to in next/.

    These are FROM_DEB and this checkout's package, or else this checkout's and a copy with a later version.
    DEB replaces this checkout's package.
    """
    (built,) = [Path(deb)] if (deb := os.environ.get("DEB")) else ROOT.glob("dist/swarmnet_*_amd64.deb")
    previous = os.environ.get("FROM_DEB")
    repack(Path(previous or built), folder / "dist")
    repack(built, folder / "next", version_suffix="" if previous else "+1")


def prepare_registry(folder: Path) -> None:
    """Put a registry with the README's image in `folder`, which the VMs see as /packages/registry."""
    registries.add_web_server(folder)
    (folder / "config.yml").write_text(registries.configuration(Path("/packages/registry"), MIRROR))
    shutil.copy("/usr/bin/docker-registry", folder)


def shut_down(vm: Machine) -> None:
    try:
        vm.disk.with_suffix(".journal").write_text(vm.journal())
    finally:
        vm.cut_power()
        vm.disk.unlink()


@pytest.fixture(scope="module")
def installed(request: pytest.FixtureRequest) -> Iterator[Swarm]:
    """Yield a swarm without networks or services. Console logs and journals stay in RUN."""
    folder = RUN / request.path.stem
    shutil.rmtree(folder, ignore_errors=True)
    shutil.rmtree(RUN / "packages", ignore_errors=True)
    folder.mkdir(parents=True)
    accelerator = choose_accelerator(IMAGE)
    prepare_packages(RUN / "packages")
    prepare_registry(RUN / "packages/registry")
    print("\nqemu uses", "KVM" if accelerator == KVM else "software emulation")
    with ExitStack() as stack:
        stack.callback(shutil.rmtree, RUN / "packages")
        wire = Wire()
        stack.callback(wire.close)
        vms = [
            Machine(number, IMAGE, folder, RUN / "packages", wire.port(number), accelerator)
            for number in (1, 2)
        ]
        for vm in vms:
            vm.power_on()
            stack.callback(shut_down, vm)
        cluster = Swarm(*vms, wire)
        cluster.on_both(Machine.wait_for_boot)
        cluster.vm1.run("uname -rv")
        cluster.start_mirrors()
        cluster.install()
        cluster.form()
        yield cluster


@pytest.fixture(scope="module")
def swarm(installed: Swarm) -> Swarm:
    """Return the swarm after the README's quick start."""
    installed.run_quick_start()
    installed.start_probes()
    return installed
