"""Fuzz the parsers of images: archives, indexes, manifests, configurations, layers, users and names.

Every path in a sample leads to a place in the test's directory, even if a parser takes it literally. So paths
come from fixed lists, and random bytes never reach them.
"""

import gzip
import hashlib
import io
import json
import os
import shutil
import tarfile
from pathlib import Path
from random import Random
from typing import Any

import pytest
from tests.fuzz.changes import NUMBERS, PIECES, changed_text, changed_value
from tests.fuzz.outcomes import SECRET, Outcomes
from tests.fuzz.rounds import rounds
from tests.unit.image_layouts import Layer, Layout, file, folder, link, packed, pipe

from swarmnet.core.errors import FailedPrecondition, InvalidArgument
from swarmnet.core.orchestrator import image_names, registries
from swarmnet.worker.orchestrator.images import merged, oci, unpacking
from swarmnet.worker.orchestrator.images.images import Image, ImageStore, groups_of, user_in
from swarmnet.worker.orchestrator.images.importing import import_archive
from swarmnet.worker.orchestrator.images.layers import Tree

LAYER = "application/vnd.oci.image.layer.v1.tar"
PLATFORM = {"os": "linux", "architecture": oci.this_architecture()}
SETTINGS = {
    "Entrypoint": ["run"],
    "Cmd": ["a", "b"],
    "Shell": ["sh", "-c"],
    "Env": ["A=1", f"PASSWORD={SECRET}"],
    "WorkingDir": "srv",
    "User": "7:8",
    "StopSignal": "SIGRTMIN+3",
    "Volumes": {"data": {}},
    "Healthcheck": {"Test": ["CMD", "true"], "Interval": 10**9, "StartPeriod": 1, "Retries": 3},
}
JSON_PIECES = (*(each for each in PIECES if each != "/"), "\ud800")
PAX_KEYS = ("size", "uid", "gid", "mtime", "hdrcharset", "GNU.sparse.map", "GNU.sparse.size",
            "SCHILY.xattr.security.capability")  # fmt: skip
PAX_VALUES = ("0", "-1", "-512", "3", "nan", "inf", "1e30", "x", "0,1", "1,-1", "5,9,0,9", str(2**70))
HEADER_FIELDS = ((100, 8), (108, 8), (116, 8), (124, 12), (136, 12), (482, 1), (483, 12))
"""The offsets and sizes of a tar header's mode, owner, group, size, time and sparse fields."""


class Destination:
    """A directory `path` for a parser to write to, beside a directory `outside` that must stay as it is."""

    def __init__(self, scratch: Path) -> None:
        self._scratch, base = scratch, scratch.joinpath(*"dddddd")
        self.path, self.outside = base / "destination", base / "outside"
        self.path.mkdir(parents=True)
        self.outside.mkdir()
        (self.outside / "f").write_text(SECRET)
        self._before = self._others()

    def _others(self) -> dict[str, object]:
        found: dict[str, object] = {}
        for parent, folders, files in os.walk(self._scratch):
            folders[:] = [each for each in folders if each != self.path.name]
            for path in (f"{parent}/{name}" for name in (*folders, *files)):
                status = os.lstat(path)
                found[path] = (*status[:7], status.st_mtime_ns, status.st_ctime_ns)
        return found

    def check_and_empty(self) -> None:
        assert self._others() == self._before
        for each in self.path.iterdir():
            shutil.rmtree(each)


def encoded(document: Any, rng: Random, share: float) -> bytes:
    """Return a document as JSON, which is changed in this share of the calls."""
    raw = json.dumps(document).encode()
    if rng.random() >= share:
        return raw
    if rng.random() < 0.1:
        return rng.choice((raw[: rng.randrange(len(raw))], b"\xff" + raw, b"[" * 20_000, b"9" * 5000))
    return json.dumps(changed_value(document, rng, JSON_PIECES)).encode()


def tar(entries: Layer, rng: Random) -> bytes:
    """Return a tar archive, which may have odd headers, and be compressed, truncated or both."""
    raw = b""
    for info, content in entries:
        if rng.random() < 0.03:
            info.pax_headers = {rng.choice(PAX_KEYS): rng.choice(PAX_VALUES)}
        header = info.tobuf()
        if rng.random() < 0.03:
            header = header[:-512] + changed_header(header[-512:], rng)
        raw += header + content + bytes(-len(content) % 512)
    if rng.random() < 0.2:
        raw = gzip.compress(raw, 1, mtime=0)
        if rng.random() < 0.2:  # the method, the first block's type or the checksum
            at = rng.choice((2, 10, len(raw) - 6))
            raw = raw[:at] + b"\xff" + raw[at + 1 :]
    return raw[: rng.randrange(len(raw))] if rng.random() < 0.05 else raw


def changed_header(header: bytes, rng: Random) -> bytes:
    """Return a tar header with another number and perhaps type, and a checksum that fits."""
    out, (at, size) = bytearray(header), rng.choice(HEADER_FIELDS)
    number = rng.choice((-1, -512, 0, 1, 700, 2**40, 2**80))
    digits = (number % 256 ** (size - 1)).to_bytes(size - 1)
    out[at : at + size] = (b"\xff" if number < 0 else b"\x80") + digits
    if rng.random() < 0.5:
        out[156] = rng.choice(b"01234567SxgZ")
    out[148:156] = b" " * 8
    out[148:155] = b"%06o\0" % sum(out)
    return bytes(out)


def random_entries(outside: Path, rng: Random) -> Layer:
    """Return files, directories, links, pipes and whiteouts whose few names often meet."""
    ways_out = ["../outside", *(slashes + str(outside) for slashes in ("", "/", "//"))]
    entries = []
    for _ in range(rng.randint(1, 4)):
        parent = rng.choice(("", "", "", "a/", "a/", "b/", "a/b/", "./a//", f"{rng.choice(ways_out)}/"))
        name = parent + rng.choice(("a", "a", "a", "b", "f", "f", ".wh.a", ".wh.f", ".wh..wh..opq"))
        if rng.random() < 0.03:
            name = parent + rng.choice((".", ".wh.", ".wh..", "\u00e4\0", "\udcff", "n" * 300, "n/" * 1100))
        target = rng.choice(("a", "b", ".", *ways_out))
        symbolic, hard = link(name, target), link(name, f"{target}/f", tarfile.LNKTYPE)
        entries += rng.choices((file(name), folder(name), symbolic, hard, pipe(name)), (3, 3, 5, 1, 1))
    return entries


def archive_entries(rng: Random) -> Layer:
    """Return the files of a Docker or OCI archive. Digests are computed after the changes, so they match."""
    entries: Layer = []

    def blob(raw: bytes) -> dict[str, Any]:
        digest = hashlib.sha256(raw).hexdigest()
        entries.append(file(f"blobs/sha256/{digest}", raw))
        return {"digest": f"sha256:{digest}", "size": len(raw)}

    layer = blob(bytes(1024)) | {"mediaType": LAYER}
    rootfs = {"diff_ids": [layer["digest"]]}
    config = blob(encoded(PLATFORM | {"config": {"Cmd": ["run"]}, "rootfs": rootfs}, rng, 0.2))
    kinds = rng.choice((["docker"], ["oci"], ["docker", "oci"]))
    if "docker" in kinds:
        listed = [{"Config": entries[1][0].name, "RepoTags": ["web:1", "me/web"], "Layers": ["layer.tar"]}]
        entries += [link("layer.tar", entries[0][0].name), file("manifest.json", encoded(listed, rng, 0.4))]
    if "oci" in kinds:
        top = blob(encoded({"mediaType": oci.MANIFEST, "config": config, "layers": [layer]}, rng, 0.3))
        if rng.random() < 0.5:
            top = blob(encoded({"manifests": [top | {"platform": PLATFORM}]}, rng, 0.3))
        key = rng.choice(("io.containerd.image.name", "org.opencontainers.image.ref.name"))
        index = {"manifests": [top | {"annotations": {key: "web"}}]}
        entries.append(file("index.json", encoded(index, rng, 0.3)))
    return entries


def test_archive_gives_readable_layouts_or_an_error(scratch: Path) -> None:
    destination, outcomes = Destination(scratch), Outcomes(ValueError)
    for rng in rounds(700):
        entries = archive_entries(rng)
        if rng.random() < 0.2:
            entries[rng.randrange(len(entries))] = random_entries(destination.outside, rng)[0]
        folders, stream = {}, io.BufferedReader(io.BytesIO(tar(entries, rng)))
        with outcomes.attempt([(info.name, content[:400]) for info, content in entries[1:]]):
            folders = import_archive(stream, destination.path, rng.choice(("", "", "named")), "origin")
        for name, each in folders.items():
            assert image_names.folder_of(name)
            for digest, media_type in oci.read(destination.path / each).layers:
                oci.open_blob(destination.path / each, digest).close()
                assert isinstance(media_type, str)
        destination.check_and_empty()
    outcomes.check_shares()


def test_layers_unpack_inside_their_root_or_not_at_all(
    scratch: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(unpacking, "_can_stack", lambda _: False)  # it would unshare pytest's mounts
    destination, outcomes = Destination(scratch), Outcomes(ValueError, OSError)
    cache = destination.path / "cache"
    for rng in rounds(700):
        layout = Layout(destination.path / "layout")
        samples = [random_entries(destination.outside, rng) for _ in range(2)]
        layers = tuple((layout.blob(tar(each, rng))["digest"], LAYER) for each in samples)
        with outcomes.attempt([[(e.name, e.type, e.linkname) for e, _ in each] for each in samples]):
            unpacking.unpack(layout.path, cache / "attempt", layers)
        root = unpacking.find_root(cache, oci.Contents({}, layers).key)
        assert (root is None) == (outcomes.error is not None)
        assert set(os.listdir(root.parent if root else cache / "attempt/tree")) <= {"rootfs", "size"}
        if root:
            with Outcomes(ValueError).attempt(samples):
                found = merged.file_at(root, "a/f")
                assert found is None or found.resolve().is_relative_to(root)
        destination.check_and_empty()
    outcomes.check_shares()


def test_layers_never_write_more_than_their_limit(scratch: Path) -> None:
    destination, outcomes = Destination(scratch), Outcomes(ValueError)
    for rng in rounds(200):
        (root := destination.path / "root").mkdir()
        limit = rng.randrange(150_000)
        entries = [file(f"{n}/" * rng.randrange(8) + f"f{n}", bytes(rng.randrange(9000))) for n in range(4)]
        if rng.random() < 0.3:
            entries[0][0].pax_headers = {"GNU.sparse.map": "0,0", "GNU.sparse.realsize": "50000"}
        with outcomes.attempt(entries):
            Tree(root, limit).apply(io.BytesIO(packed(entries)))
        assert sum(4096 + each.is_file() * each.stat().st_size for each in root.rglob("*")) <= limit
        destination.check_and_empty()
    outcomes.check_shares()


async def test_configuration_gives_typed_settings_or_an_error(scratch: Path) -> None:
    (scratch / "store/web/rootfs").mkdir(parents=True)
    store, outcomes = ImageStore(scratch / "store", scratch / "unpacked"), Outcomes(FailedPrecondition)
    for rng in rounds(1000):
        (scratch / "store/web/config.json").write_bytes(raw := encoded({"config": SETTINGS}, rng, 1))
        with outcomes.attempt(raw, SECRET if raw.count(SECRET.encode()) == 1 else None):
            image = await store.prepare("web", "task")
            texts = (*image.entrypoint, *image.command, *image.variables, *image.volumes, image.workdir)
            assert all(isinstance(each, str) for each in (*texts, *image.shell))
    outcomes.check_shares()


def changed_table(rows: list[str], rng: Random) -> bytes:
    """Return a passwd or group file with one field replaced, or one row cut short."""
    table = [row.split(":") for row in rows]
    at = rng.randrange(len(row := rng.choice(table)))
    row[at:] = rng.choice(([], *([each, *row[at + 1 :]] for each in ("7", rng.choice(NUMBERS + PIECES)))))
    return "\n".join(":".join(map(str, each)) for each in table).encode(
        rng.choice(("utf-8", "latin-1")), "replace"
    )


def test_passwd_and_group_files_give_valid_ids_or_an_error(scratch: Path) -> None:
    (scratch / "etc").mkdir()
    outcomes = Outcomes(InvalidArgument)
    for rng in rounds(1000):
        users = changed_table([f"root:{SECRET}:0:0::home:sh", f"app:{SECRET}:7:8::home:sh"], rng)
        groups = changed_table(["root:x:0:", f"staff:{SECRET}:9:app,root"], rng)
        (scratch / "etc/passwd").write_bytes(users)
        (scratch / "etc/group").write_bytes(groups)
        text = rng.choice(("", "app", "7", "7:7", "app:staff", changed_text("7:9", rng)))
        with outcomes.attempt((text, users, groups)):
            user = user_in(scratch, text)
            assert user.uid == 7 or text not in ("7", "7:7")
            assert user.gid == 7 or text != "7:7"
            ids = (user.uid, user.gid, *user.groups, *groups_of(Image(scratch), ["staff"]))
            assert all(0 <= each < 2**32 - 1 for each in ids)
    outcomes.check_shares()


def test_image_name_is_one_visible_directory_or_invalid() -> None:
    names = ("nginx", "docker.io/library/nginx:latest", "registry.test:5000/me/web:2", "web:1@sha256:00")
    outcomes = Outcomes(ValueError)
    for rng in rounds():
        name = changed_text(rng.choice(names), rng, (*PIECES, *"aZ0_" * 4, "..", "/../", "%2F"))
        repository, _ = registries.repository_and_reference(name)
        assert image_names.matches_pattern(name, name)
        with outcomes.attempt(name):
            directory = image_names.folder_of(name)
            assert image_names.is_shortened(directory) or image_names.name_of(directory) == name
            assert directory[0] != "."
            assert "/" not in directory
            assert len(directory.encode()) <= 255
            assert {"", ".", ".."}.isdisjoint(repository.split("/"))
            assert registries.repository_of(registries.full_name(name)) == registries.repository_of(name)
    outcomes.check_shares()
