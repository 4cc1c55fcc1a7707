"""Generated services give a task the same view as a process and as a container of a real Docker engine.

SERVICES=500 compares more of them, and SEED=n starts at that seed.
"""

import os
import re
import resource
import shutil
from collections.abc import Iterator
from pathlib import Path
from typing import Final

import pytest
from tests.engine.engine import Engine, Start, private_network, running
from tests.parity import odd_mounts, services
from tests.parity.differences import INTENDED, unexplained
from tests.parity.executors import both
from tests.parity.facts import parse
from tests.parity.odd_images import ODD_IMAGES
from tests.support.registries import Storage, serving
from tests.support.timeouts import TIMEOUT_S

from swarmnet.core.orchestrator.mounts import subpath_of

COUNT: Final = int(os.environ.get("SERVICES", "20"))
FIRST: Final = int(os.environ.get("SEED") or 0)
MANUAL: Final = Path(__file__).parents[2] / "docs/service-reference.md"
_WITHOUT_NETWORKS: Final = ("--bridge=none", "--iptables=false", "--ip6tables=false")
"""Tasks use none of the engine's networks, and user-mode-linux cannot provide them with nftables."""
_BELOW_ROOT_CGROUP: Final = """
if [ "$(cat /proc/self/cgroup)" = 0::/ ]; then
  cd /sys/fs/cgroup && echo +memory >cgroup.subtree_control && mkdir -p engine && echo $$ >engine/cgroup.procs
fi
exec "$@"
"""
"""In the root of cgroup v2, the engine concludes that the kernel cannot limit swap."""


@pytest.fixture(scope="module")
def network() -> Iterator[Start]:
    with private_network() as popen:
        yield popen


@pytest.fixture(scope="module")
def engine(tmp_path_factory: pytest.TempPathFactory, network: Start) -> Iterator[Engine]:
    _, most_files = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (most_files, most_files))  # as the engine does for itself

    def start(argv, **options):
        return network(["sh", "-c", _BELOW_ROOT_CGROUP, "sh", *argv, *_WITHOUT_NETWORKS], **options)

    with running(tmp_path_factory.mktemp("engine"), start) as engine:
        yield engine


@pytest.fixture
def host_folder(tmp_path: Path) -> Path:
    """The sources of bind mounts."""
    (folder := tmp_path / "host").joinpath("folder").mkdir(parents=True)
    for name in ("file", "folder/file"):
        (folder / name).write_text(name)
    return folder


@pytest.mark.timeout(TIMEOUT_S + 30 * COUNT)
async def test_generated_services_differ_only_as_intended(
    engine: Engine, tmp_path: Path, host_folder: Path
) -> None:
    failed = []
    async with both(engine, tmp_path) as executors:
        for seed in range(FIRST, FIRST + COUNT):
            service = services.draw(seed, host_folder)
            if differences := list(unexplained(service, *await executors.observe(service))):
                print(service, *differences, sep="\n", flush=True)
                failed.append(seed)
    assert not failed


async def test_odd_mounts_give_the_same_files(engine: Engine, tmp_path: Path, host_folder: Path) -> None:
    has_subpaths = int(engine.docker("version", "--format={{.Server.Version}}").partition(".")[0]) >= 26
    listed = odd_mounts.services(host_folder)
    async with both(engine, tmp_path) as executors:
        executors.provide_image(listed[0][1])
        for starts, service in listed:
            ours, dockers = await executors.process.run(service), await executors.docker.run(service)
            assert ("ready" in ours) == starts, (service.spec.mounts, ours)
            if not has_subpaths and any(map(subpath_of, service.spec.mounts)):
                assert "upgrade it to Docker 26" in dockers["did not run"]
            elif starts:
                assert ours == dockers, service.spec.mounts
            else:
                assert "did not run" in dockers, service.spec.mounts


@pytest.fixture
def registry(network: Start, tmp_path: Path) -> Iterator[str]:
    """Serve the odd images at one loopback address, both here and in the engine's network namespace."""
    here, there = tmp_path / "registry", tmp_path / "engines-registry"
    for name, add in ODD_IMAGES.items():
        repository, tag = name.split(":")
        (storage := Storage(here, repository)).tag(tag, add(storage))
    shutil.copytree(here, there)
    with serving(here) as address, serving(there, address, network):
        yield address


@pytest.mark.timeout(TIMEOUT_S + 30 * len(ODD_IMAGES))
async def test_odd_images_run_as_in_docker(engine: Engine, registry: str, tmp_path: Path) -> None:
    ours, dockers = {}, {}
    async with both(engine, tmp_path) as executors:
        for seed, name in enumerate(ODD_IMAGES):
            service = services.Service(seed, is_bare=True, ending="exit 0", pulled_image=f"{registry}/{name}")
            ours[name] = await executors.process.run(service)
            dockers[name] = parse(engine.docker("run", "--rm", "--network=none", service.image).splitlines())
    assert all(dockers.values())
    assert ours == dockers


def test_manual_lists_the_intended_differences() -> None:
    section = MANUAL.read_text().partition("\n## Differences from Docker\n")[2].partition("\n## ")[0]
    _heading, _rule, *subjects = re.findall(r"^\| (.*?) \|", section, re.MULTILINE)
    assert subjects == list(INTENDED)
