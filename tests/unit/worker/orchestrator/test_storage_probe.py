"""What a worker finds behind a task's mounts, and what it concludes."""

import os
from pathlib import Path

import pytest

from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.orchestrator.storage import Backing, Kind, location_of
from swarmnet.worker.orchestrator import storage_probe
from swarmnet.worker.orchestrator.task_spec import task_spec

OWN, SHARED = types.STORAGE_OWN, types.STORAGE_SHARED
UNCERTAIN, TRANSIENT = types.STORAGE_UNCERTAIN, types.STORAGE_TRANSIENT
MOUNTED = {
    "/": "ext4",
    "/sys": "sysfs",
    "/x/nas": "nfs4",
    "/x/nas/cache": "xfs",
    r"/y/a\040b": "fuse.glusterfs",
    "/pool": "fuse.mergerfs",
    "/guest": "virtiofs",
}
VOLUMES = {
    "v": Backing(Kind.VOLUME, "/z"),
    "diskless": Backing(Kind.VOLUME, "/x/nas/volumes/diskless"),
    "made-by-hand": Backing(Kind.FILE_SYSTEM, name="nfs"),
    "everywhere": Backing(Kind.GLOBAL_PLUGIN, name="rexray"),
    "remote": Backing(Kind.PLUGIN, "/x/nas/plugin", "netshare"),
    "persisted": Backing(Kind.PLUGIN, "/z", "local-persist"),
}


def bind(source, **fields):
    return types.Mount(type=types.MOUNT_TYPE_BIND, source=str(source), target="/d", **fields)


def volume(name="v", driver="", **options):
    return types.Mount(source=name, target="/d", volume_driver=driver, volume_options=options)


@pytest.fixture
def probe(monkeypatch, tmp_path):
    table = [f"2 1 0:1 / {point} rw shared:1 - {each} device rw\n" for point, each in MOUNTED.items()]
    monkeypatch.setattr(storage_probe, "mount_table", lambda: table)
    monkeypatch.chdir(tmp_path)
    (tmp_path / "link").symlink_to("/x/nas/db")
    os.mkfifo(tmp_path / "pipe")

    async def find_volume(name, _in_engine):
        return VOLUMES.get(name)

    return storage_probe.StorageProbe(find_volume, lambda task_id: task_id == "container")


@pytest.mark.parametrize(
    ("mount", "storage", "cause"),
    [
        (bind("/x/nas-copy"), OWN, ""),
        (bind("/x/nas/db"), SHARED, "nfs4"),
        (bind("/x/nas/cache"), types.STORAGE_OWN_DISK, ""),
        (bind("/x/nas/cache/db"), OWN, ""),
        (bind("/x"), UNCERTAIN, "nfs4"),
        (bind("link"), SHARED, "nfs4"),
        (bind("pipe"), TRANSIENT, ""),
        (bind("/sys/fs"), TRANSIENT, ""),
        (bind("/y/a b"), SHARED, "fuse.glusterfs"),
        (bind("/pool/db"), UNCERTAIN, "fuse.mergerfs"),
        (bind("/guest/db"), UNCERTAIN, "virtiofs"),
        (volume(), OWN, ""),
        (volume("new"), OWN, ""),
        (volume("diskless"), UNCERTAIN, "nfs4"),
        (volume(type="tmpfs", device="tmpfs"), TRANSIENT, ""),
        (volume(type="cifs", device="//nas/db"), SHARED, "cifs"),
        (volume(type="none", o="rw,bind", device="/x/nas/db"), SHARED, "nfs4"),
        (volume(driver="ebs"), UNCERTAIN, "volume plugin ebs"),
        (volume("everywhere"), SHARED, "volume plugin rexray"),
        (volume("remote"), SHARED, "volume plugin netshare"),
        (volume("persisted"), UNCERTAIN, "volume plugin local-persist"),
        (volume("made-by-hand"), SHARED, "nfs"),
    ],
)
async def test_one_verdict_decides_the_report_and_a_restart_in_place(probe, mount, storage, cause):
    assert await probe.examine("process", mount) == (storage, cause)
    obstacle = await probe.restart_obstacle(types.Task(spec={"mounts": [mount]}))
    assert obstacle == (cause and f"/d is on shared storage ({cause})")


async def test_reader_of_shared_storage_restarts_in_place(probe):
    assert not await probe.restart_obstacle(types.Task(spec={"mounts": [bind("/x/nas", read_only=True)]}))


async def test_engines_existing_volume_overrides_a_mounts_options(probe):
    assert (await probe.examine("container", volume(type="nfs", device=":/db"))).storage == OWN
    assert (await probe.examine("container", volume("new", type="nfs", device=":/db"))).storage == SHARED


@pytest.mark.parametrize(("stateful", "obstacle"), [(True, "its volume new is gone"), (False, "")])
async def test_stateful_task_does_not_restart_in_place_without_its_volume(probe, stateful, obstacle):
    task = types.Task(spec={"mounts": [volume("new")], "stateful": stateful})
    assert await probe.restart_obstacle(task) == obstacle


async def missing(probe, mount, **expected):
    spec = {"mounts": [mount], "stateful": True}
    task = types.Task(slot=1, node_id="n", spec=spec, expected_data=[expected])
    return await probe.missing_data(task_spec(task, "db", Path()))


async def test_expected_volume_must_exist(probe):
    assert not await missing(probe, volume())
    assert "`swarmnet volume choose --empty --node n new db.1`" in await missing(probe, volume("new"))


async def test_expected_file_system_is_no_bare_mount_point(probe, tmp_path):
    (folder := tmp_path / "mount-point").mkdir()
    assert "nothing is mounted on" in await missing(probe, bind(folder), mounted=True)
    assert not await missing(probe, bind("/x/nas/db"), mounted=True)
    (folder / "rows").touch()  # as on the file server itself
    assert not await missing(probe, bind(folder), mounted=True)


async def test_files_do_not_stand_in_for_a_file_system_that_this_node_had_mounted(probe, tmp_path):
    (folder := tmp_path / "mount-point").mkdir()
    (folder / "first-file").touch()
    problem = await missing(probe, bind(folder), mounted=True, mounted_here=True)
    assert "nothing is mounted on" in problem
    assert "To start on the files that are there, run `swarmnet volume choose --empty" in problem
    for path in "/x/nas/db", "/x/nas/cache":
        assert not await missing(probe, bind(path), mounted=True, mounted_here=True)


def test_location_is_equal_for_the_same_data_and_has_no_password():
    def server(address, more=""):
        return location_of(volume(type="cifs", device="//nas/db", o=f"addr={address}{more}"))

    assert location_of(bind("/srv//db/")) == location_of(volume(type="none", o="bind", device="/srv/db"))
    assert server("a") == server("a", ",password=secret") != server("b")


@pytest.mark.parametrize(
    ("entries", "content"),
    [
        ([], types.CONTENT_EMPTY),
        (["lost+found/", "pgdata/base/"], types.CONTENT_EMPTY),
        (["pgdata/base/1"], types.CONTENT_FILES),
        ([".hidden"], types.CONTENT_FILES),
    ],
)
async def test_directory_has_files_only_if_it_has_more_than_directories(probe, tmp_path, entries, content):
    (source := tmp_path / "source").mkdir()
    for entry in entries:
        (source / entry).parent.mkdir(parents=True, exist_ok=True)
        (source / entry).mkdir() if entry.endswith("/") else (source / entry).touch()
    assert await probe.content(str(source)) == content
    assert bool(await missing(probe, bind(source), has_files=True)) == (content == types.CONTENT_EMPTY)


async def test_absent_directory_lacks_files_but_is_not_known_to_be_empty(probe, tmp_path):
    assert "has no files on this node" in await missing(probe, bind(tmp_path / "absent"), has_files=True)
    assert await probe.content(str(tmp_path / "absent")) == types.CONTENT_FILES


async def test_single_file_is_no_directory(probe, tmp_path):
    (tmp_path / "file").touch()
    assert await probe.content(str(tmp_path / "file")) == types.CONTENT_SINGLE_FILE
