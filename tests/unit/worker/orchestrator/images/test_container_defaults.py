"""What an image may expect of its container: a writable root, filled volumes, its limits and its names."""

import os
import subprocess
from pathlib import Path
from typing import Any

import pytest
from tests.support.registries import busybox
from tests.unit.image_layouts import Layout, file, folder, link, pipe
from tests.unit.worker.orchestrator.images.test_image_store import tmp_path
from tests.unit.worker.orchestrator.images.test_shared_layers import FILES, LAYERS
from tests.unit.worker.orchestrator.process.test_executor import TASK, Bench, bench, namespace

from swarmnet.api.v1 import types_pb2 as types
from swarmnet.worker.orchestrator.process import volumes

pytestmark = pytest.mark.extended  # needs a static busybox

__all__ = ["bench", "namespace", "tmp_path"]


def add_image(bench: Bench, **config: object) -> None:
    data = [folder("data", 0o750), file("data/seed", b"seed\n"), link("data/link", "/etc/shadow")]
    for entry, _ in data:
        entry.uid = 999
    layout = Layout(bench.state_dir / "store/app")
    entries = [*busybox(), *data, folder("run/app"), link("alias", "/data")]
    layout.finish(layout.layer(entries, compressed=False), config=config)


async def run(bench: Bench, script: str, image: str = "app", **options: Any) -> list[str]:
    """Run a script as a task, remove the task, and return the words of its output."""
    bench.start("sh", "-ec", script, image=image, **options)
    await bench.reached(types.TASK_STATE_COMPLETE)
    output = bench.log()
    await bench.executor.forget_all()
    return output.split()


def volume(source: str, target: str, **options: Any) -> list[types.Mount]:
    return [types.Mount(type=types.MOUNT_TYPE_VOLUME, source=source, target=target, **options)]


async def test_root_is_writable_and_private_unless_read_only(bench: Bench) -> None:
    add_image(bench, WorkingDir="/missing")
    script = "test ! -e /new; cat /data/seed; touch /run/app/pid /tmp/a; "
    script += "touch /new 2>&- && rm /data/seed || echo no"
    assert await run(bench, script) == ["seed"]
    assert await run(bench, script, read_only=True) == ["seed", "no"]
    (unpacked,) = (bench.state_dir / "images").glob("*/rootfs")
    assert sorted(os.listdir(unpacked)) == ["alias", "bin", "data", "run"]


async def test_task_sees_127_layers_merged(bench: Bench) -> None:
    layout = Layout(bench.state_dir / "store/app")
    base = [*busybox(), file("etc/passwd", b"app:x:7:7::/:")]
    layers = [base, *LAYERS, *([file(f"many/{number}")] for number in range(122))]
    layout.finish(*(layout.layer(each, compressed=False) for each in layers), config={"User": "app"})
    script = "id -u; ls /many | wc -l; cd /d; test hard -ef kept; find * ! -type d | sort"
    assert await run(bench, script) == ["7", "122", *FILES]


async def test_task_has_its_own_copy_of_a_named_pipe(bench: Bench) -> None:
    layout = Layout(bench.state_dir / "store/app")
    layout.finish(layout.layer([*busybox(), pipe("log")], compressed=False))
    script = "echo own >/log & read line </log; echo $line"
    assert await run(bench, script, read_only=True) == ["own"]
    (unpacked,) = (bench.state_dir / "images").glob("*/rootfs/log")
    with open(os.open(unpacked, os.O_RDWR), "wb", buffering=0) as shared:  # noqa: ASYNC230
        shared.write(b"foreign\n")
        assert await run(bench, script) == ["own"]


async def test_directory_of_a_config_keeps_its_files_and_stays_writable(bench: Bench) -> None:
    add_image(bench)
    configs = [
        types.FileReference(id="c", target=each) for each in ("/new/conf", "/run/app/conf", "/etc/hosts")
    ]
    script = "touch /new/a /run/app/pid; cat /new/conf /run/app/conf /etc/hosts"
    assert await run(bench, script, configs=configs, blobs={"c": b"x\n"}) == ["x"] * 3


async def test_changes_stay_in_memory_if_the_state_is_on_overlayfs(bench: Bench, tmp_path: Path) -> None:
    add_image(bench)
    mount = "mkdir l u w tasks; mount -t overlay -o lowerdir=l,upperdir=u,workdir=w overlay tasks"
    subprocess.run(["sh", "-ec", mount], cwd=tmp_path, check=True)  # noqa: ASYNC221
    try:
        assert "kept in memory" in " ".join(await run(bench, "touch /new"))
    finally:
        subprocess.run(["umount", "-l", tmp_path / "tasks"], check=True)  # noqa: ASYNC221


async def test_empty_volume_is_filled_from_the_image(bench: Bench) -> None:
    add_image(bench, Volumes={"/data": {}})
    script = "stat -c %u:%a /data /data/seed; readlink /data/link; cat /data/seed; echo new >/data/seed"
    copied = ["999:750", "999:644", "/etc/shadow"]
    assert await run(bench, script, read_only=True) == [*copied, "seed"]
    assert await run(bench, script, mounts=volume("one", "/alias")) == [*copied, "seed"]
    assert await run(bench, script, mounts=volume("one", "/data/")) == [*copied, "new"]
    assert await run(bench, "ls /data", mounts=volume("two", "/data", volume_nocopy=True)) == []


async def test_declared_volume_does_not_hide_data_in_a_mount_above_it(bench: Bench) -> None:
    add_image(bench, Volumes={"/data/db": {}})
    await run(bench, "mkdir -p /data/db; touch /data/db/kept", mounts=volume("one", "/data"))
    assert (bench.state_dir / "volumes/one/db/kept").exists()


@pytest.mark.parametrize("renames", range(3))
def test_interrupted_fill_is_completed(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, renames: int) -> None:
    for name in "ab":
        (tmp_path / "image" / name).mkdir(parents=True)
    allowed = [os.rename] * renames
    with monkeypatch.context() as patch:
        patch.setattr(os, "rename", lambda *paths: allowed.pop()(*paths))  # noqa: PLW0108
        with pytest.raises(IndexError):
            volumes.prepare(tmp_path / "volume", (tmp_path / "image",), (0, 0), durable=True)
    volumes.prepare(tmp_path / "volume", (tmp_path / "image",), (0, 0), durable=True)
    assert sorted(os.listdir(tmp_path / "volume")) == ["a", "b"]
    assert sorted(os.listdir(tmp_path)) == ["image", "volume"]


@pytest.mark.parametrize(("kind", "first"), [("tmpfs", "size=1m"), ("none", "bind")])
async def test_last_generic_mount_option_wins(bench: Bench, kind: str, first: str) -> None:
    options = {"type": kind, "device": "/usr", "o": f"{first},noexec,exec,relatime,noatime,nodiratime"}
    mounts = volume("v", "/run/v", volume_options=options)
    flags = (await run(bench, "grep ' /run/v ' /proc/mounts", "host", mounts=mounts))[3].split(",")
    assert {"noexec", "relatime", "noatime", "nodiratime"}.intersection(flags) == {"noatime", "nodiratime"}


@pytest.mark.parametrize("image", ["app", "host"])
async def test_task_sees_its_own_limits_and_names(bench: Bench, image: str) -> None:
    add_image(bench)
    script = """cd /sys/fs/cgroup; limit=$(ls memory.max memory/memory.limit_in_bytes 2>&- || :); cat $limit
        (echo 1 >$limit) 2>&- || echo read-only
        grep ' - cgroup' /proc/self/mountinfo | cut -d' ' -f4 | sort -u; find . -name swarmnet
        cat /etc/hostname; grep -c ip6-localhost /etc/hosts"""
    output = await run(bench, script, image, user="0", limits=types.Resources(memory_bytes=1 << 28))
    assert output == [str(1 << 28), "read-only", "/", "web.1", "1"]


async def test_starting_task_shows_its_checks_output_and_can_be_entered(bench: Bench) -> None:
    check = types.HealthCheck(test=["CMD-SHELL", "echo no; echo database; test -e /tmp/ready"])
    check.start_period.FromSeconds(600)
    check.start_interval.FromMilliseconds(100)
    bench.start("sleep", "infinity", health=check)
    await bench.until(lambda: bench.status().message == "not healthy yet: no database")
    assert bench.status().reason == types.TASK_REASON_STARTING
    assert bench.status().state == types.TASK_STATE_PREPARING
    await bench.backend.execute(TASK, ["touch", "/tmp/ready"])
    assert (await bench.reached(types.TASK_STATE_RUNNING)).message == ""


async def test_signals_do_not_interrupt_epoll_create(bench: Bench) -> None:
    code = """import select, signal
signal.signal(signal.SIGALRM, lambda *_: None)
signal.setitimer(signal.ITIMER_REAL, 0.0002, 0.0002)
for _ in range(5000): select.epoll().close()
signal.setitimer(signal.ITIMER_REAL, 0)"""
    assert await run(bench, f"/usr/bin/python3 -c '{code}'", "host") == []
