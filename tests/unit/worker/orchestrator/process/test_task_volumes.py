"""Tests of file system volumes, volume labels and bind propagation in real tasks."""

from __future__ import annotations

import asyncio
import os
import re
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest
from tests.unit.worker.orchestrator.process.test_executor import TASK, Bench, bench, namespace

from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.errors import FailedPrecondition
from swarmnet.worker.orchestrator.process import launch_fields
from swarmnet.worker.orchestrator.process.volumes import NamedVolumes
from swarmnet.worker.orchestrator.shim import task_mounts
from swarmnet.worker.orchestrator.task_spec import has_ended

pytestmark = pytest.mark.root

__all__ = ["bench", "namespace"]

AT = "/run/data"


def volume(driver: str = "", **options: str) -> types.Mount:
    return types.Mount(source="data", target=AT, volume_driver=driver, volume_options=options)


async def ended(bench: Bench, *mounts: types.Mount, command: str = "true") -> tuple[str, str]:
    """Run a task with these mounts to its end. Return its state, and its message or output."""
    bench.start("sh", "-c", command, mounts=mounts)
    await bench.until(lambda: has_ended(bench.status()))
    return types.TaskState.Name(bench.status().state), bench.status().message or bench.log()


async def test_a_file_system_is_mounted_with_its_options(bench: Bench) -> None:
    wanted = volume("local", type="tmpfs", device="tmpfs", o="size=64k,mode=700,uid=65534,noexec")
    state, output = await ended(bench, wanted, command=f"grep ' {AT} ' /proc/self/mounts; stat -c %u:%a {AT}")
    assert state == "TASK_STATE_COMPLETE"
    assert "tmpfs rw,nosuid,nodev,noexec" in output
    assert "size=64k" in output
    assert output.endswith("65534:700\n")


@pytest.fixture
def umask() -> Iterator[None]:
    """Set the worker's restrictive umask."""
    before = os.umask(0o077)
    yield
    os.umask(before)


@pytest.mark.usefixtures("umask")
async def test_all_users_of_a_task_read_its_new_volumes(bench: Bench) -> None:
    mounts = types.Mount(source="data", target=AT), types.Mount(target="/run/own")
    assert await ended(bench, *mounts, command=f"stat -c %a {AT} /run/own") == (
        "TASK_STATE_COMPLETE",
        "755\n755\n",
    )


async def test_host_directory_can_be_a_volume(bench: Bench, tmp_path_factory: pytest.TempPathFactory) -> None:
    folder = tmp_path_factory.mktemp("shared")
    folder.chmod(0o777)
    (folder / "here").touch()
    bound = volume(type="none", o="bind,ro", device=str(folder))
    assert await ended(bench, bound, command=f"ls {AT}; touch {AT}/x 2>&1 | grep -c only") == (
        "TASK_STATE_COMPLETE",
        "here\n1\n",
    )


@pytest.mark.parametrize(
    ("mount", "why"),
    [
        (volume("rexray"), "no volume driver 'rexray'"),
        (volume(type="tmpfs", device="tmpfs", o="colour=red"), "cannot mount tmpfs tmpfs: .*colour"),
        (volume(type="none", o="bind", device="/nowhere"), "does not exist: /nowhere"),
        (
            types.Mount(type=types.MOUNT_TYPE_BIND, source="/usr", target=AT, bind_propagation="slave"),
            "rslave",
        ),
    ],
)
async def test_mount_errors_name_the_cause(bench: Bench, mount: types.Mount, why: str) -> None:
    state, output = await ended(bench, mount)
    assert state == "TASK_STATE_REJECTED"
    assert re.search(why, output)


def test_unknown_file_system_is_named_in_the_error() -> None:
    with pytest.raises(OSError, match="mount nosuch :/data: the node's kernel has no file system nosuch"):
        task_mounts._file_system("nosuch", ":/data", "")


async def labels(bench: Bench) -> dict[str, dict[str, str]]:
    """Return each volume's labels as a new executor reports them."""
    return {
        each.name: dict(each.labels)
        for each in await Bench(bench.state_dir, bench.namespace).backend.volumes()
    }


async def test_volume_keeps_its_original_labels(bench: Bench) -> None:
    first = {"team": "shop", "com.docker.stack.namespace": "s"}
    wanted = types.Mount(source="data", target=AT, volume_labels=first)
    plain = types.Mount(source="plain", target="/run/plain")
    assert (await ended(bench, wanted, plain))[0] == "TASK_STATE_COMPLETE"
    bench.executor.forget(TASK)
    await bench.until(lambda: TASK not in bench.executor.statuses())
    assert await labels(bench) == {"data": first, "plain": {}}
    wanted.volume_labels["team"] = plain.volume_labels["team"] = "other"
    assert (await ended(bench, wanted, plain))[0] == "TASK_STATE_COMPLETE"
    assert await labels(bench) == {"data": first, "plain": {}}


async def test_recreated_volume_does_not_inherit_labels(tmp_path: Path) -> None:
    volumes = NamedVolumes(tmp_path / "volumes")
    volumes.make("data", {"a": "b"})
    assert volumes.mark_removed("data", lambda: False)
    volumes.sweep()
    assert list((tmp_path / "volumes").iterdir()) == []
    volumes.make("data", {"a": "b"}).rmdir()  # as if the worker was killed before it made the folder
    volumes.make("data", {})
    assert [dict(each.labels) for each in volumes.list()] == [{}]


@pytest.mark.parametrize(
    "mount", [types.Mount(target=AT), volume(type="tmpfs", device="tmpfs")], ids=["no name", "a file system"]
)
async def test_labels_are_refused_on_volumes_that_are_not_kept(bench: Bench, mount: types.Mount) -> None:
    mount.volume_labels["com.docker.stack.namespace"] = "s"  # added by docker's client, and allowed
    assert (await ended(bench, mount))[0] == "TASK_STATE_COMPLETE"
    bench.executor.forget(TASK)
    await bench.until(lambda: TASK not in bench.executor.statuses())
    mount.volume_labels["team"] = "shop"
    state, output = await ended(bench, mount)
    assert state == "TASK_STATE_REJECTED"
    assert output.startswith("cannot set volume-label 'team': ")


def test_nfs_server_name_is_resolved(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(
        "socket.getaddrinfo", lambda host, _: [(0, 0, 0, "", ({"store": "192.0.2.1"}[host], 0))]
    )
    wanted = volume(type="nfs", device=":/data", o="addr=store,soft,vers=4.2")
    file_system = launch_fields._volume_file_system(wanted)
    assert file_system is not None
    encoded = launch_fields._encode_volume(file_system, wanted, AT)
    assert "addr=192.0.2.1,soft,vers=4.2" in encoded


def test_invalid_server_name_is_refused(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("socket.getaddrinfo", lambda host, _: host.encode("idna"))
    wanted = volume(type="nfs", device=":/data", o=f"addr={'x' * 70}.example")
    file_system = launch_fields._volume_file_system(wanted)
    assert file_system is not None
    with pytest.raises(FailedPrecondition, match="invalid host name"):
        launch_fields._encode_volume(file_system, wanted, AT)


def test_unsupported_bind_volume_option_is_refused() -> None:
    with pytest.raises(FailedPrecondition, match="no option 'size'"):
        launch_fields._volume_file_system(volume(type="none", device="/srv", o="bind,size=1m"))


@pytest.fixture
def shared(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Path]:
    """Create a directory that is a shared mount."""
    folder = tmp_path_factory.mktemp("für alle")
    folder.chmod(0o755)
    (folder / "later").mkdir()
    subprocess.run(["mount", "--bind", folder, folder], check=True)
    subprocess.run(["mount", "--make-shared", folder], check=True)
    yield folder
    subprocess.run(["umount", "--recursive", folder], check=True)


async def test_a_task_sees_what_its_host_mounts_later(bench: Bench, shared: Path) -> None:
    bound = types.Mount(
        type=types.MOUNT_TYPE_BIND, source=str(shared), target=AT, bind_propagation="rslave", read_only=True
    )
    bench.start("sh", "-c", f"until test -e {AT}/later/new; do sleep 0.05; done; echo seen", mounts=[bound])
    await bench.reached(types.TASK_STATE_RUNNING)
    mounting = ["mount", "-t", "tmpfs", "tmpfs", str(shared / "later")]
    await asyncio.to_thread(subprocess.run, mounting, check=True)
    (shared / "later/new").touch()
    await bench.reached(types.TASK_STATE_COMPLETE)
    assert bench.log() == "seen\n"
