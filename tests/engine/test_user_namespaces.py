"""An engine with userns-remap, whose containers cannot join a network namespace created by a worker."""

import subprocess
from collections.abc import AsyncIterator, Iterator
from pathlib import Path
from typing import Any

import pytest
from tests.engine.engine import Engine, private_network, running
from tests.engine.test_containers import Bench, namespace

from swarmnet.api.v1 import types_pb2 as types

__all__ = ["namespace"]

_MAPPING = """
for name in subuid subgid; do mount --bind {ranges} /etc/$name; done
exec "$@" --userns-remap=daemon
"""


@pytest.fixture(scope="module")
def engine(tmp_path_factory: pytest.TempPathFactory, namespace: Path) -> Iterator[Engine]:
    """An engine with userns-remap. It has private mounts, so it must start after `namespace` is created."""
    folder = tmp_path_factory.mktemp("engine")
    for directory in (folder, *folder.parents[:2]):
        directory.chmod(directory.stat().st_mode | 0o111)
    ranges = folder / "ranges"
    ranges.write_text("daemon:100000:65536\n")
    script = _MAPPING.format(ranges=ranges)

    with private_network() as popen:

        def start(argv: list[str], **options: Any) -> subprocess.Popen[bytes]:
            return popen(["unshare", "-m", "sh", "-c", script, "sh", *argv], **options)

        with running(folder, start) as engine:
            yield engine


@pytest.fixture
async def bench(engine: Engine, tmp_path: Path, namespace: Path) -> AsyncIterator[Bench]:
    bench = Bench(engine, tmp_path, namespace)
    await bench.containers.adopt()
    yield bench
    await bench.containers.forget_all()
    assert bench.names() == set()
    await bench.containers.close()


async def test_task_is_rejected_under_userns_remap(bench: Bench) -> None:
    bench.start("sleep", "600")
    message = (await bench.reached(types.TASK_STATE_REJECTED)).message
    assert "maps the users of containers (userns-remap)" in message
