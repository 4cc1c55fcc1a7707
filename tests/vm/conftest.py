"""Boots the two VMs once for all tests. `make test-vm` builds the image and the package first."""

from __future__ import annotations

import os
import shutil
import subprocess
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path

import pytest
from tests import registries
from tests.vm.machine import KVM, Machine, choose_accelerator
from tests.vm.swarm import MIRROR, Swarm
from tests.vm.wire import Wire

ROOT = Path(__file__).parents[2]
IMAGE, RUN = ROOT / "out/vm/image", ROOT / "out/vm/run"


def prepare_packages(folder: Path) -> None:
    """Put the package to install in dist/, and the one to upgrade to in next/.

    These are FROM_DEB and this checkout's package, or else this checkout's and a copy with a later version.
    """
    (built,) = (ROOT / "dist").glob("swarmnet_*.deb")
    for name in ("dist", "next"):
        (folder / name).mkdir(parents=True)
    if previous := os.environ.get("FROM_DEB"):
        shutil.copy(previous, folder / "dist/swarmnet_previous.deb")
        shutil.copy(built, folder / "next")
        return
    shutil.copy(built, folder / "dist")
    repack = """dpkg-deb -R "$0" tree; sed -i '/^Version:/s/$/+1/' tree/DEBIAN/control
        dpkg-deb -Zzstd -z1 -b tree .; rm -r tree"""
    subprocess.run(["sh", "-ec", repack, built], cwd=folder / "next", check=True)


def prepare_registry(folder: Path) -> None:
    """Put a registry with the README's image in `folder`, which the VMs see as /packages/registry."""
    registries.add_web_server(folder)
    (folder / "config.yml").write_text(registries.configuration(Path("/packages/registry"), MIRROR))
    shutil.copy("/usr/bin/docker-registry", folder)


def shut_down(vm: Machine) -> None:
    try:
        (RUN / f"{vm.name}.journal").write_text(vm.journal())
    finally:
        vm.cut_power()
        vm.disk.unlink()


@pytest.fixture(scope="session")
def swarm() -> Iterator[Swarm]:
    """Yield the swarm after the README's quick start. Console logs and journals stay in out/vm/run."""
    shutil.rmtree(RUN, ignore_errors=True)
    prepare_packages(RUN / "packages")
    prepare_registry(RUN / "packages/registry")
    accelerator = choose_accelerator(IMAGE)
    print("\nqemu uses", "KVM" if accelerator == KVM else "software emulation")
    with ExitStack() as stack:
        stack.callback(shutil.rmtree, RUN / "packages")
        wire = Wire()
        stack.callback(wire.close)
        vms = [
            Machine(number, IMAGE, RUN, RUN / "packages", wire.port(number), accelerator) for number in (1, 2)
        ]
        for vm in vms:
            vm.power_on()
            stack.callback(shut_down, vm)
        cluster = Swarm(*vms, wire)
        cluster.on_both(Machine.wait_for_boot)
        cluster.start_mirrors()
        cluster.install()
        cluster.run_quick_start()
        cluster.start_probes()
        yield cluster
