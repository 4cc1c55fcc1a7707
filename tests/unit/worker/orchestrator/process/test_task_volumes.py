"""Tests of file system volumes, volume labels and bind propagation in real tasks."""

import asyncio
import os
import re
import socket
import subprocess
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest
from tests.unit.worker.orchestrator.process.test_executor import TASK, Bench, bench, namespace

from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.errors import FailedPrecondition
from swarmnet.worker.orchestrator.process import launch_fields
from swarmnet.worker.orchestrator.process.taskdir import Launch, TaskDirectory
from swarmnet.worker.orchestrator.process.volumes import NamedVolumes, prepare
from swarmnet.worker.orchestrator.shim import task_mounts
from swarmnet.worker.orchestrator.task_spec import has_ended

pytestmark = pytest.mark.root

__all__ = ["bench", "namespace"]

AT = "/run/data"
Part = tuple[Path, Callable[[str], types.Mount]]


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


@pytest.mark.parametrize(
    ("kind", "device", "given", "passed"),
    [
        ("nfs", ":/data", "addr=nas,soft,vers=4.2", "addr=192.0.2.1,soft,vers=4.2"),
        ("nfs", ":/data", "addr=nas,proto=tcp6", "addr=2001:db8::1,proto=tcp6"),
        ("nfs4", ":/data", "addr=six", "addr=2001:db8::1"),
        ("nfs", ":/data", "addr=fe80::1%eth0", "addr=fe80::1%eth0"),
        ("cifs", "//nas/share/below", "guest", "guest,addr=192.0.2.1"),
        ("smb3", r"\\nas\share", "", "addr=192.0.2.1"),
        ("cifs", "//unknown/share", "addr=nas", "addr=192.0.2.1"),
        ("cifs", "//unknown/share", "ip=nas", "ip=192.0.2.1"),
        ("tmpfs", "//unknown", "size=1m", "size=1m"),
    ],
)
def test_server_name_is_resolved(
    monkeypatch: pytest.MonkeyPatch, kind: str, device: str, given: str, passed: str
) -> None:
    both = [(socket.AF_INET6, 0, 0, "", ("2001:db8::1", 0)), (socket.AF_INET, 0, 0, "", ("192.0.2.1", 0))]
    monkeypatch.setattr("socket.getaddrinfo", lambda host, _: {"nas": both, "six": both[:1]}[host])
    file_system = launch_fields._volume_file_system(volume(type=kind, device=device, o=given))
    assert file_system is not None
    assert ",".join(launch_fields._resolve_options(file_system)) == passed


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


@pytest.fixture(params=["named", "bound"])
def part(request: pytest.FixtureRequest, bench: Bench, tmp_path_factory: pytest.TempPathFactory) -> Part:
    """Fill a volume. Return its directory, and a function that gives the mount of a subpath."""
    is_named = request.param == "named"
    root = bench.state_dir / "volumes/data" if is_named else tmp_path_factory.mktemp("bound") / "data"
    for folder, name in ((root / "site/deep", "page"), (root.with_name("other"), "secret")):
        folder.mkdir(parents=True)
        (folder / name).write_text(name)
    links = {"in": "site/../site/deep", "up": "../other", "absolute": root.with_name("other"), "loop": "loop"}
    for name, target in links.items():
        (root / name).symlink_to(target)
    options = {} if is_named else {"o": "bind", "device": str(root)}
    return root, lambda path: types.Mount(
        source="data", target=AT, volume_options=options, volume_subpath=path, read_only=True
    )


async def test_task_gets_only_the_subpaths_with_their_flags(bench: Bench, part: Part) -> None:
    mounts = [part[1](each) for each in ("site", "./missing/../site/deep/", "in", "site/deep/page")]
    for number, mount in enumerate(mounts):
        mount.target = f"/run/{number}"
    command = "cd /run; echo 0/* 1/* 2/*; cat 3; touch 0/x 2>&1 | grep -c only"
    assert await ended(bench, *mounts, command=command) == (
        "TASK_STATE_COMPLETE",
        "0/deep 1/page 2/page\npage1\n",
    )


@pytest.mark.parametrize(
    ("subpath", "why"),
    [
        ("missing", "does not exist"),
        ("up", "leads out"),
        ("absolute/secret", "leads out"),
        ("loop", "Too many"),
    ],
)
async def test_unusable_subpath_fails_the_task(bench: Bench, part: Part, subpath: str, why: str) -> None:
    state, output = await ended(bench, part[1](subpath))
    assert state == "TASK_STATE_REJECTED"
    assert re.search(f"cannot mount subpath {subpath} of the volume at {AT}: .*{why}", output)
    assert not (part[0] / "missing").exists()


async def test_link_that_appears_during_the_start_does_not_lead_out(
    bench: Bench, part: Part, monkeypatch: pytest.MonkeyPatch
) -> None:
    root, create = part[0], TaskDirectory.create

    def create_and_swap(directory: TaskDirectory, launch: Launch) -> None:
        create(directory, launch)
        (root / "site").rename(root / "moved")
        (root / "up").rename(root / "site")

    monkeypatch.setattr(TaskDirectory, "create", create_and_swap)
    assert "leads out" in (await ended(bench, part[1]("site")))[1]


def test_link_that_appears_during_the_fill_does_not_lead_out(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    for name in ("image/seed", "data/site", "other"):
        (tmp_path / name).mkdir(parents=True)
    os.chown(tmp_path / "image", 7, 7)

    def swap(_: Path) -> None:
        (tmp_path / "data/site").rename(tmp_path / "data/moved")
        (tmp_path / "data/site").symlink_to("../other")

    monkeypatch.setattr("swarmnet.worker.orchestrator.process.volumes._sync", swap)
    for _ in range(2):  # the second start finds the link
        prepare(tmp_path / "data", (tmp_path / "image",), (9, 9), durable=True, subpath="site")
    found = {
        each: (os.listdir(tmp_path / each), (tmp_path / each).stat().st_uid)
        for each in ("data/moved", "other")
    }
    assert found == {"data/moved": (["seed"], 7), "other": ([], 0)}


async def test_subpath_of_a_file_system_must_exist_too(bench: Bench) -> None:
    (wanted := volume(type="tmpfs", device="tmpfs")).volume_subpath = "site"
    assert "subpath site of the volume at /run/data: it does not exist" in (await ended(bench, wanted))[1]


async def test_subpath_of_a_file_system_is_mounted(bench: Bench, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("swarmnet.core.orchestrator.mounts.FILE_SYSTEMS", ("sysfs",))  # it needs no server
    (wanted := volume(type="sysfs", device="sysfs")).volume_subpath = "class"
    state, output = await ended(
        bench, wanted, command=f"ls -d {AT}/net; grep -c '/class {AT} ' /proc/self/mountinfo"
    )
    assert (state, output) == ("TASK_STATE_COMPLETE", f"{AT}/net\n1\n")


async def test_subpath_cannot_reach_a_private_directory(bench: Bench) -> None:
    (wanted := volume(o="bind", device=str(bench.state_dir.parent))).volume_subpath = bench.state_dir.name
    assert "contains swarmnet's own directories" in (await ended(bench, wanted))[1]
