"""Which storage counts as a node's own, and which mounts are the same data."""

from pathlib import PurePath

import pytest

from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.orchestrator.storage import (
    Backing,
    Kind,
    classify,
    declared_backing,
    location_of,
    writable_mounts,
)

TYPES = {
    types.STORAGE_OWN: "bcachefs btrfs erofs exfat ext2 ext3 ext4 f2fs fuseblk hostfs jfs iso9660 nilfs2 "
    "ntfs3 overlay reiserfs squashfs ubifs vfat xfs zfs ramfs rootfs tmpfs",
    types.STORAGE_TRANSIENT: "binfmt_misc bpf cgroup cgroup2 configfs debugfs devpts devtmpfs efivarfs "
    "fusectl hugetlbfs mqueue nsfs proc pstore securityfs selinuxfs sysfs tracefs",
    types.STORAGE_SHARED: "afs beegfs ceph cifs gfs2 gpfs lustre nfs nfs4 ocfs2 smb3 fuse fuse.sshfs",
    types.STORAGE_UNCERTAIN: "9p fuse.cryfs fuse.encfs fuse.fuse-overlayfs fuse.gocryptfs fuse.mergerfs "
    "fuse.shfs fuse.unionfs",
}


def volume(name="v", **options):
    return types.Mount(source=name, volume_options=options)


@pytest.mark.parametrize("storage", TYPES, ids=types.Storage.Name)
def test_directory_counts_as_its_file_system_does(storage):
    for name in TYPES[storage].split():
        assert classify(Backing(Kind.DIRECTORY, "/srv"), {PurePath("/"): name}).storage == storage, name


def test_directory_on_no_known_mount_is_uncertain():
    assert classify(Backing(Kind.DIRECTORY, "/srv"), {}) == (types.STORAGE_UNCERTAIN, "unknown")


@pytest.mark.parametrize("option", ["bind", "ro,rbind"])
def test_bound_volume_is_a_directory_of_the_host(option):
    assert declared_backing(volume(o=option, device="/srv")) == Backing(Kind.DIRECTORY, "/srv")


def test_export_is_the_same_data_under_any_volume_name_and_with_a_final_slash():
    def export(name, device):
        return location_of(volume(name, type="nfs", o="addr=nas,rw", device=device))

    assert export("a", ":/db") == export("b", ":/db/") != export("a", ":/dbX")


@pytest.mark.parametrize("options", [{"type": "nfs", "o": "addr=nas"}, {"o": "bind"}])
def test_subpath_is_the_same_data_as_a_longer_device(options):
    def part(device, subpath=""):
        return location_of(types.Mount(volume_options=options | {"device": device}, volume_subpath=subpath))

    assert part("/srv/", "./a/") == part("/srv/a") != part("/srv", "b") != part("/srv", ".") == part("/srv")


def test_locations_stay_as_workers_have_recorded_them():
    mounts = volume(), volume(o="bind", device="/srv"), volume(type="nfs", o="addr=nas", device=":/db")
    assert list(map(location_of, mounts)) == ["57adfef98ea965b6", "a3d9ac4fdee9c242", "24f46272aeb9aa6a"]


def test_mount_point_of_a_kernel_file_system_is_no_disk():
    mounted = {PurePath("/"): "ext4", PurePath("/sys"): "sysfs"}
    assert classify(Backing(Kind.DIRECTORY, "/sys"), mounted).storage == types.STORAGE_TRANSIENT


def test_only_a_writable_mount_with_a_source_can_pass_data_on():
    mounts = [volume(), volume(""), types.Mount(source="input", read_only=True)]
    assert writable_mounts(types.ServiceSpec(mounts=mounts)) == mounts[:1]
