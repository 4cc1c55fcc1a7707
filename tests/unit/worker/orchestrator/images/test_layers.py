"""Tests of applying image layers, including malicious ones."""

import codecs
import contextlib
import gzip
import io
import os
import stat
import sys
import tarfile
from pathlib import Path

import pytest
from tests.unit.image_layouts import Layer, device, file, folder, link, packed, pipe

from swarmnet.worker.orchestrator.images.confinement import confined_to
from swarmnet.worker.orchestrator.images.layers import Tree, decompressed

pytestmark = pytest.mark.root


@pytest.fixture
def root(tmp_path: Path) -> Path:
    path = tmp_path / "root"
    path.mkdir()
    return path


def apply(root: Path, *layers: Layer) -> list[str]:
    """Apply the layers and return the resulting regular files."""
    tree = Tree(root)
    for layer in layers:
        tree.apply(io.BytesIO(packed(layer)))
    tree.finish()
    return sorted(str(each.relative_to(root)) for each in root.rglob("*") if each.is_file())


def test_whiteouts_remove_files_of_lower_layers(root: Path) -> None:
    lower = [folder("a"), file("a/one"), file("a/two"), folder("b"), file("b/old")]
    upper = [file("a/.wh.one"), folder("b"), file("b/.wh..wh..opq"), file("b/new")]
    assert apply(root, lower, upper) == ["a/two", "b/new"]


@pytest.mark.parametrize("marks_last", [False, True])
def test_whiteouts_do_not_affect_their_own_layer(root: Path, marks_last: bool) -> None:
    lower = [file("b/old"), file("b/deep/old"), file("c/old"), file("d")]
    whiteouts = [file("b/.wh..wh..opq"), file(".wh.c"), file(".wh.d"), file("b/.wh..wh.plnk")]
    own = [file("b/new"), file("b/deep/new"), file("c/new"), file("d")]
    assert apply(root, lower, own + whiteouts if marks_last else whiteouts + own) == [
        "b/deep/new",
        "b/new",
        "c/new",
        "d",
    ]


def test_links_are_followed_inside_the_root(root: Path) -> None:
    apply(root, [folder("usr"), folder("usr/lib"), link("lib", "/usr/lib"), file("lib/c.so", b"so")])
    assert (root / "usr/lib/c.so").read_bytes() == b"so"


def test_files_follow_a_link_that_changes_between_them(root: Path) -> None:
    layer = [link("to", "a"), file("to/1"), file("to/2"), link("to", "b"), file("to/3")]
    assert apply(root, layer) == ["a/1", "a/2", "b/3"]


def test_holes_of_a_sparse_file_are_filled(root: Path) -> None:
    sparse = file("a", b"xy")
    sparse[0].pax_headers = {"GNU.sparse.map": "1,1,3,1", "GNU.sparse.size": "5"}
    assert apply(root, [sparse, file("b")]) == ["a", "b"]
    assert (root / "a").read_bytes() == b"\0x\0y\0"


def test_times_modes_and_capabilities_are_preserved(root: Path) -> None:
    capabilities = b"\x01\x00\x00\x02\x00\x04\x00\x00" + bytes(
        12
    )  # net_bind_service, effective and permitted
    entries = [folder("bin"), file("bin/serve", mode=0o4755), link("bin/also", "serve")]
    entries[1][0].pax_headers = {
        "SCHILY.xattr.security.capability": capabilities.decode("utf-8", "surrogateescape")
    }
    entries[1][0].uid = 7
    for number, (info, _) in enumerate(entries):
        info.mtime = 1_000_000_000 + number
    apply(root, entries, [file("bin/later")])
    times = [(root / name).lstat().st_mtime for name in ("bin", "bin/serve", "bin/also")]
    assert times == [1_000_000_000, 1_000_000_001, 1_000_000_002]
    assert stat.S_IMODE((root / "bin/serve").stat().st_mode) == 0o4755
    assert os.getxattr(root / "bin/serve", "security.capability") == capabilities


def test_pipes_are_kept_and_devices_dropped(root: Path) -> None:
    log, device = pipe("log", 0o620), link("null", "", tarfile.CHRTYPE)
    log[0].uid, log[0].gid, log[0].mtime = 7, 8, 1_000_000_000
    lower = [file("log/old"), pipe("replaced"), pipe("gone")]
    upper = [log, link("same", "log", tarfile.LNKTYPE), file("replaced"), file(".wh.gone"), device]
    assert apply(root, lower, upper) == ["replaced"]
    assert sorted(os.listdir(root)) == ["log", "replaced", "same"]
    found = (root / "same").lstat()
    assert (found.st_mode, found.st_nlink) == (stat.S_IFIFO | 0o620, 2)
    assert (found.st_uid, found.st_gid, found.st_mtime) == (7, 8, 1_000_000_000)


def test_device_deletes_a_lower_file_and_may_have_hard_links(root: Path) -> None:
    upper = [device("a", 0, 0), device("null", 1, 3), link("b", "null", tarfile.LNKTYPE)]
    assert apply(root, [file("a"), file("b"), file("c")], upper) == ["c"]
    with pytest.raises(FileNotFoundError):
        apply(root, [link("d", "missing", tarfile.LNKTYPE)])


def test_implied_directory_replaces_only_a_lower_layers_file(root: Path) -> None:
    assert apply(root, [file("a"), file("b")], [file("a/deep/new"), file("b/.wh.old")]) == ["a/deep/new", "b"]
    with pytest.raises(FileExistsError):
        apply(root, [file("c"), file("c/new")])


def test_long_chain_of_links_is_refused(root: Path) -> None:
    chain = [link(str(number), str(number + 1)) for number in range(50)]
    with pytest.raises(OSError, match="Too many levels of symbolic links"):
        apply(root, [*chain, file("0/a")])


def test_nothing_is_imported_from_an_image(root: Path) -> None:
    library = os.path.dirname(os.__file__)
    apply(root, [file(f"{library}/{each}.py", b"") for each in ("planted", "encodings/planted")])
    sys.path_importer_cache.clear()
    with confined_to(root):
        with pytest.raises(ImportError):
            __import__("planted")
        with pytest.raises(LookupError):
            codecs.lookup("planted")
    assert "encodings.planted" not in sys.modules


def test_failed_layer_leaves_the_process_where_it_was(root: Path) -> None:
    before = os.stat("/").st_ino, os.getcwd(), list(sys.meta_path)
    with pytest.raises(ValueError, match="whiteout named"):
        apply(root, [file("a/b"), file("a/.wh..")])
    assert (os.stat("/").st_ino, os.getcwd(), sys.meta_path) == before


def _escapes(outside: Path) -> list[Layer]:
    climb = "../" * 20
    return [
        [file(f"{climb}{outside}")],
        [file(str(outside))],
        [link("out", f"{climb}{outside.parent}"), file(f"out/{outside.name}")],
        [link("out", str(outside.parent)), file(f"out/{outside.name}")],
        [link("out", f"/{outside.parent}"), file(f"out/{outside.name}")],  # pathlib keeps two leading slashes
        [link("out", f"/{outside.parent}"), file(f"out/.wh.{outside.name}")],
        [link("out", str(outside)), file("out")],
        [link("out", f"{climb}{outside}", tarfile.LNKTYPE), file("out", b"changed")],
        [link("out", str(outside.parent)), file(f"out/.wh.{outside.name}")],
        [link("out", str(outside.parent)), file("out/.wh..wh..opq")],
        [folder("a"), folder(f"a/{outside.name}"), file(".wh.a"), link("a", str(outside.parent))],
        [file("a/first"), link("a", str(outside.parent)), file(f"a/{outside.name}")],
        [link("out", str(outside)), file("first"), file("out")],
    ]


@pytest.mark.parametrize("case", range(13))
def test_layer_cannot_escape_its_root(root: Path, tmp_path: Path, case: int) -> None:
    outside = tmp_path / "outside"
    outside.write_bytes(b"safe")
    before = outside.stat().st_mtime_ns
    with contextlib.suppress(OSError, ValueError):
        apply(root, _escapes(outside)[case])
    assert (outside.read_bytes(), outside.stat().st_mtime_ns) == (b"safe", before)


def test_oversized_image_is_refused_before_writing(root: Path) -> None:
    small, large = packed([file("a", bytes(4 << 10))]), packed([file("b", bytes(1 << 20))])
    tree = Tree(root, max_bytes=1 << 20)
    tree.apply(io.BytesIO(small))
    with pytest.raises(ValueError, match="the unpacked image is larger than"):
        tree.apply(decompressed(io.BytesIO(gzip.compress(large)), "application/x.tar+gzip"))
    assert [each.name for each in root.iterdir()] == ["a"]


def test_many_empty_files_count_too(root: Path) -> None:
    with pytest.raises(ValueError, match="the unpacked image is larger than"):
        Tree(root, max_bytes=1 << 20).apply(io.BytesIO(packed([file(f"{n}", b"") for n in range(1000)])))


def test_disk_reserve_is_kept_free(root: Path) -> None:
    claim, _ = file("a")
    claim.size = os.statvfs(root).f_bavail * os.statvfs(root).f_frsize - 4096
    with pytest.raises(ValueError, match="MiB must stay free"):
        Tree(root, max_bytes=1 << 60).apply(io.BytesIO(claim.tobuf()))
    assert list(root.iterdir()) == []
